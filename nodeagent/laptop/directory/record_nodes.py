"""Enters the nodes that `bootstrap` and `adopt` find or make into the cluster's directory."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace

from nodeagent.core import paths
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap import machine_addresses
from nodeagent.laptop.bootstrap.machine_facts import FactsByName
from nodeagent.laptop.directory import write_cluster_yaml
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.directory.read_cluster_yaml import shared_settings
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.spec import spec
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import NODE_NAME_PATTERN


def check_cluster_yaml(
    directory: ClusterDirectory,
    server: Target,
    nodes: Sequence[Target],
    facts: FactsByName,
    *,
    is_plan: bool,
) -> None:
    """Raise RefusedError if cluster.yaml differs from the spec that new machines will copy.

    That is the spec of `server`. A directory that lacks its list or its cluster.yaml is
    completed first, so that `push` can be used. Raises SpecError if the file is invalid.
    """
    servers_spec = _parse_spec(server, facts)
    cluster_yaml = directory.cluster_yaml()
    differing = cluster_yaml.differing_keys(servers_spec)
    if not is_plan:
        complete_directory(directory, servers_spec, [as_listed(node, facts) for node in nodes])
    own_keys = directory.node_yaml(facts[server.name].hostname).dotted_keys
    differing = [key for key in differing if key not in own_keys]
    if differing:
        raise RefusedError(
            f"{cluster_yaml.path} differs from {server.name} in {', '.join(differing)}, and "
            f"bootstrap does not change nodes that run: first run `nodeagent push "
            f"{directory.path}`, or take that out of {cluster_yaml.path}"
        )


def complete_directory(
    directory: ClusterDirectory, servers_spec: Spec, nodes: Sequence[Target]
) -> None:
    """Write cluster.yaml and the list from a running cluster, unless the directory has both."""
    cluster_yaml = directory.cluster_yaml()
    is_listed = bool(directory.machines())
    if is_listed and cluster_yaml.text.strip():
        return
    cluster = cluster_yaml.laid_over(shared_settings(servers_spec))
    write_cluster_yaml.complete_cluster_yaml(directory, cluster)
    if not is_listed:
        directory.write_machines(nodes)


def add_nodes(
    directory: ClusterDirectory, nodes: Sequence[Target], facts: FactsByName, server: Target
) -> None:
    """Add nodes of a running cluster to the directory's list, and servers to cluster.yaml."""
    listed = directory.machines()
    present = [as_listed(node, facts) for node in nodes]
    machines = [*not_among(listed, present), *present]
    cluster = directory.cluster_yaml().parse_for(_parse_spec(server, facts))
    replaced = [
        each for each in servers_among(listed) if each.name in _names(servers_among(present))
    ]
    updated = write_cluster_yaml.with_servers(cluster, servers_among(machines), replaced)
    write_cluster_yaml.write_servers(directory, cluster, updated)
    # A role that the owner has edited in the list stays there, for `push`.
    listed_roles = {each.name: each.role for each in listed}
    for node in nodes:
        if not facts[node.name].is_node:
            listed_roles.pop(facts[node.name].hostname, None)
    directory.write_machines(
        [replace(each, role=listed_roles.get(each.name, each.role)) for each in machines]
    )


def servers_among(targets: Iterable[Target]) -> list[Target]:
    return [target for target in targets if target.role == "server"]


def _names(targets: Iterable[Target]) -> set[str]:
    return {target.name.lower() for target in targets}


def not_among(listed: Iterable[Target], targets: Sequence[Target]) -> list[Target]:
    """Return the listed machines that share neither their name nor their login with a target."""
    logins = {target.login[1:] for target in targets}  # whatever the user's name
    names = _names(targets)
    return [
        each for each in listed if each.name.lower() not in names and each.login[1:] not in logins
    ]


def _parse_spec(node: Target, facts: FactsByName) -> Spec:
    return spec.parse(facts[node.name].spec, f"{node.name}:{paths.SPEC}", Spec)


def as_listed(target: Target, facts: FactsByName) -> Target:
    """Return a machine for the directory's list, with its name and address as a node."""
    machine = facts[target.name]
    address = machine_addresses.resolve(machine.spec_address, machine) if machine.is_node else ""
    is_valid_name = re.fullmatch(NODE_NAME_PATTERN, machine.hostname)
    name = machine.hostname if is_valid_name else target.name
    return replace(target, name=name, address=address or target.address)

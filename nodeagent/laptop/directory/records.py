"""Updates machines.txt and cluster.yaml with the nodes and settings of the running cluster."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TypeVar

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, resolve_address
from nodeagent.laptop.directory.directory import ClusterDirectory, shared_settings
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.spec import editing, spec, value_types
from nodeagent.spec.address import IPV4
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import Spec
from nodeagent.spec.value_types import NODE_NAME_PATTERN

CLUSTER_YAML_HEADER = """\
# The settings of all nodes. After an edit, run `nodeagent push` for this directory.
"""
#: The settings that follow from which machines are servers.
SERVER_KEYS = [("servers",), ("join",)]
AnyCluster = TypeVar("AnyCluster", bound=Cluster)


# -- Recording nodes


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
        push = shell_command("nodeagent", "push", directory.path)
        raise RefusedError(
            f"{cluster_yaml.path} differs from {server.name} in {', '.join(differing)}, and "
            f"bootstrap does not change running nodes: first run "
            f"`{push}`, or take that out of {cluster_yaml.path}"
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
    complete_cluster_yaml(directory, cluster)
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
    updated = with_servers(cluster, servers_among(machines), replaced)
    write_servers(directory, cluster, updated)
    # Keep a role that the user has edited in the list, so that `push` can apply it.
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
    address = resolve_address(machine.spec_address, machine) if machine.is_node else ""
    is_valid_name = re.fullmatch(NODE_NAME_PATTERN, machine.hostname)
    name = machine.hostname if is_valid_name else target.name
    return replace(target, name=name, address=address or target.address)


# -- Updating cluster.yaml


def complete_cluster_yaml(directory: ClusterDirectory, cluster: Cluster) -> None:
    """Write all of `cluster` to cluster.yaml, preserving what the user has written there."""
    cluster_yaml = directory.cluster_yaml()
    named_keys = editing.lines_by_key(cluster_yaml.text)
    keys = [key for key in editing.flatten(cluster) if key not in named_keys]
    # If it is left out, `worker_labels` follows `labels`.
    if cluster.worker_labels == value_types.allowed_labels(cluster.labels):
        keys = [key for key in keys if key != ("worker_labels",)]
    written = editing.flatten(cluster_yaml.parse(spec.dump(cluster)))
    values = editing.flatten(cluster)
    keys += [key for key in (*SERVER_KEYS, ("address",)) if written.get(key) != values.get(key)]
    text = editing.with_settings(cluster_yaml.text or CLUSTER_YAML_HEADER, cluster, keys)
    directory.write_cluster_yaml(text)


def with_servers(
    cluster: AnyCluster, servers: Sequence[Target], former_servers: Sequence[Target] = ()
) -> AnyCluster:
    """Return the cluster with `servers` and `join` for these servers, without the former ones.

    Servers that were created from user-data may be missing from the list, so the number is lowered
    only if the list contained all servers. A `join` without IP addresses was written by the user,
    and is kept.
    """
    names = {server.name for server in servers}
    removed_count = sum(former.name not in names for former in former_servers)
    count = max(cluster.servers, len(servers))
    if cluster.servers == len(servers) + removed_count:
        count = len(servers)
    if cluster.join and not any(map(IPV4.fullmatch, cluster.join)):
        return replace(cluster, servers=count)
    addresses = [server.address for server in servers if IPV4.fullmatch(server.address)]
    obsolete = {former.address for former in former_servers} - set(addresses)
    join = [entry for entry in (*cluster.join, *addresses) if entry not in obsolete]
    return replace(cluster, servers=count, join=tuple(dict.fromkeys(join)))


def write_servers(directory: ClusterDirectory, before: Cluster, after: Cluster) -> None:
    """Write `servers` and `join` to cluster.yaml, if they differ between `before` and `after`."""
    old, new = editing.flatten(before), editing.flatten(after)
    keys = [key for key in SERVER_KEYS if old.get(key) != new.get(key)]
    if keys:
        text = directory.cluster_yaml().text
        directory.write_cluster_yaml(editing.with_settings(text, after, keys))

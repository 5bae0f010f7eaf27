"""Refuses what this cluster cannot provide: a newer Engine, one of its own ports, more addresses.

The Swarm would accept each of these without an error. This module has no side effects.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from nodeagent.core.json_text import nested_object
from nodeagent.core.quantities import version_numbers
from nodeagent.laptop.deploy.observe import Observation
from nodeagent.laptop.deploy.plan.taken_ports import refuse_taken_ports
from nodeagent.laptop.deploy.refusal import Refusal
from nodeagent.laptop.deploy.specs import NetworkSpec, ServiceSpec, StackSpecs
from nodeagent.laptop.deploy.translate.ports import node_port_user
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode, parse_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.engine_upgrade import upgrade_advice

#: An older Engine drops these fields of a container's spec without a word: the path, the key in the
#: file, and the first Engine that has it in a Swarm (moby's API changelog and release notes).
_NEWER_FIELDS = (
    ("Healthcheck.StartInterval", "healthcheck.start_interval", "25.0"),
    ("Privileges.NoNewPrivileges", "security_opt: no-new-privileges", "25.0"),
    ("Privileges.Seccomp", "security_opt: seccomp", "25.0"),
    ("Privileges.AppArmor", "security_opt: apparmor", "25.0"),
    ("Mounts.BindOptions.ReadOnlyNonRecursive", "bind.recursive", "25.0"),
    ("Mounts.BindOptions.ReadOnlyForceRecursive", "bind.recursive", "25.0"),
    ("Mounts.BindOptions.NonRecursive", "bind.recursive", "25.0"),
    ("Mounts.VolumeOptions.Subpath", "subpath", "26.1"),
    ("Mounts.TmpfsOptions.Options", "the option exec of tmpfs", "27.0"),
    ("OomScoreAdj", "oom_score_adj", "27.0"),
)
_RESERVED_ADDRESSES = 3  # of a subnet: its own, the gateway's, and that for broadcasts


def refuse_limits(
    stack: StackSpecs, seen: Observation, nodes: Mapping[str, Sequence[SwarmNode]], directory: str
) -> Iterator[Refusal]:
    """`nodes` are those on which each service may run."""
    for wanted in stack.services:
        yield from _refuse_newer_fields(wanted, seen, nodes.get(wanted.name, ()), directory)
        yield from _refuse_other_platform(wanted, seen)
        yield from _refuse_nodes_ports(wanted, seen)
    yield from refuse_taken_ports(stack, seen.swarm, seen.taken_ports)
    present = _by_network(seen.swarm.services, seen)
    planned = _by_network([each.service for each in stack.services], seen)
    for network in stack.networks:
        before = present.get(network.name, [])
        after = [each for each in before if each.name not in stack.by_name]
        after += planned.get(network.name, [])
        yield from _refuse_full_network(network, before, after, seen)


# -- Engines


def _refuse_newer_fields(
    wanted: ServiceSpec, seen: Observation, nodes: Sequence[SwarmNode], directory: str
) -> Iterator[Refusal]:
    """Any manager may store the spec, and the task's node has to understand it too."""
    managers = [node for node in seen.swarm.nodes if node.role == "manager"]
    container = wanted.service.template.container
    needed = {key: engine for path, key, engine in _NEWER_FIELDS if _is_set(container, path)}
    for key, engine in needed.items():
        old = [node for node in (*managers, *nodes) if _is_older(node, engine)]
        if old:
            version = old[0].description.engine_version
            message = f"`{key}` needs Docker {engine}, and {old[0].name} has {version}"
            yield Refusal(
                wanted.problem(message),
                ["Remove it, or upgrade Docker.", *upgrade_advice(directory, engine)],
            )


def _refuse_other_platform(wanted: ServiceSpec, seen: Observation) -> Iterator[Refusal]:
    """The key `platform` becomes a constraint, which would stop the tasks and start none."""
    for each in parse_constraints(wanted.service.template):
        is_platform = each.key == "node.platform.arch" and not wanted.service.is_global
        if is_platform and not any(map(each.is_met_by, seen.swarm.nodes)):
            advice = "Remove `platform` or that constraint, and use an image for the nodes."
            yield Refusal(wanted.problem(f"no node meets {each.text}"), [advice])


def _is_set(value: Any, path: str) -> bool:
    if isinstance(value, list):
        return any(_is_set(each, path) for each in value)
    key, _, rest = path.partition(".")
    return bool(value.get(key)) and (not rest or _is_set(value[key], rest))


def _is_older(node: SwarmNode, engine: str) -> bool:
    own = version_numbers(node.description.engine_version)[:2]
    return node.state != "down" and bool(own) and own < version_numbers(engine)


# -- Ports


def _refuse_nodes_ports(wanted: ServiceSpec, seen: Observation) -> Iterator[Refusal]:
    """A published port would take the node's own, or fail to be published beside it."""
    for port in wanted.service.ports:
        purpose = node_port_user(port.published, port.protocol, seen.engine.consul_offset)
        if port.published in seen.ssh_ports and port.protocol == "tcp":
            purpose = "SSH"
        if purpose:
            message = f"the nodes need the port {port.published}/{port.protocol} for {purpose}"
            yield Refusal(wanted.problem(message), ["Publish another port."])


# -- Addresses


def _refuse_full_network(
    network: NetworkSpec,
    before: Sequence[SwarmService],
    after: Sequence[SwarmService],
    seen: Observation,
) -> Iterator[Refusal]:
    """The Swarm would leave the surplus tasks in the state `new`, without a reason."""
    present = seen.engine.networks_by_name.get(network.name)
    described = present or network.spec
    if described is None or described.get("Driver") != "overlay":
        return
    node_count = len(seen.swarm.ready_ids)
    needed, room = _addresses(after, node_count), _room(described, seen.engine.subnet_size)
    if needed > max(room, _addresses(before, node_count)):
        message = f"its services need {needed} addresses, and it has {room}"
        prefix = 32 - (2 * needed).bit_length()
        edit = f"`ipam: {{config: [{{subnet: 10.200.0.0/{prefix}}}]}}`"
        advice = f"Write fewer replicas; or give the network {'a new `name` and ' * bool(present)}"
        problem = network.place.problem(f"network {network.key}", message)
        yield Refusal(problem, [f"{advice}a larger subnet, such as {edit}."])


def _by_network(
    services: Iterable[SwarmService], seen: Observation
) -> dict[str, list[SwarmService]]:
    """Return the services in each network, by its name. A stored spec has the network's id."""
    attached: dict[str, list[SwarmService]] = {}
    for service in services:
        for target in (network.network_id for network in service.networks):
            attached.setdefault(seen.engine.network_names.get(target, target), []).append(service)
    return attached


def _addresses(services: Sequence[SwarmService], node_count: int) -> int:
    """Each task has one, each virtual IP, and each node with a task, for its load balancer."""
    tasks = sum(node_count if each.is_global else each.replicas for each in services)
    virtual_ips = sum(each.endpoint_mode == "vip" for each in services)
    return tasks + virtual_ips + min(tasks, node_count)


def _room(network: JsonObject, default_prefix: int) -> int:
    pools = nested_object(network, "IPAM").get("Config") or ()
    ranges = [each.get("IPRange") or each.get("Subnet") for each in pools]
    sizes = [ipaddress.ip_network(each, strict=False).num_addresses for each in ranges if each]
    return sum(size - _RESERVED_ADDRESSES for size in sizes or [2 ** (32 - default_prefix)])

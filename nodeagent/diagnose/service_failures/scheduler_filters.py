"""Applies the filters of swarmkit's manager/scheduler/filter.go to one node.

The scheduler only counts the nodes that each filter refuses, and stops at a node's first filter.
Reservations, replicas and their limits are the owner's decisions, so no fix changes them.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Sequence

from nodeagent.agent.features.service_failures.tasks import Swarm
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.service_failures.failure_types import (
    Obstacle,
    join_names,
    on_node,
    on_server,
)
from nodeagent.diagnose.service_failures.placement_constraints import unmet_constraints
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import Platform, Port, Resources, SwarmService, SwarmTask
from nodeagent.shared.findings import Advice
from nodeagent.shared.records.drain_records import CORDON_LABEL

MEMORY, CPUS = "MemoryBytes", "NanoCPUs"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}  # all that the scheduler translates


def find_obstacles(
    swarm: Swarm, service: SwarmService, node: SwarmNode, neighbours: Sequence[SwarmTask]
) -> list[Obstacle]:
    """Return all that keeps a task of the service off a node which has the tasks `neighbours`."""
    return [
        *unmet_constraints(swarm, service, node),
        *_check_platform(service, node),
        *_check_readiness(node),
        *_check_plugins(swarm, service, node),
        *_check_host_ports(swarm, service, node, neighbours),
        *_check_max_replicas(swarm, service, neighbours),
        *_check_resources(swarm, service, node, neighbours),
    ]


def usable_nodes(swarm: Swarm, service: SwarmService) -> list[SwarmNode]:
    """Return the nodes that take tasks and meet the service's constraints."""
    available = [node for node in swarm.nodes if not any(_check_readiness(node))]
    return [node for node in available if meets_constraints(service.template, node)]


def _check_readiness(node: SwarmNode) -> Iterator[Obstacle]:
    if node.state != "ready":
        detail = "is down" if node.state == "down" else "has not reported to the Swarm's leader"
        yield Obstacle(
            kind="node-down" if node.state == "down" else "node-unknown",
            cause=f"it needs node {node.name}, which {detail}",
            detail=detail,
            advice=Advice(look=(on_node(node.name, "nodeagent diagnose"),)),
        )
    if node.availability != "active":
        detail = "is drained" if node.availability == "drain" else "is paused"
        command = ["docker", "node", "update", "--availability", "active", node.hostname]
        if CORDON_LABEL in node.labels:
            command = ["nodeagent", "drain", "--back", node.name]
        yield Obstacle(
            kind="node-drained",
            cause=f"it needs node {node.name}, which {detail} and gets no tasks",
            detail=detail,
            advice=Advice(fix=(on_server(shlex.join(command)),)),
        )


def _check_platform(service: SwarmService, node: SwarmNode) -> Iterator[Obstacle]:
    supported = [_read_platform(platform) for platform in service.template.platforms]
    system, architecture = _read_platform(node.description.platform)
    matching = {(system, architecture), ("", architecture), (system, ""), ("", "")}
    if not supported or matching.intersection(supported):
        return
    names = join_names("/".join(each) for each in supported if "unknown" not in each)
    note = f"it needs an image that is built for {system}/{architecture}"
    if architecture.startswith("armv") and (system, "arm") in supported:
        note = (
            f"the Swarm does not know that {architecture} is arm: create the service again with "
            "--no-resolve-image, or deploy its stack with --resolve-image never"
        )
    yield Obstacle(
        kind="platform",
        cause=f"its image is for {names or 'an unknown platform'}, "
        f"and {node.name} is {system}/{architecture}",
        detail=f"is {system}/{architecture}",
        advice=Advice(notes=(note,)),
    )


def _read_platform(platform: Platform) -> tuple[str, str]:
    return platform.os, ARCHITECTURES.get(platform.architecture, platform.architecture)


def _check_plugins(swarm: Swarm, service: SwarmService, node: SwarmNode) -> Iterator[Obstacle]:
    for kind, name in sorted(_required_plugins(swarm, service)):
        installed = [each.name for each in node.description.plugins if each.kind == kind]
        if name in installed or f"{name}:latest" in installed or not installed:
            continue
        detail = f"has no {kind.lower()} plugin {name}"
        yield Obstacle(
            kind="plugin-missing",
            cause=f"{node.name} {detail}",
            detail=f"{detail}, only {', '.join(sorted(installed))}",
            advice=Advice(
                notes=(
                    "install or enable the plugin under that name, or correct the driver's name",
                ),
                look=(on_node(node.name, "docker plugin ls"),),
            ),
        )


def _required_plugins(swarm: Swarm, service: SwarmService) -> set[tuple[str, str]]:
    """Return the type and name of each driver that a service names."""
    required = {("Log", service.template.log_driver)}
    for mount in service.template.mounts:
        required.add(("Volume", mount.driver))
    targets = [each.network_id for each in service.template.networks]
    for network in swarm.state.networks:
        if network.get("Id") in targets:
            required.add(("Network", network.get("Driver", "")))
    required -= {("Log", "none"), ("Volume", "local")}
    return {(kind, name) for kind, name in required if name}


def _host_ports(ports: Sequence[Port]) -> set[str]:
    """Return the fixed ports in host mode, each as `80/tcp`."""
    return {
        f"{port.published}/{port.protocol}"
        for port in ports
        if port.mode == "host" and port.published
    }


def _check_host_ports(
    swarm: Swarm, service: SwarmService, node: SwarmNode, neighbours: Sequence[SwarmTask]
) -> Iterator[Obstacle]:
    wanted = _host_ports(service.ports)
    holders: dict[str, set[str]] = {}
    for task in neighbours:
        holder = swarm.service_of(task)
        taken = wanted & _host_ports(task.ports or holder.ports)
        if taken:
            holders[holder.name] = taken
    for name, taken in sorted(holders.items()):
        port = f"host-mode port {join_names(taken)}"
        if name != service.name:
            yield Obstacle(
                kind="host-port-taken",
                cause=f"service {name} has its {port} on {node.name}",
                detail=f"has given {port} to service {name}",
                advice=Advice(
                    notes=("give one of the two services another port, or another node",)
                ),
            )
            continue
        count = len(usable_nodes(swarm, service))
        yield Obstacle(
            kind="host-port-replicas",
            cause=f"only one task on a node can have {port}, and {_count_nodes(count)} can run it",
            detail=f"has given {port} to another of its tasks",
            advice=Advice(notes=("scale it down, add nodes, or publish the port in ingress mode",)),
        )


def _count_nodes(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"


def _check_max_replicas(
    swarm: Swarm, service: SwarmService, neighbours: Sequence[SwarmTask]
) -> Iterator[Obstacle]:
    limit = service.template.max_replicas_per_node
    own_tasks = [task for task in neighbours if task.service_id == service.id and task.is_wanted]
    if not limit or len(own_tasks) < limit:
        return
    if _host_ports(service.ports):
        return  # the port allows only one, whatever the limit is
    count = len(usable_nodes(swarm, service))
    yield Obstacle(
        kind="max-replicas",
        cause=f"its max replicas per node is {limit}, and only {_count_nodes(count)} can run it",
        detail=f"has reached its max replicas per node, {limit}",
        advice=Advice(notes=("scale it down, add nodes, or raise that limit",)),
    )


def _amounts(resources: Resources) -> Counter[str]:
    """Return the amounts of memory, of processors, and of each generic resource."""
    return Counter({MEMORY: resources.memory_bytes, CPUS: resources.nano_cpus, **resources.generic})


def _format_amount(resource: str, amount: int) -> str:
    if resource == CPUS:
        return f"{amount / 1e9:g} CPUs"
    if resource != MEMORY:
        return f"{amount} of the generic resource {resource}"
    if amount >= 1024 * MIB:
        return f"{amount / (1024 * MIB):.1f} GiB of memory"
    return f"{amount // MIB} MiB of memory"


def _check_resources(
    swarm: Swarm, service: SwarmService, node: SwarmNode, neighbours: Sequence[SwarmTask]
) -> Iterator[Obstacle]:
    totals = _amounts(node.description.resources)
    for resource, wanted in (+_amounts(service.template.reservations)).items():
        holders: Counter[str] = Counter()
        for task in neighbours:
            holders[swarm.service_of(task).name] += _amounts(task.template.reservations)[resource]
        free = max(totals[resource] - holders.total(), 0)
        if wanted <= free:
            continue
        detail = f"has only {_format_amount(resource, totals[resource])}"
        if not totals[resource]:
            detail = "offers none"
        elif wanted <= totals[resource]:
            detail = f"has only {_format_amount(resource, free)} that is not reserved"
        shares = [
            f"service {name} reserves {_format_amount(resource, amount)}"
            for name, amount in sorted((+holders).items(), key=lambda item: (-item[1], item[0]))
        ]
        note = "the Swarm counts reservations, not what is in use: lower one, or add a node"
        if resource not in (MEMORY, CPUS):
            note = "a node offers it by `node-generic-resources` among its Engine's options"
        yield Obstacle(
            kind="resources",
            cause=f"it reserves {_format_amount(resource, wanted)}, and {node.name} {detail}",
            detail="; ".join([detail, *shares[:3]]),
            advice=Advice(notes=(note,)),
        )

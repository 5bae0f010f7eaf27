"""Explains why the scheduler finds no node for a task, or why a global service has no tasks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import MIB
from nodeagent.diagnose.services import writers
from nodeagent.diagnose.services.failures import (
    MAX_NAMES,
    Explanation,
    Obstacle,
    join_names,
    on_node,
    on_server,
    update_command,
)
from nodeagent.machine.swarm.nodes import (
    ENGINE_LABELS,
    NODE_LABELS,
    Constraint,
    SwarmNode,
    attributes,
    meets_constraints,
    parse_constraints,
)
from nodeagent.machine.swarm.services import (
    DEFAULT_STOP_GRACE_S,
    Platform,
    Port,
    Resources,
    SwarmService,
    SwarmTask,
)
from nodeagent.shared.backups import holds
from nodeagent.shared.findings import Remedy
from nodeagent.shared.fixes import A_SERVER, Fix, as_commands, safe
from nodeagent.shared.records.drain_records import CORDON_LABEL
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import exclusive_data, local_mounts

RESCHEDULE_S = 10.0  # within which a task gets a node, if there is one
SETTLE_S = 60.0  # for nodes to report to a new leader, and for a task that was killed to end
SAME_UPDATE_S = 2.0  # between an update of a service and the first task that it creates
# Where several nodes are one obstacle away, the first of these is the least trouble to remove.
PREFERRED_KINDS = ("node-unknown", "node-drained", "node-down")

Refusals = dict[str, list[Obstacle]]  # by the node's id


def explain_pending_task(
    swarm: SwarmListing, service: SwarmService, slot: Sequence[SwarmTask], task: SwarmTask
) -> tuple[Explanation, float]:
    """Return why a task is pending, and for how many seconds that is normal."""
    if surplus := writers.explain_surplus_replicas(swarm, service):
        return surplus, RESCHEDULE_S
    nodes = [swarm.node_of(task)] if task.node_id else swarm.nodes
    refusals = _apply_filters(swarm, service, nodes, lambda _: True)
    if not all(refusals.values()) or not refusals:
        return _explain_without_obstacle(service, task)

    node = _first_free_node(
        swarm, _apply_filters(swarm, service, nodes, lambda each: each.is_wanted)
    )
    if node is not None:
        return _explain_stopping_task(swarm, node, refusals[node.id][0])

    predecessors = [each for each in slot if each is not task and each.is_active]
    others = _apply_filters(
        swarm, service, nodes, lambda each: each.is_wanted and each not in predecessors
    )
    node = _first_free_node(swarm, others)
    if node is not None:
        explanation = _explain_start_first(service, node, refusals[node.id][0])
    else:
        # A pending task is dropped from the queue once its service has a newer spec (scheduler.go,
        # `noSuitableNode`).
        needs_new_task = service.updated_at > task.created_at + SAME_UPDATE_S
        explanation = _explain_refusals(swarm, service, others)
        if explanation.fix and needs_new_task:
            fix = (*explanation.fix, update_command(service.name, "--force"))
            explanation = replace(explanation, fix=fix)
    is_settling = explanation.kind == "node-unknown" or _is_drain_move(swarm, task, predecessors)
    evidence = (*explanation.evidence, f"the Swarm says: {task.error}")
    return replace(explanation, evidence=evidence), SETTLE_S if is_settling else RESCHEDULE_S


def explain_global_without_node(swarm: SwarmListing, service: SwarmService) -> Explanation | None:
    """Return why a global service has no task at all; None if it is about to get one."""
    refusals = _apply_filters(swarm, service, swarm.nodes, lambda _: False)
    if not refusals or not all(refusals.values()):
        return None
    return _explain_refusals(swarm, service, refusals)


def _explain_refusals(
    swarm: SwarmListing, service: SwarmService, refusals: Refusals
) -> Explanation:
    """Explain by the node that comes closest, and list what is wrong with each of the others."""
    nodes = sorted(
        map(swarm.node, refusals),
        key=lambda node: _distance(swarm, service, node, refusals[node.id]),
    )
    obstacles = refusals[nodes[0].id]
    evidence = [
        f"{node.name} {'; '.join(obstacle.detail for obstacle in refusals[node.id])}"
        for node in nodes[:MAX_NAMES]
    ]
    if len(nodes) > MAX_NAMES:
        evidence.append(f"none of the other {len(nodes) - MAX_NAMES} nodes comes closer")
    fix: list[Fix] = []
    look: list[Fix] = []
    for obstacle in obstacles:
        evidence += obstacle.advice.notes
        fix += obstacle.advice.fix
        look += as_commands(obstacle.advice.look)
    return Explanation(
        kind=obstacles[0].kind,
        cause=obstacles[0].cause,
        nodes=() if obstacles[0].kind == "constraint" else (nodes[0].name,),
        evidence=tuple(dict.fromkeys(evidence)),
        fix=tuple(fix) if all(obstacle.advice.fix for obstacle in obstacles) else (),
        look=tuple(dict.fromkeys(look)),
    )


def _apply_filters(
    swarm: SwarmListing,
    service: SwarmService,
    nodes: Sequence[SwarmNode],
    counts: Callable[[SwarmTask], bool],
) -> Refusals:
    """Return each node's obstacles, considering only the tasks for which `counts` is true."""
    reserves = any(_amounts(service.template.reservations).values())
    rivals = swarm
    if not reserves and not _host_ports(service.ports):  # no other service can be in its way
        rivals = replace(swarm, tasks=swarm.all_tasks_of(service))
    refusals = {}
    for node in nodes:
        neighbours = list(filter(counts, rivals.tasks_on(node)))
        refusals[node.id] = _find_obstacles(swarm, service, node, neighbours)
    return refusals


def _first_free_node(swarm: SwarmListing, refusals: Refusals) -> SwarmNode | None:
    return next((swarm.node(id_) for id_, obstacles in refusals.items() if not obstacles), None)


def _distance(
    swarm: SwarmListing, service: SwarmService, node: SwarmNode, obstacles: Sequence[Obstacle]
) -> tuple[int, ...]:
    """Return a key that sorts first the node on which the owner most likely wants the task."""
    kinds = (*PREFERRED_KINDS, obstacles[0].kind)
    return (
        sum(obstacle.kind == "constraint" for obstacle in obstacles),
        any(obstacle.kind == "platform" for obstacle in obstacles),
        len(obstacles),
        kinds.index(obstacles[0].kind),
        not any(task.node_id == node.id for task in swarm.tasks_of(service)),
        node.role == "manager",
    )


def _explain_start_first(service: SwarmService, node: SwarmNode, obstacle: Obstacle) -> Explanation:
    reason = {
        "host-port-replicas": "needs the old one's host-mode port",
        "max-replicas": "would exceed its max replicas per node",
    }.get(obstacle.kind, "needs the resources that the old one reserves")
    # Without --force the pending task would be kept, which the scheduler no longer looks at.
    flags = ("--force", "--update-order", "stop-first", "--rollback-order", "stop-first")
    return Explanation(
        kind="start-first-blocked",
        cause=f"with order start-first the new task must run before the old one on {node.name} "
        f"stops, but it {reason}",
        nodes=(node.name,),
        evidence=(
            f"{node.name} {obstacle.detail}",
            "with stop-first each replica is away while it is replaced; "
            "put `order: stop-first` into its stack file too",
        ),
        fix=(update_command(service.name, *flags),),
    )


def _explain_stopping_task(
    swarm: SwarmListing, node: SwarmNode, obstacle: Obstacle
) -> tuple[Explanation, float]:
    stopping = [task for task in swarm.tasks_on(node) if not task.is_wanted]
    grace_s = max(task.template.stop_grace_period_s for task in stopping) or DEFAULT_STOP_GRACE_S
    explanation = Explanation(
        kind="old-task-stopping",
        cause=f"it waits for a task on {node.name} that was told to stop and has not stopped",
        nodes=(node.name,),
        evidence=(f"{node.name} {obstacle.detail}",),
        look=(on_node(node.name, "nodeagent diagnose"),),
    )
    return explanation, grace_s + SETTLE_S


def _explain_without_obstacle(service: SwarmService, task: SwarmTask) -> tuple[Explanation, float]:
    """Explain a pending task that passes every filter which can be applied here."""
    evidence = (f"the Swarm says: {task.error}",) if task.error else ()
    volumes = [each.source for each in service.template.mounts if each.kind == "cluster"]
    if volumes:
        explanation = Explanation(
            kind="cluster-volume",
            cause=f"no node can have its cluster volume {' or '.join(volumes)}",
            evidence=(
                *evidence,
                "the volume must exist, be active and within the node's topology, "
                "and its access mode must allow one more task",
            ),
            look=(on_server("docker volume ls --cluster"),),
        )
        return explanation, SETTLE_S
    explanation = Explanation(
        kind="not-scheduled",
        cause="a node has room for its pending task, but the scheduler has not assigned it",
        evidence=(*evidence, "the Swarm gives up a pending task when its service is updated"),
        fix=(update_command(service.name, "--force"),),
    )
    return explanation, SETTLE_S


def _is_drain_move(swarm: SwarmListing, task: SwarmTask, predecessors: Sequence[SwarmTask]) -> bool:
    """Whether a drain has created the task: it undoes its update if no node suits."""
    return any(
        CORDON_LABEL in swarm.node_of(old).labels
        and old.template.is_same_as(task.template, but_for="ForceUpdate")
        for old in predecessors
    )


# -- The scheduler's filters (swarmkit manager/scheduler/filter.go)
#
# The scheduler only counts the nodes that each filter refuses, and stops at a node's first filter.
# Reservations, replicas and their limits are the owner's decisions, so these have no fix.

MEMORY, CPUS = "MemoryBytes", "NanoCPUs"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}  # all that the scheduler translates


def _find_obstacles(
    swarm: SwarmListing, service: SwarmService, node: SwarmNode, neighbours: Sequence[SwarmTask]
) -> list[Obstacle]:
    """Return everything that keeps the service off a node that runs the tasks `neighbours`."""
    return [
        *_unmet_constraints(swarm, service, node),
        *_check_platform(service, node),
        *_check_readiness(node),
        *_check_plugins(swarm, service, node),
        *_check_host_ports(swarm, service, node, neighbours),
        *_check_max_replicas(swarm, service, neighbours),
        *_check_resources(swarm, service, node, neighbours),
    ]


def nodes_with_room(swarm: SwarmListing, service: SwarmService) -> list[SwarmNode]:
    """Return the nodes on which the scheduler could place one more task of the service."""
    refusals = _apply_filters(swarm, service, swarm.nodes, lambda _: True)
    return [node for node in swarm.nodes if not refusals[node.id]]


def usable_nodes(swarm: SwarmListing, service: SwarmService) -> list[SwarmNode]:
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
            advice=Remedy(look=(on_node(node.name, "nodeagent diagnose"),)),
        )
    if node.availability != "active":
        detail = "is drained" if node.availability == "drain" else "is paused"
        command = ["docker", "node", "update", "--availability", "active", node.reference]
        if CORDON_LABEL in node.labels:
            command = ["nodeagent", "drain", "--back", node.name]
        yield Obstacle(
            kind="node-drained",
            cause=f"it needs node {node.name}, which {detail} and gets no tasks",
            detail=detail,
            advice=Remedy(fix=(safe(shell_command(*command), place=A_SERVER),)),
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
        advice=Remedy(notes=(note,)),
    )


def _read_platform(platform: Platform) -> tuple[str, str]:
    return platform.os, ARCHITECTURES.get(platform.architecture, platform.architecture)


def _check_plugins(
    swarm: SwarmListing, service: SwarmService, node: SwarmNode
) -> Iterator[Obstacle]:
    for kind, name in sorted(_required_plugins(swarm, service)):
        installed = [each.name for each in node.description.plugins if each.kind == kind]
        if name in installed or f"{name}:latest" in installed or not installed:
            continue
        detail = f"has no {kind.lower()} plugin {name}"
        yield Obstacle(
            kind="plugin-missing",
            cause=f"{node.name} {detail}",
            detail=f"{detail}, only {', '.join(sorted(installed))}",
            advice=Remedy(
                notes=(
                    "install or enable the plugin under that name, or correct the driver's name",
                ),
                look=(on_node(node.name, "docker plugin ls"),),
            ),
        )


def _required_plugins(swarm: SwarmListing, service: SwarmService) -> set[tuple[str, str]]:
    """Return the type and name of each driver that a service names."""
    required = {("Log", service.template.log_driver)}
    for mount in service.template.mounts:
        required.add(("Volume", mount.driver))
    targets = [each.network_id for each in service.template.networks]
    for network in swarm.networks:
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
    swarm: SwarmListing, service: SwarmService, node: SwarmNode, neighbours: Sequence[SwarmTask]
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
                advice=Remedy(
                    notes=("give one of the two services another port, or another node",)
                ),
            )
            continue
        count = len(usable_nodes(swarm, service))
        yield Obstacle(
            kind="host-port-replicas",
            cause=f"only one task on a node can have {port}, and {_count_nodes(count)} can run it",
            detail=f"has given {port} to another of its tasks",
            advice=_advice_on_replicas(service, "publish the port in ingress mode"),
        )


def _advice_on_replicas(service: SwarmService, way_to_share_a_node: str) -> Remedy:
    note = f"scale it down, add nodes, or {way_to_share_a_node}"
    if data := exclusive_data(service):
        note = f"scale it down: two tasks on one node would write to the same {data}"
    return Remedy(notes=(note,))


def _count_nodes(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"


def _check_max_replicas(
    swarm: SwarmListing, service: SwarmService, neighbours: Sequence[SwarmTask]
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
        advice=_advice_on_replicas(service, "raise that limit"),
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
    swarm: SwarmListing, service: SwarmService, node: SwarmNode, neighbours: Sequence[SwarmTask]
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
            advice=Remedy(notes=(note,)),
        )


# -- Placement constraints
#
# There is no fix: only the owner knows whether the constraint, a label or the set of nodes is
# wrong.


def _unmet_constraints(
    swarm: SwarmListing, service: SwarmService, node: SwarmNode
) -> Iterator[Obstacle]:
    """Yield an obstacle for each constraint of a service that a node does not meet."""
    for constraint in parse_constraints(service.template):
        if constraint.is_met_by(node):
            continue
        cause = f"no node meets its constraint {constraint.text}"
        if any(constraint.is_met_by(other) for other in swarm.nodes):
            cause = f"no node that meets its constraint {constraint.text} meets the others too"
        notes = tuple(_notes(swarm, service))
        if constraint.text == holds.constraint(service.name):
            cause = "it waits for its volumes to be restored"
            notes = ("nodeagent status on a server says how to restore them, or to start it empty",)
        elif constraint.key.startswith(NODE_LABELS + LOCATION_PREFIX):
            notes = ("that label marks the node with its volume; on any other, it lacks its data",)
        yield Obstacle(
            kind="constraint",
            cause=cause,
            detail=f"does not meet {constraint.text}: {_describe_value(constraint, node)}",
            advice=Remedy(notes=notes),
        )


def _describe_value(constraint: Constraint, node: SwarmNode) -> str:
    values = attributes(node)
    if constraint.key in values:
        return f"its {constraint.key} is {values[constraint.key] or 'empty'}"
    labels = []
    for key, value in values.items():
        is_ours = key.startswith(f"{NODE_LABELS}nodeagent.")
        if key.startswith((NODE_LABELS, ENGINE_LABELS)) and not is_ours:
            labels.append(f"{key}={value}")
    if constraint.is_on_label:
        return (
            f"it has no such label, only {join_names(labels)}" if labels else "it has no such label"
        )
    return (
        f"the Swarm knows no attribute {constraint.key}, "
        f"and a label is written {NODE_LABELS}{constraint.key}"
    )


def _notes(swarm: SwarmListing, service: SwarmService) -> Iterator[str]:
    yield "to run it, correct the constraint in its stack file, or give it a node that meets it"
    earlier_nodes = [swarm.node_of(task).name for task in swarm.tasks_of(service) if task.node_id]
    if earlier_nodes:
        yield f"its earlier tasks were on {join_names(earlier_nodes)}"
    if local_mounts(service):
        yield "its volumes and bind mounts do not move with it"

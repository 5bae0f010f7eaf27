"""Explains why the scheduler finds no node for a task, or a global service has no node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.tasks import Swarm
from nodeagent.diagnose.service_failures.failure_types import (
    MAX_NAMES,
    Explanation,
    Obstacle,
    on_node,
    on_server,
    update_command,
)
from nodeagent.diagnose.service_failures.scheduler_filters import find_obstacles
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.drain_records import CORDON_LABEL

RESCHEDULE_S = 10.0  # within which a task gets a node, if there is one
SETTLE_S = 60.0  # for nodes to report to a new leader, and for a task that was killed to end
DEFAULT_STOP_GRACE_S = 10.0  # swarmkit api/defaults/service.go
SAME_UPDATE_S = 2.0  # between an update of a service and the first task that it creates
# Where several nodes are one obstacle away, the first of these is the least trouble to remove.
PREFERRED_KINDS = ("node-unknown", "node-drained", "node-down")

Refusals = dict[str, list[Obstacle]]  # by the node's id


def explain_pending_task(
    swarm: Swarm, service: SwarmService, slot: Sequence[SwarmTask], task: SwarmTask
) -> tuple[Explanation, float]:
    """Return why a task is pending, and for how many seconds of its life that is no fault."""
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


def explain_global_without_node(swarm: Swarm, service: SwarmService) -> Explanation | None:
    """Return why a global service has no task at all; None if it is about to get one."""
    refusals = _apply_filters(swarm, service, swarm.nodes, lambda _: False)
    if not refusals or not all(refusals.values()):
        return None
    return _explain_refusals(swarm, service, refusals)


def _explain_refusals(swarm: Swarm, service: SwarmService, refusals: Refusals) -> Explanation:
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
    fix: list[str] = []
    look: list[str] = []
    for obstacle in obstacles:
        evidence += obstacle.advice.notes
        fix += obstacle.advice.fix
        look += obstacle.advice.look
    return Explanation(
        kind=obstacles[0].kind,
        cause=obstacles[0].cause,
        nodes=() if obstacles[0].kind == "constraint" else (nodes[0].name,),
        evidence=tuple(dict.fromkeys(evidence)),
        fix=tuple(fix) if all(obstacle.advice.fix for obstacle in obstacles) else (),
        look=tuple(dict.fromkeys(look)),
    )


def _apply_filters(
    swarm: Swarm,
    service: SwarmService,
    nodes: Sequence[SwarmNode],
    counts: Callable[[SwarmTask], bool],
) -> Refusals:
    """Return each node's obstacles, as they would be if it had only the tasks that `counts`."""
    return {
        node.id: find_obstacles(swarm, service, node, list(filter(counts, swarm.tasks_on(node))))
        for node in nodes
    }


def _first_free_node(swarm: Swarm, refusals: Refusals) -> SwarmNode | None:
    return next((swarm.node(id_) for id_, obstacles in refusals.items() if not obstacles), None)


def _distance(
    swarm: Swarm, service: SwarmService, node: SwarmNode, obstacles: Sequence[Obstacle]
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
    swarm: Swarm, node: SwarmNode, obstacle: Obstacle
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


def _is_drain_move(swarm: Swarm, task: SwarmTask, predecessors: Sequence[SwarmTask]) -> bool:
    """Whether a drain has created the task: it undoes its update if no node suits."""
    return any(
        CORDON_LABEL in swarm.node_of(old).labels
        and old.template.is_same_as(task.template, but_for="ForceUpdate")
        for old in predecessors
    )

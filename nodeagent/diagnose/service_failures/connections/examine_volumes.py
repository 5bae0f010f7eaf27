"""Finds running tasks that do not have their data, or write it where their successor will not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial

from nodeagent.agent.features.service_failures.tasks import Swarm, read_swarm_state
from nodeagent.core import json_records
from nodeagent.diagnose.baseline.choose_baseline import read_consul_key
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.service_failures.connections.inventory import Container
from nodeagent.diagnose.service_failures.connections.read_recent_logs import Trouble
from nodeagent.diagnose.service_failures.failed_task.add_mount_details import innermost_target
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.disruption import SharedStorage, local_mounts
from nodeagent.shared.records.kv_keys import KvKeys

SETTLED_S = 3600.0  # a task that has run for so long on its new node has data of its own there
MAX_FILES = 50  # that are looked at on each level of a volume


def examine_moves(context: Context, services: Sequence[SwarmService]) -> Iterator[Trouble]:
    """Yield the services whose task has left the node of its data, by the task history."""
    with_data = [each for each in services if each.is_replicated and local_mounts(each)]
    if not with_data:
        return
    now = context.probes.clock()["now"]
    swarm = Swarm(read_swarm_state(partial(query_engine, context), services, with_data, now))
    for service in with_data:
        moves = (_explain_move(context, swarm, service, slot) for slot in swarm.slots_of(service))
        yield from list(filter(None, moves))[:1]


def _explain_move(
    context: Context, swarm: Swarm, service: SwarmService, slot: Sequence[SwarmTask]
) -> Trouble | None:
    """The data is on the node on which the earlier tasks of this replica have run longest."""
    task = slot[-1]
    lifetimes: Counter[str] = Counter()
    for earlier in slot[:-1]:
        if earlier.container_id and earlier.template.mounts == task.template.mounts:
            lifetimes[earlier.node_id] += round(earlier.lifetime_s)
    if not lifetimes or not swarm.is_running(task):
        return None
    home_id, home_s = lifetimes.most_common(1)[0]
    home = swarm.node(home_id)
    is_used = any(each.is_wanted and each.node_id == home_id for each in swarm.tasks_of(service))
    # With a constraint that rules that node out, the owner has decided.
    if is_used or not home.id or not meets_constraints(service.template, home):
        return None
    key = KvKeys(context.spec.key_prefix).shared_storage(home.name) if context.spec else ""
    shared = json_records.parse(SharedStorage, read_consul_key(context, key) if key else "")
    mounts = local_mounts(service, shared or SharedStorage())
    if not mounts:
        return None
    trouble: Trouble = {
        "kind": "data-left",
        "client": service.name,
        "node": swarm.node_of(task).name,
        "peer_nodes": [home.name],
        "detail": f"{'volume' if mounts[0].kind == 'volume' else 'mount'} {mounts[0].source}",
    }
    constraint = f"node.hostname=={home.hostname}"
    if (home.state, home.availability) != ("ready", "active"):
        return {**trouble, "advice": f"once {home.name} takes tasks, {constraint} brings it back"}
    if service.replicas > 1 or swarm.now - task.created_at > max(home_s, SETTLED_S):
        return {**trouble, "advice": "decide which data counts, and constrain it to that node"}
    advice = f"the constraint {constraint} brings it back; add it to the stack file too"
    return {**trouble, "advice": advice, "constraints": [constraint]}


def examine_anonymous(context: Context, task: Container) -> Iterator[Trouble]:
    """Yield the anonymous volume to which a task on this node writes, if it has no other data.

    An image's VOLUME gives each task a new one, unless a mount has exactly that target.
    """
    written = [each for each in task.anonymous if _has_new_file(context, task, each)]
    if not written:
        return
    target = written[0]
    named = [
        each
        for each, path in task.written.items()
        if each not in task.anonymous and (file := context.probes.stat(path)) and file.is_directory
    ]
    for each in named:
        entries = set(context.probes.glob(f"{task.written[each]}/*"))
        if entries - {task.written[target]} or innermost_target(each, [target]):
            return  # the owner keeps data there, or has chosen that part of the anonymous volume
    trouble: Trouble = {"client": task.name, "node": task.node, "path": target}
    was_replaced = any(
        each["service"] == task.name and each["state"] == "stopped"
        for each in context.cached(read_containers)
    )
    if named:
        yield {**trouble, "kind": "volume-unused", "detail": ", ".join(sorted(named))}
    else:
        yield {**trouble, "kind": "data-lost" if was_replaced else "anonymous"}


def _has_new_file(context: Context, task: Container, target: str) -> bool:
    """Whether the task has written a file in the top two levels of a mount."""
    path = task.written[target]
    files = context.files(f"{path}/*", f"{path}/*/*", limit=MAX_FILES).values()
    return any(not file.is_directory and file.mtime_s >= task.began_at for file in files)

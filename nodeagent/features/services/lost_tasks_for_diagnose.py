"""Records the services whose tasks have left an active node, and run nowhere else.

Only managers see that: to the node it looks as if the task was moved. So they write it to Consul,
where `diagnose` can read it on that node.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nodeagent.machine import json_text
from nodeagent.machine.consul_responses import nested_object
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm_services import SwarmTask
from nodeagent.steps.records.kv_keys import KvKeys

MAX_ENTRIES = 20  # each node reads the record in each round
MAX_TEXT_LENGTH = 200  # characters of a text in it


class UnschedulableService(NamedTuple):
    """A service whose task has left a node, and cannot run on any other."""

    node: str
    service: str
    error: str  # the task's error, from the Swarm
    constraints: str
    since: float  # when a manager first saw it, in s since 1970


class UnschedulableRecord(NamedTuple):
    """What the managers have written."""

    services: list[UnschedulableService]
    names: dict[str, str]  # by id, of services with rejected tasks: a worker's log has only ids


def parse(text: str) -> UnschedulableRecord:
    """Read the record. A damaged one counts as empty, and is then written anew."""
    try:
        services, names = json_text.parse(text)
        return UnschedulableRecord(
            [_parse_entry(*lost) for lost in services],
            {id_: str(name) for id_, name in names.items()},
        )
    except (ValueError, TypeError, AttributeError):
        return UnschedulableRecord([], {})


def _parse_entry(
    node: str, service: str, error: str, constraints: str, since: float
) -> UnschedulableService:
    return UnschedulableService(
        str(node), str(service), str(error), str(constraints), json_text.valid_seconds(since)
    )


def publish(host: Host, keys: KvKeys) -> None:
    """Update the record from the Swarm; raises HostError if this node is not a manager.

    A node that is drained or down is left out: that explains why it has no tasks, and is reported
    already.
    """
    entry = host.consul.get(keys.unschedulable_tasks).get(keys.unschedulable_tasks, ABSENT)
    first_seen = {(lost.node, lost.service): lost.since for lost in parse(entry.value).services}
    lacking = host.engine.swarm_degraded_service_tasks()
    nodes = host.engine.swarm_nodes() if lacking else ()
    in_use = {
        node.id: node.name
        for node in nodes
        if (node.availability, node.state) == ("active", "ready")
    }
    services = {}
    names: dict[str, str] = {}
    for service, tasks in lacking.items():
        names |= {task.service_id: service for task in tasks if task.state == "rejected"}
        for node_id, task in _unschedulable(tasks):
            if node_id in in_use:
                key = (in_use[node_id], service)
                constraints = " ".join(
                    nested_object(task.spec, "Placement").get("Constraints") or ()
                )
                since = first_seen.get(key, host.clock.now())
                services[key] = UnschedulableService(
                    *key, task.error[:MAX_TEXT_LENGTH], constraints[:MAX_TEXT_LENGTH], since
                )
    text = json.dumps(
        [sorted(services.values())[:MAX_ENTRIES], dict(sorted(names.items())[:MAX_ENTRIES])]
    )
    if text != (entry.value or "[[], {}]"):
        host.consul.transact(Op("cas", keys.unschedulable_tasks, text, index=entry.index))


def _unschedulable(tasks: Sequence[SwarmTask]) -> Iterator[tuple[str, SwarmTask]]:
    """Yield the id of the last node and the task of each replica that is stuck.

    That is a task that finds no node, or one that has failed and is not restarted.
    """
    replicas: dict[int | str, list[SwarmTask]] = {}
    for task in sorted(tasks, key=lambda task: task.changed_at):
        replicas.setdefault(task.slot or task.node_id, []).append(task)  # global ones have no slot
    for history in replicas.values():
        last_nodes = [task.node_id for task in history if task.node_id][-1:]
        wanted = [task for task in history if task.is_wanted]
        last = (wanted or history)[-1]
        stuck_states = ("pending",) if wanted else ("failed", "rejected")
        if last_nodes and last.error and last.state in stuck_states:
            yield last_nodes[0], last

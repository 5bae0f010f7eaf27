"""Services whose tasks have left a node that is in use, and run nowhere else.

Only managers see that: to the node it looks like a task that was moved. So they write it into the
cluster's record in Consul, where `diagnose` finds it on that node.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nodeagent.machine import json_text
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm_services import SwarmTask
from nodeagent.steps.records.kv_keys import Keys

MAX_ROWS = 20  # each node reads the record in each round
LONGEST = 200  # characters of a text in it


class Row(NamedTuple):
    """A service that one node has lost."""

    node: str
    service: str
    error: str  # the Swarm's words
    constraints: str
    since: float  # when a manager first saw it, in s since 1970


class Record(NamedTuple):
    """What the managers have written."""

    rows: list[Row]
    names: dict[str, str]  # by id, of services that were rejected: a worker's log has only the id


def parse(text: str) -> Record:
    """Read the record; anything else is an empty one, and is written anew."""
    try:
        rows, names = json_text.parse(text)
        return Record([_row(*row) for row in rows], {id_: str(name) for id_, name in names.items()})
    except (ValueError, TypeError, AttributeError):
        return Record([], {})


def _row(node: str, service: str, error: str, constraints: str, since: float) -> Row:
    return Row(str(node), str(service), str(error), str(constraints), json_text.time_of(since))


def settle(host: Host, keys: Keys) -> None:
    """Keep the record as the Swarm is; raises HostError where this is no manager.

    A node that is drained or down is left out: that is why it has no tasks, and is said already.
    """
    entry = host.consul.get(keys.stranded).get(keys.stranded, ABSENT)
    first_seen = {(row.node, row.service): row.since for row in parse(entry.value).rows}
    lacking = host.engine.swarm_tasks_of_lacking()
    nodes = host.engine.swarm_nodes() if lacking else ()
    in_use = {
        node.id: node.name
        for node in nodes
        if (node.availability, node.state) == ("active", "ready")
    }
    rows = {}
    names: dict[str, str] = {}
    for service, tasks in lacking.items():
        names |= {task.service_id: service for task in tasks if task.state == "rejected"}
        for node_id, task in _stranded(tasks):
            if node_id in in_use:
                place = (in_use[node_id], service)
                constraints = " ".join(section(task.spec, "Placement").get("Constraints") or ())
                since = first_seen.get(place, host.clock.now())
                rows[place] = Row(*place, task.error[:LONGEST], constraints[:LONGEST], since)
    text = json.dumps([sorted(rows.values())[:MAX_ROWS], dict(sorted(names.items())[:MAX_ROWS])])
    if text != (entry.value or "[[], {}]"):
        host.consul.transact(Op("cas", keys.stranded, text, index=entry.index))


def _stranded(tasks: Sequence[SwarmTask]) -> Iterator[tuple[str, SwarmTask]]:
    """Yield the id of a replica's last node, and its task that finds no other or was given up."""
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

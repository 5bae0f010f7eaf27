"""Tasks are spread again over nodes that have come, if the spec wants that.

One task moves at a time, as in a drain, and the Swarm chooses where to. Which nodes suit a service
is not worked out here: a service whose last move has not helped is left alone until nodes come or
go.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

from nodeagent.converge.changes import Change
from nodeagent.converge.cluster_changes import UpdateRecord
from nodeagent.converge.plan import Plan, change, done
from nodeagent.machine import json_text
from nodeagent.machine.model import Entry, SwarmNode
from nodeagent.steps import swarm_nodes
from nodeagent.steps.drain import nodes
from nodeagent.steps.drain.moves import Workload
from nodeagent.steps.drain.records import BALANCE, Hold, Request

SETTLE_S = 60  # after nodes have come or gone: more may be about to
REST_S = 10  # from the beginning of one move to that of the next, at least

Unevenness = list[int]  # of one service's tasks, then of all: see `_unevenness`


@dataclass(frozen=True)
class Record:
    """What the servers remember of it, in Consul."""

    nodes: str = ""  # tells one set of usable nodes from another
    at: float = 0.0  # when the next task may move, in s since 1970
    tried: Mapping[str, Unevenness] = field(default_factory=dict)  # before its last move, by id

    @classmethod
    def parse(cls, text: str) -> Record:
        """Anything that cannot be read counts as none."""
        try:
            data = json_text.parse(text)
            tried = {id_: [int(each) for each in sums] for id_, sums in data["tried"].items()}
            return cls(str(data["nodes"]), json_text.time_of(data["at"]), tried)
        except (ValueError, TypeError, KeyError, AttributeError):
            return cls()


def request_of(node: SwarmNode, workloads: Sequence[Workload]) -> Request | None:
    """Return the request for which a node is held, until its task has moved or cannot."""
    hold = Hold.of(node)
    if hold is None or hold.why != BALANCE or hold.stay or hold.has != "pause":
        return None
    for workload in workloads:
        is_meant = workload.service.id == hold.service and workload.may_run_twice
        if is_meant and workload.running[node.id] > hold.keep:
            return Request(hold.id, BALANCE)
    return None


@dataclass(frozen=True)
class Balance:
    """A Swarm in which no node is drained or updated now."""

    key: str
    entry: Entry  # with the `Record`
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]
    boot_id: str  # of this server: all nodes may have been away without its seeing it
    now: float  # in s since 1970

    def plan(self) -> Plan:
        usable = {}
        for node in self.swarm:
            if (node.state, node.availability) == (swarm_nodes.READY, "active"):
                usable[node.id] = node
        digest = hashlib.sha256(" ".join([self.boot_id, *sorted(usable)]).encode()).hexdigest()[:16]
        record = Record.parse(self.entry.value)
        if record.nodes != digest or record.at > self.now + SETTLE_S:
            record = Record(digest, self.now + SETTLE_S)
            return change(self._write(record, "note which nodes can have tasks now"))
        for workload in self.workloads:
            if workload.service.update in ("updating", "rollback_started"):
                return done(f"tasks are spread after the deployment of {workload.name}")
        return self._move_one(record, usable)

    def _move_one(self, record: Record, usable: Mapping[str, SwarmNode]) -> Plan:
        load = Counter(dict.fromkeys(usable, 0))
        for workload in self.workloads:
            load.update({id_: count for id_, count in workload.running.items() if id_ in usable})
        crowded = {each.service.id: _crowded_node(each, load) for each in self.workloads}
        tried = {id_: sums for id_, sums in record.tried.items() if crowded.get(id_)}
        for workload in self.workloads:
            id_ = workload.service.id
            unevenness = _unevenness(workload, load)
            if not crowded[id_] or (id_ in tried and unevenness >= tried[id_]):
                continue
            if self.now < record.at:
                return done("tasks are spread in a moment", is_pending=True)
            record = replace(record, at=self.now + REST_S, tried={**tried, id_: unevenness})
            node = usable[crowded[id_]]
            request = Request(str(int(self.now)), BALANCE)
            keep = workload.running[node.id] - 1
            return change(
                self._write(record, f"note that {workload.name} is spread"),
                nodes.take(node, request, self.now, id_, keep),
            )
        if tried != record.tried:
            return change(self._write(replace(record, tried=tried), "note what is spread"))
        return done("tasks are spread")

    def _write(self, record: Record, reason: str) -> Change:
        return UpdateRecord(self.key, json.dumps(asdict(record)), self.entry.index, reason)


def _crowded_node(workload: Workload, load: Counter[str]) -> str:
    """Return the id of a node that should give up a task of this service; "" for none.

    The Swarm takes the node with the fewest tasks of the service, then with the fewest of all.
    """
    is_whole = all(task.is_running for task in workload.tasks if task.is_wanted)
    if not load or not is_whole or not workload.may_run_twice or workload.is_being_deployed:
        return ""
    running = workload.running
    ordered = sorted(load, key=lambda id_: (running[id_], load[id_], id_))
    emptiest, fullest = ordered[0], ordered[-1]
    gain = (running[fullest] - running[emptiest], load[fullest] - load[emptiest])
    return fullest if gain > (1, 1) else ""


def _unevenness(workload: Workload, load: Counter[str]) -> Unevenness:
    """Return sums of squares, which are lowest when all nodes have as many tasks."""
    return [sum(count**2 for count in counts.values()) for counts in (workload.running, load)]

"""Tasks are spread again over nodes that have come, if the spec wants that.

The tasks of one start-first service at a time are replaced, and the Swarm chooses where the new
ones run. A service whose last update has not helped is left alone until nodes come or go.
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
from nodeagent.features.drain import node_drain, service_updates
from nodeagent.features.drain.move_records import BALANCE
from nodeagent.features.drain.workloads import Workload
from nodeagent.machine import json_text
from nodeagent.machine.model import Entry, SwarmNode
from nodeagent.steps.records.kv_keys import Keys

SETTLE_S = 60  # after nodes have come or gone: more may be about to
REST_S = 10  # from the beginning of one move to that of the next, at least

Unevenness = list[int]  # of one service's tasks, then of all: see `_unevenness`


@dataclass(frozen=True)
class Record:
    """What the servers remember of it, in Consul."""

    nodes: str = ""  # tells one set of usable nodes from another
    at: float = 0.0  # when the next service may move, in s since 1970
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


@dataclass(frozen=True)
class Balance:
    """A Swarm in which no node is drained or updated now."""

    keys: Keys
    entry: Entry  # with the `Record`
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]
    boot_id: str  # of this server: all nodes may have been away without its seeing it
    now: float  # in s since 1970

    def plan(self) -> Plan:
        usable = {node.id: node for node in self.swarm if node_drain.is_usable(node)}
        digest = hashlib.sha256(" ".join([self.boot_id, *sorted(usable)]).encode()).hexdigest()[:16]
        record = Record.parse(self.entry.value)
        if record.nodes != digest or record.at > self.now + SETTLE_S:
            record = Record(digest, self.now + SETTLE_S)
            return change(self._write(record, "note which nodes can have tasks now"))
        for workload in self.workloads:
            if workload.service.is_updating:
                return done(f"tasks are spread after the deployment of {workload.name}")
        return self._move_one(record, usable)

    def _move_one(self, record: Record, usable: Mapping[str, SwarmNode]) -> Plan:
        load = Counter(dict.fromkeys(usable, 0))
        for workload in self.workloads:
            load.update({id_: count for id_, count in workload.running.items() if id_ in usable})
        uneven = {each.service.id for each in self.workloads if _is_uneven(each, usable, load)}
        tried = {id_: sums for id_, sums in record.tried.items() if id_ in uneven}
        for workload in self.workloads:
            id_ = workload.service.id
            unevenness = _unevenness(workload, load)
            has_not_helped = id_ in tried and unevenness >= tried[id_]
            if id_ not in uneven or has_not_helped or not workload.may_be_updated:
                continue
            if self.now < record.at:
                return done("tasks are spread in a moment", is_pending=True)
            record = replace(record, at=self.now + REST_S, tried={**tried, id_: unevenness})
            reason = f"spread the tasks of {workload.name}"
            return change(
                self._write(record, f"note that {workload.name} is spread"),
                *service_updates.replace_tasks(self.keys, workload, [BALANCE], self.now, reason),
            )
        if tried != record.tried:
            return change(self._write(replace(record, tried=tried), "note what is spread"))
        return done("tasks are spread")

    def _write(self, record: Record, reason: str) -> Change:
        return UpdateRecord(self.keys.balance, json.dumps(asdict(record)), self.entry.index, reason)


def _is_uneven(workload: Workload, usable: Mapping[str, SwarmNode], load: Counter[str]) -> bool:
    """Whether the service may move, and a task of it would be better off on another node.

    The Swarm takes the node with the fewest tasks of the service, then with the fewest of all.
    """
    suitable = [id_ for id_, node in usable.items() if workload.may_run_on(node)]
    if not suitable or not workload.may_run_twice or workload.writes_to_its_node:
        return False
    running = workload.running
    ordered = sorted(suitable, key=lambda id_: (running[id_], load[id_], id_))
    emptiest, fullest = ordered[0], ordered[-1]
    return (running[fullest] - running[emptiest], load[fullest] - load[emptiest]) > (1, 1)


def _unevenness(workload: Workload, load: Counter[str]) -> Unevenness:
    """Return sums of squares, which are lowest when all nodes have as many tasks."""
    return [sum(count**2 for count in counts.values()) for counts in (workload.running, load)]

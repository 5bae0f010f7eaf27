"""Rebalances tasks over nodes that have joined, if the spec wants that.

The tasks of one start-first service at a time are replaced, and the Swarm chooses where the new
ones run. A service whose last update has not helped is left alone until nodes come or go.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import UpdateRecord
from nodeagent.agent.converge.plan import Plan, change, done
from nodeagent.agent.features.drain import force_update_and_rollback, which_tasks_move
from nodeagent.agent.features.drain.move_record import BALANCE
from nodeagent.agent.features.drain.service_with_tasks import Workload
from nodeagent.agent.features.drain.which_tasks_move import is_start_first
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.disruption import LocalData
from nodeagent.shared.records.kv_keys import KvKeys

NODE_CHANGE_DELAY_S = 60  # after nodes have come or gone: more may be about to
MIN_MOVE_INTERVAL_S = 10  # from the beginning of one move to that of the next, at least

Unevenness = list[int]  # of one service's tasks, then of all: see `_unevenness`


@frozen_dataclass
class RebalanceRecord:
    """The progress of rebalancing, as the servers keep it in Consul."""

    nodes_digest: Annotated[str, json_records.Key("nodes")]  # identifies the set of usable nodes
    # At the earliest, since 1970.
    next_move_at: Annotated[json_records.Seconds, json_records.Key("at")]
    tried: Mapping[str, Unevenness]  # that of each service before its last move, by service id


@frozen_dataclass
class Rebalancer:
    """Plans the next move, in a Swarm in which no node is being drained or updated."""

    keys: KvKeys
    entry: Entry  # holds the `RebalanceRecord`
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]
    local_data: Sequence[LocalData]
    boot_id: str  # of this server: while it was off, all nodes may have been away, too
    now: float  # in s since 1970

    def plan(self) -> Plan:
        usable = {node.id: node for node in self.swarm if which_tasks_move.is_usable(node)}
        digest = hashlib.sha256(" ".join([self.boot_id, *sorted(usable)]).encode()).hexdigest()[:16]
        record = json_records.parse(RebalanceRecord, self.entry.value)
        if (
            record is None
            or record.nodes_digest != digest
            or record.next_move_at > self.now + NODE_CHANGE_DELAY_S
        ):
            record = RebalanceRecord(digest, self.now + NODE_CHANGE_DELAY_S, tried={})
            return change(self._write_record(record, "record which nodes can have tasks now"))
        for workload in self.workloads:
            if workload.service.is_updating:
                return done(f"tasks are spread after the deployment of {workload.name}")
        return self._move_one(record, usable)

    def _move_one(self, record: RebalanceRecord, usable: Mapping[str, SwarmNode]) -> Plan:
        """Move the first service that is uneven and worth trying, if the interval has passed."""
        load = Counter(dict.fromkeys(usable, 0))
        for workload in self.workloads:
            load.update(
                {id_: count for id_, count in workload.running_by_node.items() if id_ in usable}
            )
        with_data = {each.service for each in self.local_data}
        movable = [each for each in self.workloads if each.name not in with_data]
        uneven = {each.service.id for each in movable if _is_uneven(each, usable, load)}
        tried = {id_: sums for id_, sums in record.tried.items() if id_ in uneven}
        for workload in self.workloads:
            id_ = workload.service.id
            unevenness = _unevenness(workload, load)
            has_not_helped = id_ in tried and unevenness >= tried[id_]
            if id_ not in uneven or has_not_helped or not workload.may_be_updated:
                continue
            if self.now < record.next_move_at:
                return done("tasks are spread in a moment", is_pending=True)
            record = replace(
                record,
                next_move_at=self.now + MIN_MOVE_INTERVAL_S,
                tried={**tried, id_: unevenness},
            )
            reason = f"spread the tasks of {workload.name}"
            return change(
                self._write_record(record, f"record that {workload.name} is spread"),
                *force_update_and_rollback.replace_tasks(
                    self.keys, workload, [BALANCE], self.now, reason
                ),
            )
        if tried != record.tried:
            return change(
                self._write_record(replace(record, tried=tried), "record which services are spread")
            )
        return done("tasks are spread")

    def _write_record(self, record: RebalanceRecord, reason: str) -> Change:
        return UpdateRecord(self.keys.balance, json_records.dump(record), self.entry.index, reason)


def _is_uneven(workload: Workload, usable: Mapping[str, SwarmNode], load: Counter[str]) -> bool:
    """Whether the service may move, and a task of it would be better off on another node.

    The Swarm takes the node with the fewest tasks of the service, then with the fewest of all.
    """
    suitable = [id_ for id_, node in usable.items() if workload.may_run_on(node)]
    if not suitable or not is_start_first(workload):
        return False
    running = workload.running_by_node
    ordered = sorted(suitable, key=lambda id_: (running[id_], load[id_], id_))
    emptiest, fullest = ordered[0], ordered[-1]
    return (running[fullest] - running[emptiest], load[fullest] - load[emptiest]) > (1, 1)


def _unevenness(workload: Workload, load: Counter[str]) -> Unevenness:
    """Return sums of squares, which are lowest when all nodes have equally many tasks."""
    return [
        sum(count**2 for count in counts.values()) for counts in (workload.running_by_node, load)
    ]

"""Decides which services' tasks move now, both for drains and for rebalancing.

The moves of each `Drain` are computed separately. `plan_service_updates` then selects among all of
them, because a service can have only one update at a time.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Annotated

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import DeleteKeys, DeleteRecord, UpdateRecord
from nodeagent.agent.converge.plan import Plan, change, done
from nodeagent.agent.features.drain.service_updates import (
    BALANCE,
    PORTS,
    Workload,
    follow_up,
    remove_legacy_label,
    replace_tasks,
)
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Entries, Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import Objection, drain_objection
from nodeagent.shared.jobs import RunningJob
from nodeagent.shared.records.drain_records import (
    CORDON_LABEL,
    MOVE_TIMEOUT_S,
    REBOOT,
    SHUTDOWN_REASONS,
    UPDATE,
    Cordon,
    DrainRequest,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes.local_data import LocalData

# -- Moves of one drain

# Stored in `Cordon.unmovable`, and compared by servers of all releases: it must not be reworded.
NO_SUITABLE_NODE = "no other node suits it"


@frozen_dataclass
class Drain:
    """The drain of one node: which services move first, and whether its tasks may stay."""

    node: SwarmNode
    request: DrainRequest | None  # None: the drain has ended, so the cordon is to be removed
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]  # all services of the Swarm
    now: float  # in s since 1970
    has_attachments: bool  # a standalone container on it is on an overlay network
    local_data: Sequence[LocalData]  # of this node
    use: str = ""  # which move or restore is using the node
    job: RunningJob | None = None

    @cached_property
    def cordon(self) -> Cordon | None:
        """The node's cordon, if it is for this request; None before the node is paused."""
        cordon = Cordon.from_node(self.node)
        is_ours = cordon is not None and self.request is not None and cordon.id == self.request.id
        return cordon if is_ours else None

    @property
    def is_forced(self) -> bool:
        return self.request is not None and self.request.is_forced

    @property
    def objection(self) -> Objection | None:
        """Why the node must not be drained now; None if it may be, or is already drained."""
        if self.node.availability == "drain":
            return None
        return drain_objection(self.local_data, self.node.name, is_forced=self.is_forced)

    @property
    def waits_for_use(self) -> bool:
        """Whether it must not begin yet. An update has waited before it took its slot."""
        if self.request is None or self.request.reason == UPDATE or self.is_forced:
            return False
        return bool(self.use) and self.node.availability != "drain"

    @property
    def waits_for_job(self) -> bool:
        """Whether the node stays paused, so that a job can end and no further one starts there.

        A shutdown cannot wait. Of the forced drains, only the user's own interrupts a job.
        """
        request = self.request
        if not (self.job and request and self.is_paused) or request.reason in SHUTDOWN_REASONS:
            return False
        return not request.is_forced or request.is_for_restart or request.reason == UPDATE

    @property
    def cause(self) -> str:
        """The text that identifies this drain in a `MoveRecord`."""
        return f"{self.node.id}/{self.request.id if self.request else ''}"

    @property
    def is_within_timeout(self) -> bool:
        if self.cordon is None or self.request is None:
            return False
        return abs(self.now - self.cordon.since) < self.request.timeout_s

    @property
    def is_stopped(self) -> bool:
        """Whether the drain is abandoned, because it would degrade a service."""
        return self.cordon is not None and bool(self.cordon.problem) and not self.is_forced

    @property
    def is_paused(self) -> bool:
        return (
            self.cordon is not None
            and self.cordon.availability == self.node.availability == "pause"
        )

    @cached_property
    def target_nodes(self) -> list[SwarmNode]:
        """The other nodes that can receive new tasks."""
        return [node for node in self.swarm if _is_usable(node) and node.id != self.node.id]

    @cached_property
    def services_to_move(self) -> list[Workload]:
        """The start-first services that would be degraded if the node were drained now."""
        if self.cordon is None or not self.is_paused:
            return []
        keeping_tasks = {node.id for node in self.swarm if _keeps_its_tasks(node)}
        found = []
        for workload in self.workloads:
            running = workload.running_by_node
            has_gap = self.node.id in running and keeping_tasks.isdisjoint(running)
            has_gap = has_gap or self._would_lose_a_replica(workload)
            is_unmovable = workload.name in self.cordon.unmovable
            is_given_up = is_unmovable or self._stays_with_its_data(workload)
            if has_gap and _is_start_first(workload) and not is_given_up:
                found.append(workload)
        return found

    @property
    def awaited_services(self) -> list[Workload]:
        """The services that have to move, or whose tasks are being replaced for this drain."""
        names = {workload.name for workload in self.services_to_move}
        for workload in self.workloads:
            if self._is_moving(workload):
                names.add(workload.name)
        return [workload for workload in self.workloads if workload.name in names]

    @property
    def final_availability(self) -> str:
        """The availability that the node should have once the moves have finished.

        For a reboot, the node is not drained if its tasks should wait for it, or if it has network
        attachments: the Swarm creates none on a drained node, and the Engine tries only once to
        start such a container at boot.
        """
        assert self.cordon is not None
        if self.is_stopped:
            return self.cordon.original_availability
        if self.cordon.reason != REBOOT:
            return "drain"
        if self.has_attachments:
            return self.cordon.original_availability
        keeps_tasks = self.local_data or not self.target_nodes
        return self.cordon.original_availability if keeps_tasks else "drain"

    def has_moved(self, workload: Workload) -> bool:
        """Whether the service was updated for this drain."""
        return workload.record is not None and self.cause in workload.record.causes

    def _is_moving(self, workload: Workload) -> bool:
        """Whether an update for this drain is in progress, even if the owner has updated since."""
        if self.cordon is None or not self.is_paused or not self.is_within_timeout:
            return False
        if not self.has_moved(workload) or workload.name in self.cordon.unmovable:
            return False
        is_stuck = workload.service.is_paused or workload.has_no_suitable_node
        return not (is_stuck or workload.is_converged)

    def _would_lose_a_replica(self, workload: Workload) -> bool:
        """Whether an update by the owner failed before the move had reached all replicas.

        Docker's own drain would have started all of them elsewhere before that update.
        """
        if not self.has_moved(workload) or workload.valid_record or not workload.service.is_paused:
            return False
        running = workload.running_tasks
        moved = {task.slot for task in running if task.node_id != self.node.id}
        return any(task.slot not in moved for task in running)

    def _stays_with_its_data(self, workload: Workload) -> bool:
        """Whether the node is only rebooted, and the service would start elsewhere without data."""
        if self.cordon is None or self.cordon.reason != REBOOT:
            return False
        return any(each.service == workload.name for each in self.local_data)


def _is_usable(node: SwarmNode) -> bool:
    """Whether the Swarm can schedule new tasks on a node."""
    return (node.state, node.availability) == (swarm_nodes.READY, "active")


def _keeps_its_tasks(node: SwarmNode) -> bool:
    """Whether a node's tasks will stay: it is usable, or was paused manually."""
    if node.availability == "pause":
        return CORDON_LABEL not in node.labels
    return _is_usable(node)


def _is_start_first(workload: Workload) -> bool:
    """Whether a service has `order: start-first`, so that a replica may run twice for a while.

    False if the Swarm would not restart its tasks, because those are jobs and must not be repeated.
    Also false if two of its tasks could write to the same volume.
    """
    service = workload.as_owner_wrote
    if service.template.restart_condition == "none" or workload.must_run_once:
        return False
    return service.is_replicated and service.update_order == "start-first"


# -- Updates for all drains


def plan_service_updates(
    keys: KvKeys, workload: Workload, drains: Sequence[Drain], now: float
) -> list[Change]:
    """Return the next update of one service, if it needs any."""
    is_move_wanted = _is_move_wanted(workload, drains, now)
    return (
        follow_up(keys, workload, is_move_wanted=is_move_wanted)
        or remove_legacy_label(keys, workload, now)
        or _move_off_drained_nodes(keys, workload, drains, now)
    )


def is_moving(workload: Workload, now: float) -> bool:
    """Whether a recent update has tasks that may still fail, so that the server checks often."""
    record = workload.valid_record
    if record is None or workload.refusal or abs(now - record.since) > MOVE_TIMEOUT_S:
        return False
    return workload.has_surplus_tasks or workload.service.is_updating


def delete_outdated_records(
    keys: KvKeys, entries: Entries, workloads: Sequence[Workload], drains: Sequence[Drain]
) -> Iterator[Change]:
    outdated = {key for key in entries if key.startswith(keys.moves)}
    for workload in workloads:
        if workload.valid_record or any(drain.has_moved(workload) for drain in drains):
            outdated.discard(keys.move_record(workload.service.id))
        if workload.refusal:
            outdated.discard(keys.refused_update(workload.service.id))
    reason = "delete the records of services that their owner has updated or removed"
    # A restore on another server may be writing a new record for a service that still exists.
    for key in sorted(outdated & {keys.move_record(each.service.id) for each in workloads}):
        outdated.remove(key)
        yield DeleteRecord(key, entries[key].index, reason)
    if outdated:
        yield DeleteKeys(tuple(sorted(outdated)), reason)


def _move_off_drained_nodes(
    keys: KvKeys, workload: Workload, drains: Sequence[Drain], now: float
) -> list[Change]:
    """Return the update that moves a service off the nodes being drained, if it can move now."""
    leaving = []
    for drain in drains:
        if drain.node.availability == "drain" and drain.node.id in workload.running_by_node:
            return []  # the Swarm is about to start these tasks elsewhere
        if not drain.is_stopped and any(each is workload for each in drain.services_to_move):
            leaving.append(drain)
    if not leaving or not workload.may_be_updated:
        return []
    if not any(map(workload.may_run_on, leaving[0].target_nodes)):
        return []
    names = ", ".join(sorted(drain.node.name for drain in leaving))
    causes = [drain.cause for drain in leaving]
    reason = f"move the tasks of {workload.name} off {names}"
    return replace_tasks(keys, workload, causes, now, reason)


def _is_move_wanted(workload: Workload, drains: Sequence[Drain], now: float) -> bool:
    """Whether the recorded update should continue.

    In a forced drain, a new task is not cancelled merely for being slow.
    """
    record = workload.record
    if record is None or PORTS in record.causes:
        return True  # the owner's update, which ends as the owner has configured
    if workload.has_move_failed:
        return False
    if BALANCE in record.causes:
        return not workload.has_no_suitable_node and abs(now - record.since) < MOVE_TIMEOUT_S
    for drain in drains:
        if drain.cordon is None or drain.is_stopped or not drain.has_moved(workload):
            continue
        if drain.cordon.unmovable.get(workload.name) != NO_SUITABLE_NODE:
            return True
    return False


# -- Rebalancing

NODE_CHANGE_DELAY_S = 60  # after nodes have joined or left, because more may follow
MIN_MOVE_INTERVAL_S = 10  # between the starts of two moves

Unevenness = list[int]  # of one service's tasks, then of all: see `_unevenness`


@frozen_dataclass
class RebalanceRecord:
    """The progress of rebalancing, as the servers keep it in Consul."""

    nodes_digest: Annotated[str, json_records.Key("nodes")]  # identifies the set of usable nodes
    # The earliest time of the next move, in s since 1970.
    next_move_at: Annotated[json_records.Seconds, json_records.Key("at")]
    tried: Mapping[str, Unevenness]  # by service id: its unevenness before its last move


@frozen_dataclass
class Rebalancer:
    """Rebalances tasks over nodes that have joined, while no node is being drained or updated.

    The tasks of one start-first service at a time are replaced, and the Swarm chooses where the new
    tasks run. A service whose last move did not help is skipped until nodes join or leave.
    """

    keys: KvKeys
    entry: Entry  # holds the `RebalanceRecord`
    swarm: Sequence[SwarmNode]
    workloads: Sequence[Workload]
    local_data: Sequence[LocalData]
    boot_id: str  # of this server: while it was off, all other nodes may have been down too
    now: float  # in s since 1970

    def plan(self) -> Plan:
        usable = {node.id: node for node in self.swarm if _is_usable(node)}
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
                return done(f"tasks will be spread after the deployment of {workload.name}")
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
                return done("tasks will be spread shortly", is_pending=True)
            record = replace(
                record,
                next_move_at=self.now + MIN_MOVE_INTERVAL_S,
                tried={**tried, id_: unevenness},
            )
            reason = f"spread the tasks of {workload.name}"
            return change(
                self._write_record(record, f"record that {workload.name} is spread"),
                *replace_tasks(self.keys, workload, [BALANCE], self.now, reason),
            )
        if tried != record.tried:
            return change(
                self._write_record(replace(record, tried=tried), "record which services are spread")
            )
        return done("tasks are spread")

    def _write_record(self, record: RebalanceRecord, reason: str) -> Change:
        return UpdateRecord(self.keys.balance, json_records.dump(record), self.entry.index, reason)


def _is_uneven(workload: Workload, usable: Mapping[str, SwarmNode], load: Counter[str]) -> bool:
    """Whether the service may move, and one of its tasks would be better placed on another node.

    The Swarm chooses the node with the fewest tasks of the service, then with the fewest tasks
    overall.
    """
    suitable = [id_ for id_, node in usable.items() if workload.may_run_on(node)]
    if not suitable or not _is_start_first(workload):
        return False
    running = workload.running_by_node
    ordered = sorted(suitable, key=lambda id_: (running[id_], load[id_], id_))
    emptiest, fullest = ordered[0], ordered[-1]
    return (running[fullest] - running[emptiest], load[fullest] - load[emptiest]) > (1, 1)


def _unevenness(workload: Workload, load: Counter[str]) -> Unevenness:
    """Return sums of squares, which are lowest when all nodes have the same number of tasks."""
    return [
        sum(count**2 for count in counts.values()) for counts in (workload.running_by_node, load)
    ]

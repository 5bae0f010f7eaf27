"""Tracks for how long nodes have been gone, and which of them are due to be removed.

The acting server records each absence in Consul's KV store (`gone/NODE`), so that another server
can continue the count. It adds up what it has observed: each update adds the time since the last
one, up to a limit. So a clock that is hours off, or agents that were paused for days, bring no node
much closer to the end of its grace period (`reaper.after` in the spec).

A node that left on purpose is not absent: see `Departure` in members_state.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.consul_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.steps.members.block_unsafe_removal import removal_obstacle
from nodeagent.agent.steps.members.members_state import (
    MembersState,
    departures,
    is_disposable,
    node_names,
)
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_duration
from nodeagent.shared.records.drain_records import SHUTDOWN, TERMINATION_NOTICE, DrainRequest
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

WRITES_PER_GRACE_PERIOD = 100
MIN_INTERVAL_S = 10.0  # between two writes of a record, however short the grace period is
MAX_ADDED_S = 60.0  # by one update of a record; two intervals if those are longer
DISPOSABLE_GRACE_S = 120  # if the machine has not announced its shutdown; enough for a reboot
ENDS_SOON_S = 60.0  # this close to its end, a grace period is checked more often


@frozen_dataclass
class Absence:
    """For how long a node had been gone when a server last recorded it."""

    gone_s: Annotated[json_records.Seconds, json_records.Key("for_s")]
    # By that server's clock, in s since 1970.
    recorded_at: Annotated[json_records.Seconds, json_records.Key("at_s")]

    def dump(self) -> str:
        # The time is rounded down: one in the future would look like a clock that was set back.
        return json_records.dump(Absence(round(self.gone_s), int(self.recorded_at)))


def _grace_period_s(spec: NodeSpec, state: MembersState, node: str) -> int | None:
    """Return for how long a node may be gone before it is removed; None if it never is."""
    after_s = spec.reaper.after_s
    if not is_disposable(spec, state, node):
        return after_s
    request = DrainRequest.parse(state.entry(KvKeys(spec.key_prefix).drain_request(node)).value)
    if request is not None and request.reason in (SHUTDOWN, TERMINATION_NOTICE):
        return 0
    return min(DISPOSABLE_GRACE_S, after_s or DISPOSABLE_GRACE_S)


def absent_nodes(spec: NodeSpec, state: MembersState) -> Iterator[tuple[str, Absence | None]]:
    """Yield each node that is gone without having left, with its record if it has a valid one."""
    keys = KvKeys(spec.key_prefix)
    leavers = departures(spec, state)
    left = {leaver.node for leaver in leavers if leaver.has_left}
    for node in node_names(spec, state):
        if state.is_gone(node) and node not in left:
            yield node, json_records.parse(Absence, state.entry(keys.absence(node)).value)


def overdue_nodes(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield the nodes that have been gone for the whole grace period.

    If the provider is queried as well (`reaper.evidence`), a node is yielded only once an interval:
    that program is slow, and may object for days.
    """
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if absence is None or grace_s is None:
            continue
        is_over = _gone_for_s(state, absence, grace_s) >= grace_s
        is_check_due = spec.reaper.evidence is None or _is_write_due(state, absence, grace_s)
        if is_over and is_check_due:
            yield node


def is_removal_near(spec: NodeSpec, state: MembersState) -> bool:
    """Whether the grace period of any node ends within ENDS_SOON_S."""
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if absence is None or grace_s is None:
            continue
        left_s = grace_s - _gone_for_s(state, absence, grace_s)
        if 0 < left_s <= ENDS_SOON_S:
            return True
    # A node without a grace period is removed as soon as the Swarm notices that it is gone.
    without_grace = [
        node for node in node_names(spec, state) if _grace_period_s(spec, state, node) == 0
    ]
    return any(node not in state.alive and not state.is_gone(node) for node in without_grace)


def update_absence_records(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Yield the changes that bring the absence records in Consul up to date."""
    keys = KvKeys(spec.key_prefix)
    for node in node_names(spec, state):
        key = keys.absence(node)
        if key in state.entries and not state.is_gone(node):
            yield DeleteKeys((key,), f"{node} is back")
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if grace_s is None:
            continue
        if absence is None:
            yield _write_absence(keys, state, node, 0, f"{node} is gone")
            continue
        if _is_being_removed(state, node):
            continue
        if _is_write_due(state, absence, grace_s):
            gone_s = _gone_for_s(state, absence, grace_s)
            reason = _describe_absence(spec, state, node, gone_s)
            yield _write_absence(keys, state, node, gone_s, reason)


def _is_being_removed(state: MembersState, node: str) -> bool:
    """Whether the step `members` removes the node now: it is overdue, and nothing prevents it."""
    objection = state.provider_objections.get(node)  # None: not overdue, so nobody has asked
    return objection == "" and not removal_obstacle(state, node)


def _describe_absence(spec: NodeSpec, state: MembersState, node: str, gone_s: float) -> str:
    """Say for how long a node has been gone, or why the provider objects to removing it."""
    objection = state.provider_objections.get(node)
    if not objection:
        return f"{node} has been gone for {format_duration(gone_s)}"
    reason = f"{node} is gone, and {spec.reaper.evidence} does not confirm it: "
    return reason + objection[:100]


def _write_absence(
    keys: KvKeys, state: MembersState, node: str, gone_s: float, reason: str
) -> Change:
    key = keys.absence(node)
    seen_index = state.entry(key).index
    absence = Absence(gone_s, recorded_at=state.now)
    return UpdateRecord(key, absence.dump(), seen_index, reason)


def summaries(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield a message for `status` about each node that is gone."""
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_period_s(spec, state, node)
        if grace_s is None or absence is None:
            yield f"{node} is gone, and stays a member: reaper.after is never"
            continue
        gone_s = _gone_for_s(state, absence, grace_s)
        summary = (
            f"{node} has been gone for {format_duration(gone_s)} of {format_duration(grace_s)}"
        )
        if gone_s >= grace_s:
            obstacle = removal_obstacle(state, node)
            if not obstacle:
                obstacle = f"waiting for {spec.reaper.evidence} to confirm it"
            summary += f": {obstacle}"
        yield summary


def _write_interval_s(grace_s: int) -> float:
    """Return the time between two writes of an absence record."""
    return max(grace_s / WRITES_PER_GRACE_PERIOD, MIN_INTERVAL_S)


def _gone_for_s(state: MembersState, absence: Absence, grace_s: int) -> float:
    """Return for how long a node has been gone by now."""
    since_recorded_s = max(state.now - absence.recorded_at, 0.0)
    max_added_s = max(2 * _write_interval_s(grace_s), MAX_ADDED_S)
    added_s = min(since_recorded_s, max_added_s)
    return absence.gone_s + added_s


def _is_write_due(state: MembersState, absence: Absence, grace_s: int) -> bool:
    """Whether an interval has passed since the last write, or the clock has been set back."""
    since_recorded_s = state.now - absence.recorded_at
    return since_recorded_s < 0 or since_recorded_s >= _write_interval_s(grace_s)

"""For how long nodes have been gone, and which of them have been gone for long enough to remove.

The acting server notes each absence in Consul's KV (`gone/NODE`), so that another server can go on
counting. It adds up what it has observed: each look adds the time since the last one, up to a
limit. So a clock that is hours off, or agents that were paused for days, bring no node much nearer
to the end of its grace period (`reaper.after` in the spec).

A node that left on purpose is not absent: see `Departure` in members_state.py.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass

from nodeagent.converge.changes import Change
from nodeagent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.machine import json_text
from nodeagent.machine.durations import span
from nodeagent.machine.model import Entry
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records.drain_records import NOTICE, SHUTDOWN, Request
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm.members_state import (
    MembersState,
    departures,
    is_disposable,
    node_names,
    why_needed,
)

NOTES_PER_GRACE_PERIOD = 100
SHORTEST_INTERVAL_S = 10.0  # between two notes, however short the grace period is
MAX_ADDED_S = 60.0  # by one look; two intervals where those are longer
DISPOSABLE_S = 120  # the grace period of a disposable machine that has said nothing: a reboot fits
SOON_S = 60.0  # so short before its end, a grace period is looked at more often


@dataclass(frozen=True)
class Absence:
    """For how long a node had been gone at a server's last look."""

    gone_s: float
    noted_s: float  # the time of that look by the server's clock, in s since 1970

    @classmethod
    def parse(cls, note: Entry) -> Absence | None:
        """Return None when nothing is noted yet, or when the note cannot be read."""
        try:
            data = json_text.parse(note.value)
            gone_s = json_text.time_of(data["for_s"])
            noted_s = json_text.time_of(data["at_s"])
        except (ValueError, TypeError, KeyError):
            return None
        return cls(gone_s, noted_s)

    def dump(self) -> str:
        # The time is rounded down: one in the future would look like a clock that was set back.
        fields = {
            "for_s": round(self.gone_s),
            "at_s": int(self.noted_s),
        }
        return json.dumps(fields)


def _grace_s(spec: NodeSpec, state: MembersState, node: str) -> int | None:
    """Return for how long a node may be gone; None for ever."""
    after_s = spec.reaper.after_s
    if not is_disposable(spec, state, node):
        return after_s
    request = Request.parse(state.entry(Keys(spec.key_prefix).drain(node)).value)
    if request is not None and request.why in (SHUTDOWN, NOTICE):
        return 0
    return min(DISPOSABLE_S, after_s or DISPOSABLE_S)


def absent_nodes(spec: NodeSpec, state: MembersState) -> Iterator[tuple[str, Absence | None]]:
    """Yield each node that is gone without having left, and what is noted of its absence."""
    keys = Keys(spec.key_prefix)
    leavers = departures(spec, state)
    left = {leaver.node for leaver in leavers if leaver.has_left}
    for node in node_names(spec, state):
        if state.is_gone(node) and node not in left:
            note = state.entry(keys.gone(node))
            yield node, Absence.parse(note)


def overdue_nodes(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield the nodes that have been gone for the whole grace period.

    Where the provider is asked as well (`reaper.evidence`), they are due once an interval: its
    program takes its time, and may say no for days.
    """
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_s(spec, state, node)
        if absence is None or grace_s is None:
            continue
        is_over = _gone_s(state, absence, grace_s) >= grace_s
        is_asked_now = spec.reaper.evidence is None or _is_to_be_noted(state, absence, grace_s)
        if is_over and is_asked_now:
            yield node


def ends_soon(spec: NodeSpec, state: MembersState) -> bool:
    """Whether a grace period ends within SOON_S."""
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_s(spec, state, node)
        if absence is None or grace_s is None:
            continue
        left_s = grace_s - _gone_s(state, absence, grace_s)
        if 0 < left_s <= SOON_S:
            return True
    # One that has none is as good as gone, though the Swarm takes a while to miss it.
    going = [node for node in node_names(spec, state) if _grace_s(spec, state, node) == 0]
    return any(node not in state.alive and not state.is_gone(node) for node in going)


def notes(spec: NodeSpec, state: MembersState) -> Iterator[Change]:
    """Yield what brings the notes in Consul up to date."""
    keys = Keys(spec.key_prefix)
    for node in node_names(spec, state):
        key = keys.gone(node)
        if key in state.entries and not state.is_gone(node):
            yield DeleteKeys((key,), f"{node} is back")
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_s(spec, state, node)
        if grace_s is None:
            continue
        if absence is None:
            yield _note(keys, state, node, 0, f"{node} is gone")
            continue
        if _is_being_removed(state, node):
            continue
        if _is_to_be_noted(state, absence, grace_s):
            gone_s = _gone_s(state, absence, grace_s)
            reason = _describe(spec, state, node, gone_s)
            yield _note(keys, state, node, gone_s, reason)


def _is_being_removed(state: MembersState, node: str) -> bool:
    """Whether the step `members` removes it now: it is due, and nothing speaks against that."""
    objection = state.evidence.get(node)  # None: it is not due, so the provider was not asked
    return objection == "" and not why_needed(state, node)


def _describe(spec: NodeSpec, state: MembersState, node: str, gone_s: float) -> str:
    """Say for how long a node has been gone, or why the provider objects to removing it."""
    objection = state.evidence.get(node)
    if not objection:
        return f"{node} has been gone for {span(gone_s)}"
    reason = f"{node} is gone, and {spec.reaper.evidence} does not confirm it: "
    return reason + objection[:100]


def _note(keys: Keys, state: MembersState, node: str, gone_s: float, reason: str) -> Change:
    key = keys.gone(node)
    seen_index = state.entry(key).index
    absence = Absence(gone_s, noted_s=state.now)
    return UpdateRecord(key, absence.dump(), seen_index, reason)


def summaries(spec: NodeSpec, state: MembersState) -> Iterator[str]:
    """Yield a sentence for `status` about each node that is gone."""
    for node, absence in absent_nodes(spec, state):
        grace_s = _grace_s(spec, state, node)
        if grace_s is None or absence is None:
            yield f"{node} is gone, and stays a member: reaper.after is never"
            continue
        gone_s = _gone_s(state, absence, grace_s)
        summary = f"{node} has been gone for {span(gone_s)} of {span(grace_s)}"
        if gone_s >= grace_s:
            obstacle = why_needed(state, node)
            if not obstacle:
                obstacle = f"waiting for {spec.reaper.evidence} to confirm it"
            summary += f": {obstacle}"
        yield summary


def _interval_s(grace_s: int) -> float:
    """How often an absence is noted."""
    return max(grace_s / NOTES_PER_GRACE_PERIOD, SHORTEST_INTERVAL_S)


def _gone_s(state: MembersState, absence: Absence, grace_s: int) -> float:
    """For how long a node has been gone by now."""
    since_noted_s = max(state.now - absence.noted_s, 0.0)
    most_added_s = max(2 * _interval_s(grace_s), MAX_ADDED_S)
    added_s = min(since_noted_s, most_added_s)
    return absence.gone_s + added_s


def _is_to_be_noted(state: MembersState, absence: Absence, grace_s: int) -> bool:
    """Whether an interval has passed since the last note, or the clock has been set back."""
    since_noted_s = state.now - absence.noted_s
    return since_noted_s < 0 or since_noted_s >= _interval_s(grace_s)

"""Records how the time of each boot was spent, until the node first became ready.

The loop calls `Timeline` when a round begins, for each result of a step, and when the round ends.
From that it derives the phases of each step: what it changed, waited for or failed at, and for how
long. The command `timeline` reads two copies: the last boots in a local file, and a summary of the
last boot in Consul, where the servers can read the summary of every node.

The timeline is only informational. No decision depends on it, and the node continues if it cannot
be written. Other nodes' summaries are untrusted input, which `parse` validates.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from nodeagent.agent.converge.cycle import Cycle, StepResult
from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Files, Host

SCHEMA_VERSION = 1
MAX_BOOTS = 5
MAX_PHASES = 25  # of a step; the last one then stands for all that follow
SHORT_CHANGE_S = 0.1  # a change that took less is counted as part of the next one
MAX_MESSAGE_LENGTH = 160  # longer messages are truncated
MIN_PHASE_SHARE = 0.01  # of a boot's time; shorter phases are left out of the summary in Consul


@frozen_dataclass
class Phase:
    """A period in which a step had one state and message. Times are in s since the boot began."""

    state: str  # of a StepResult; done: there was nothing to do
    message: Annotated[str, json_records.Key("sentence")]
    began_s: json_records.Seconds
    ended_s: json_records.Seconds | None = (
        None  # None: it had not ended when the timeline was written
    )


@dataclass
class Boot:
    """One boot of one node, until the node was ready for the first time.

    docs/timeline.schema.json describes the JSON. Times whose names end in `_s` are in s since the
    boot began, so setting the clock does not affect them.
    """

    node: str
    boot_id: str
    began: (
        json_records.Seconds
    )  # in s since 1970, by the clock as it was when the timeline was written
    agent_s: json_records.Seconds  # when nodeagent first ran
    last_s: json_records.Seconds  # when the timeline was written
    ready_s: json_records.Seconds | None = None
    steps: dict[str, list[Phase]] = field(default_factory=dict)

    @property
    def summary(self) -> Boot:
        """The same boot with only its long phases, which is small enough for Consul."""
        steps = {}
        for name, phases in self.steps.items():
            long_phases = list(filter(self._is_long, phases))
            if long_phases:
                steps[name] = long_phases
        return replace(self, steps=steps)

    def _is_long(self, phase: Phase) -> bool:
        ended_s = phase.ended_s or self.last_s
        return ended_s - phase.began_s >= MIN_PHASE_SHARE * self.last_s


@frozen_dataclass
class _StoredTimeline:
    """The parts of the result of `as_json` that are read back."""

    boots: list[Boot]


def as_json(boots: Iterable[Boot]) -> dict[str, Any]:
    return {
        "schema_version": SCHEMA_VERSION,
        "boots": [json_records.to_json(boot) for boot in boots],
    }


def parse(text: str | None) -> list[Boot]:
    """Read the JSON of `as_json`; return no boots at all if anything in it is invalid."""
    stored = json_records.parse(_StoredTimeline, text)
    return [_sanitise_boot(boot) for boot in stored.boots] if stored else []


def _sanitise_boot(boot: Boot) -> Boot:
    """Return a boot whose texts are short and have no control characters."""
    steps = {}
    for name, phases in boot.steps.items():
        steps[_sanitise(name)] = [
            replace(phase, state=_sanitise(phase.state), message=_sanitise(phase.message))
            for phase in phases
        ]
    return replace(boot, node=_sanitise(boot.node), boot_id=_sanitise(boot.boot_id), steps=steps)


def _sanitise(text: str) -> str:
    return one_line(text)[:MAX_MESSAGE_LENGTH]


def read(files: Files) -> list[Boot]:
    """Return this node's last boots, the oldest first."""
    return parse(files.read(paths.TIMELINE))


class Timeline:
    """Records what the loop does until this node is ready, and nothing after that.

    Call `begin_round`, then `record_step` for each result of a step, and then `end_round`.
    """

    def __init__(self, host: Host, key: str) -> None:
        """Continue this boot's timeline if an earlier agent began it; `key` is Consul's."""
        self._host = host
        self._key = key
        self._last_event_s = self._uptime_s()
        self._written_message = ""  # the node's message when the timeline was last written
        self._is_published = False  # whether Consul has the summary

        boot_id = ""
        known_boots: list[Boot] = []
        with contextlib.suppress(HostError):
            boot_id = (host.files.read(paths.BOOT_ID) or "").strip()
            known_boots = read(host.files)
        earlier_boots = [boot for boot in known_boots if boot.boot_id != boot_id]
        begun_boots = [boot for boot in known_boots if boot.boot_id == boot_id]
        self._earlier_boots = earlier_boots[1 - MAX_BOOTS :]
        self._boot = begun_boots[-1] if begun_boots else self._new_boot(boot_id)

    def _uptime_s(self) -> float:
        return round(self._host.clock.uptime(), 3)

    def _new_boot(self, boot_id: str) -> Boot:
        return Boot(
            node=self._host.network.hostname(),
            boot_id=boot_id,
            began=self._host.clock.now() - self._last_event_s,
            agent_s=self._last_event_s,
            last_s=self._last_event_s,
        )

    def begin_round(self) -> None:
        """Start timing a round. The time since the last one is not charged to any step."""
        self._last_event_s = self._uptime_s()

    def record_step(self, result: StepResult) -> None:
        """Record a step's result, and charge the time since the last event to that step."""
        if self._boot.ready_s is not None:
            return
        previous_event_s = self._last_event_s
        now_s = self._uptime_s()
        self._last_event_s = now_s

        message = result.message[:MAX_MESSAGE_LENGTH]
        phases = self._boot.steps.setdefault(result.name, [])
        open_phase = _open_phase(phases)
        if open_phase is not None:
            if open_phase.state == result.state and open_phase.message == message:
                return
            phases[-1] = replace(open_phase, ended_s=now_s)
        if result.state == "held" or (result.state == "done" and phases):
            return  # the end of its last phase records that

        is_next_change = result.state == "changing" and _is_short_change(open_phase, now_s)
        if is_next_change or len(phases) >= MAX_PHASES:
            began_s = phases.pop().began_s
        elif open_phase is not None:
            began_s = now_s
        else:
            began_s = previous_event_s
        ended_s = now_s if result.state == "done" else None
        phases.append(Phase(result.state, message, began_s, ended_s))

    def end_round(self, cycle: Cycle) -> None:
        """Write the file if the node's message changed, and publish to Consul once it is ready."""
        if self._boot.ready_s is None:
            self._record_cycle(cycle)
            if cycle.message != self._written_message and not _may_lack_state_disk(cycle):
                self._written_message = cycle.message
                self._write(is_ready=cycle.is_ready)
        if cycle.is_ready and not self._is_published:
            self._publish()

    def _record_cycle(self, cycle: Cycle) -> None:
        """Record the cycle's results, and end the phases of the steps that it does not have.

        `spec` and `lock` are such steps: they exist only while there is a problem with them.
        """
        for result in cycle.results:
            self.record_step(result)
        present_steps = {result.name for result in cycle.results}
        for name in self._boot.steps.keys() - present_steps:
            self.record_step(StepResult(name, "held", ""))

    def _write(self, *, is_ready: bool) -> None:
        boot = self._boot
        boot.last_s = self._last_event_s
        boot.ready_s = self._last_event_s if is_ready else None
        began = self._host.clock.now() - self._last_event_s
        boot.began = round(began, 3)
        boots = [*self._earlier_boots, boot]
        text = json.dumps(as_json(boots))
        with contextlib.suppress(HostError):  # the node goes on without it
            self._host.files.write(paths.TIMELINE, text, 0o644)

    def _publish(self) -> None:
        summary = as_json([self._boot.summary])
        text = json.dumps(summary, separators=(",", ":"))
        write = Op("set", self._key, text)
        with contextlib.suppress(HostError):  # it is retried after the next round
            self._is_published = self._host.consul.transact(write)


def _may_lack_state_disk(cycle: Cycle) -> bool:
    """Whether the disk for the timeline's file may not be mounted: `identity` checks that."""
    states = {result.name: result.state for result in cycle.results}
    return states.get("identity", "done") != "done"


def _open_phase(phases: list[Phase]) -> Phase | None:
    """Return the last phase, if the step is still in it."""
    if phases and phases[-1].ended_s is None:
        return phases[-1]
    return None


def _is_short_change(phase: Phase | None, ended_s: float) -> bool:
    if phase is None or phase.state != "changing":
        return False
    return ended_s - phase.began_s < SHORT_CHANGE_S

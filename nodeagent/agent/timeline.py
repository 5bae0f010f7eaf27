"""Where the time of each boot went, until the node was ready for the first time.

The loop tells `Timeline` when a round begins, what becomes of each step, and when the round is
over. From that it keeps the phases of each step: what it changed, waited for or failed at, and for
how long. Two copies are written, for the verb `timeline`: the last boots to a file here, and a
summary of the last one to Consul, where the servers can read that of every node.

All of it is for people. Nothing reads it to decide, and when it cannot be written the node goes on.
Other nodes' summaries are text from elsewhere: `parse` believes nothing in them.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from nodeagent import paths
from nodeagent.converge.cycle import Cycle, StepResult
from nodeagent.errors import HostError
from nodeagent.machine import json_text, records
from nodeagent.machine.json_text import time_of
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Files, Host
from nodeagent.machine.terminal_text import one_line

SCHEMA_VERSION = 1
KEPT_BOOTS = 5
MAX_PHASES = 25  # of a step; the last one then takes the place of all that follow
SHORT_CHANGE_S = 0.1  # a change that took less is counted as part of the next one
SENTENCE_LENGTH = 160  # characters that are kept of a sentence
LONG_SHARE = 0.01  # of a boot's time; the cluster is not told of phases that took less


@dataclass(frozen=True)
class Phase:
    """What a step was at; times are in s since the boot began."""

    state: str  # of a StepResult; done: there was nothing to do
    message: Annotated[str, records.Key("sentence")]
    began_s: float
    ended_s: float | None = None  # None: it was still so when the timeline was written


@dataclass
class Boot:
    """One boot of one node, until that was ready for the first time.

    docs/timeline.schema.json describes the same as JSON. Times that end in `_s` are in s since the
    boot began, which no change of the clock can spoil.
    """

    node: str
    boot_id: str
    began: float  # in s since 1970, by the clock as it was when the timeline was written
    agent_s: float  # when nodeagent first ran
    last_s: float  # when the timeline was written
    ready_s: float | None = None
    steps: dict[str, list[Phase]] = field(default_factory=dict)

    @property
    def summary(self) -> Boot:
        """The same boot with its long phases alone: small enough for Consul."""
        steps = {}
        for name, phases in self.steps.items():
            long_phases = list(filter(self._is_long, phases))
            if long_phases:
                steps[name] = long_phases
        return replace(self, steps=steps)

    def _is_long(self, phase: Phase) -> bool:
        ended_s = phase.ended_s or self.last_s
        return ended_s - phase.began_s >= LONG_SHARE * self.last_s


def as_json(boots: Iterable[Boot]) -> dict[str, Any]:
    return {
        "schema_version": SCHEMA_VERSION,
        "boots": [records.to_json(boot) for boot in boots],
    }


def parse(text: str | None) -> list[Boot]:
    """Read what `as_json` made; return nothing if anything in it is not as it should be."""
    try:
        data = json_text.parse(text or "")
        return [_boot(boot) for boot in data["boots"]]
    except (ValueError, TypeError, KeyError, AttributeError):
        return []


def _boot(data: dict[str, Any]) -> Boot:
    steps = {}
    for name, phases in data["steps"].items():
        steps[_plain(name)] = [_phase(phase) for phase in phases]
    return Boot(
        node=_plain(data["node"]),
        boot_id=_plain(data["boot_id"]),
        began=time_of(data["began"]),
        agent_s=time_of(data["agent_s"]),
        last_s=time_of(data["last_s"]),
        ready_s=_time_or_none(data["ready_s"]),
        steps=steps,
    )


def _phase(data: dict[str, Any]) -> Phase:
    return Phase(
        state=_plain(data["state"]),
        message=_plain(data["sentence"]),
        began_s=time_of(data["began_s"]),
        ended_s=_time_or_none(data["ended_s"]),
    )


def _plain(text: str) -> str:
    return one_line(text)[:SENTENCE_LENGTH]


def _time_or_none(value: Any) -> float | None:
    if value is None:
        return None
    return time_of(value)


def read(files: Files) -> list[Boot]:
    """Return this node's last boots, the last one last."""
    return parse(files.read(paths.TIMELINE))


class Timeline:
    """Takes note of what the loop does until this node is ready; from then on it does nothing.

    Call `begin` when a round begins, `note` for each news of a step, and `settle` when the round is
    over.
    """

    def __init__(self, host: Host, key: str) -> None:
        """Go on with this boot's timeline if an earlier agent has begun it; `key` is Consul's."""
        self._host = host
        self._key = key
        self._noted_s = self._uptime_s()  # when the last news came
        self._written_sentence = ""  # the node's, when the timeline was last written
        self._is_published = False  # whether Consul has the summary

        boot_id = ""
        known_boots: list[Boot] = []
        with contextlib.suppress(HostError):
            boot_id = (host.files.read(paths.BOOT_ID) or "").strip()
            known_boots = read(host.files)
        earlier_boots = [boot for boot in known_boots if boot.boot_id != boot_id]
        begun_boots = [boot for boot in known_boots if boot.boot_id == boot_id]
        self._earlier_boots = earlier_boots[1 - KEPT_BOOTS :]
        self._boot = begun_boots[-1] if begun_boots else self._new_boot(boot_id)

    def _uptime_s(self) -> float:
        return round(self._host.clock.uptime(), 3)

    def _new_boot(self, boot_id: str) -> Boot:
        return Boot(
            node=self._host.network.hostname(),
            boot_id=boot_id,
            began=self._host.clock.now() - self._noted_s,
            agent_s=self._noted_s,
            last_s=self._noted_s,
        )

    def begin(self) -> None:
        """A round begins: the time since the last one was no step's."""
        self._noted_s = self._uptime_s()

    def note(self, result: StepResult) -> None:
        """Take note of how a step stands now; the time since the last news was spent on it."""
        if self._boot.ready_s is not None:
            return
        last_news_s = self._noted_s
        now_s = self._uptime_s()
        self._noted_s = now_s

        sentence = result.message[:SENTENCE_LENGTH]
        phases = self._boot.steps.setdefault(result.name, [])
        open_phase = _open_phase(phases)
        if open_phase is not None:
            if open_phase.state == result.state and open_phase.message == sentence:
                return
            phases[-1] = replace(open_phase, ended_s=now_s)
        if result.state == "held" or (result.state == "done" and phases):
            return  # the end of its last phase says so

        is_next_change = result.state == "changing" and _is_short_change(open_phase, now_s)
        if is_next_change or len(phases) >= MAX_PHASES:
            began_s = phases.pop().began_s
        elif open_phase is not None:
            began_s = now_s
        else:
            began_s = last_news_s
        ended_s = now_s if result.state == "done" else None
        phases.append(Phase(result.state, sentence, began_s, ended_s))

    def settle(self, cycle: Cycle) -> None:
        """A round is over: write down what is news, and tell the cluster once the node is ready."""
        if self._boot.ready_s is None:
            self._note_cycle(cycle)
            if cycle.message != self._written_sentence and not _is_state_away(cycle):
                self._written_sentence = cycle.message
                self._write(is_ready=cycle.is_ready)
        if cycle.is_ready and not self._is_published:
            self._publish()

    def _note_cycle(self, cycle: Cycle) -> None:
        """End the phases of steps that this cycle does not have.

        `spec` and `lock` are such: they are there only as long as there is trouble with them.
        """
        for result in cycle.results:
            self.note(result)
        present_steps = {result.name for result in cycle.results}
        for name in self._boot.steps.keys() - present_steps:
            self.note(StepResult(name, "held", ""))

    def _write(self, *, is_ready: bool) -> None:
        boot = self._boot
        boot.last_s = self._noted_s
        boot.ready_s = self._noted_s if is_ready else None
        began = self._host.clock.now() - self._noted_s
        boot.began = round(began, 3)
        boots = [*self._earlier_boots, boot]
        text = json.dumps(as_json(boots))
        with contextlib.suppress(HostError):  # the node goes on without it
            self._host.files.write(paths.TIMELINE, text, 0o644)

    def _publish(self) -> None:
        summary = as_json([self._boot.summary])
        text = json.dumps(summary, separators=(",", ":"))
        write = Op("set", self._key, text)
        with contextlib.suppress(HostError):  # it is tried again after the next round
            self._is_published = self._host.consul.transact(write)


def _is_state_away(cycle: Cycle) -> bool:
    """Whether the disk may be away that the timeline belongs on: the step `identity` finds out."""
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

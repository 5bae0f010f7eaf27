"""Facts, checks, findings and the verdict: the words in which `diagnose` thinks.

judge.py makes a verdict of them. Nothing here knows where facts come from.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, Literal, TypeVar, overload

from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.machine.model import JsonObject

Severity = Literal["fail", "warn", "info"]
Confidence = Literal["proved", "likely", "possible"]
Risk = Literal["safe", "restarts", "stops", "loses-data"]
Status = Literal[
    "ok",  # no finding
    "info",  # info, warn, fail: the severity of the finding
    "warn",
    "fail",
    "unknown",  # a fact that the check needs could not be read
    "skipped",  # a check that it requires has failed
    "explained",  # the finding follows from another one
    "converging",  # the node is still coming up, and the check settles by itself
    "muted",  # the node's spec does not want to hear of it
    "crash",  # the check raised an exception: a bug
]
Outcome = Literal["ok", "converging", "warn", "fail", "incomplete"]

SCHEMA_VERSION = 1  # of facts and of the verdict as JSON (docs/diagnose.schema.json)
# The order of blame: what stands further left breaks what stands further right.
LAYERS = ("run", "host", "cloud-init", "unit", "consul", "engine", "swarm", "agent", "use")

# What commands do to what runs, the worst first. `stops` is for what somebody else may need.
RISKS: tuple[tuple[Risk, re.Pattern[str]], ...] = (
    (
        "stops",
        re.compile(r"systemctl stop (?!docker|nodeagent)|\bkill \d| -I .*DROP$|swarm leave"),
    ),
    (
        "restarts",
        re.compile(
            r"\b(restart|reboot)\b|systemctl stop|nodeagent apply|apt-get install|dpkg --co"
            r"|service update --force"
        ),
    ),
)

Patterns = tuple[str, ...]  # each an id of a check, a layer, or a pattern of ids: `consul.*`


class NotKnownError(Exception):
    """A source of facts could not be read, so what needs it cannot be judged."""

    def __init__(self, source: str, reason: str) -> None:
        super().__init__(f"{source}: {reason}")


Value = TypeVar("Value")


@dataclass(frozen=True)
class Fact(Generic[Value]):
    """The name of a source, with the type of what it says: plain JSON, so mostly a TypedDict."""

    name: str


class Facts(Mapping[str, Any]):
    """What was read of a machine, as plain JSON values by their source, or by its name.

    To ask for a source that could not be read raises NotKnownError, with the reason: a check that
    does not catch it is `unknown`, not wrong.
    """

    def __init__(self, sources: JsonObject, unknown: Mapping[str, str]) -> None:
        """`unknown` has the sources that could not be read, each with the reason."""
        self.sources = dict(sources)
        self.unknown = dict(unknown)

    @overload
    def __getitem__(self, source: Fact[Value]) -> Value: ...

    @overload
    def __getitem__(self, source: str) -> Any: ...

    def __getitem__(self, source: Fact[Any] | str) -> Any:
        name = source if isinstance(source, str) else source.name
        if name in self.sources:
            return self.sources[name]
        reason = self.unknown.get(name, "was not looked at")
        raise NotKnownError(name, reason)

    def __iter__(self) -> Any:
        return iter(self.sources)

    def __len__(self) -> int:
        return len(self.sources)

    def get(self, name: str, default: Any = None) -> Any:
        """Return what a source says, or `default` if it is not known."""
        return self.sources.get(name, default)

    def known(self, source: Fact[Value]) -> Value | None:
        """Return what a source says, for those who can do without; None if it is not known."""
        return self.sources.get(source.name)

    def maybe(self, name: str) -> JsonObject:
        """Return what a source says, for those who can do without; {} if it is not known."""
        value: JsonObject = self.sources.get(name) or {}
        return value

    def is_active(self, unit: str) -> bool:
        """Whether a unit is known to run."""
        return bool(self.maybe("units").get(unit, {}).get("ActiveState") == "active")

    @overload
    def newer(self, source: Fact[Value], default: Value) -> Value: ...

    @overload
    def newer(self, source: str, default: Any) -> Any: ...

    def newer(self, source: Fact[Any] | str, default: Any) -> Any:
        """Return what a source says, or `default` in facts of a release that did not have it.

        Raises NotKnownError if it could not be read.
        """
        name = source if isinstance(source, str) else source.name
        if name in self.sources or name in self.unknown:
            return self[name]
        return default

    def dump(self) -> JsonObject:
        """Return all of it as one JSON object, which `load` takes back."""
        return {
            "schema_version": SCHEMA_VERSION,
            "sources": dict(sorted(self.sources.items())),
            "unknown": dict(sorted(self.unknown.items())),
        }

    @classmethod
    def load(cls, data: Any) -> Facts:
        """Read what `dump` made. Raises ValueError, with a sentence, for anything else."""
        if not isinstance(data, dict) or data.get("schema_version") != SCHEMA_VERSION:
            raise ValueError(f"not facts of schema_version {SCHEMA_VERSION}")
        sources = data.get("sources")
        unknown = data.get("unknown")
        if not isinstance(sources, dict) or not isinstance(unknown, dict):
            raise ValueError("it has no objects `sources` and `unknown`")
        reasons = {}
        for name, reason in unknown.items():
            reasons[str(name)] = str(reason)
        return cls(sources, reasons)


@dataclass(frozen=True, kw_only=True)
class Finding:
    """One thing that is not as it should be, and what to do about it."""

    cause: str  # one sentence without a full stop, at most 100 characters or so
    code: ReasonCode = ""  # of the step's plan, where a step has caused it
    evidence: tuple[str, ...] = ()  # where it shows: file or command, and the value
    fix: tuple[str, ...] = ()  # commands, to be copied; none that loses data (see advice.py)
    severity: Severity = "fail"
    confidence: Confidence = "proved"  # in the cause
    explains: Patterns = ()  # checks whose findings follow from it
    may_pass: bool = False  # within seconds, by itself: until then it is nobody's fault
    lasts: bool = False  # it does not settle by itself, also on a node that is coming up
    marks: str = ""  # more words by which a change is known to concern it: see explain.py
    layer: str = ""  # one of LAYERS, where the fault is in another one than its check

    @property
    def risk(self) -> Risk:
        """What the commands do to what runs, by the worst of them."""
        for risk, pattern in RISKS:
            if any(pattern.search(command) for command in self.fix):
                return risk
        return "safe"


warning = partial(Finding, severity="warn")
note = partial(Finding, severity="info")


@dataclass(frozen=True)
class Check:
    """An assertion about a node: `judge` yields a finding for each way in which it does not hold.

    It is skipped while a check that it `requires` has failed.
    """

    id: str  # `host.net.route`; its page is docs/diagnose/ID.md
    layer: str  # one of LAYERS
    about: str  # what holds when all is well: one line for --list
    judge: Callable[[Facts], Iterable[Finding]]
    requires: tuple[str, ...] = ()  # ids of checks
    settles: bool = False  # a node that is coming up may fail it, without anything being wrong


settling = partial(Check, settles=True)


@dataclass(frozen=True)
class Result:
    """How one check came out; several findings of one check are several results."""

    check: Check
    status: Status
    finding: Finding | None = None
    reason: str = ""  # why it is unknown, skipped (by which check), explained (by which) or muted

    @property
    def is_wrong(self) -> bool:
        """Whether the check has found a fault that counts."""
        return self.status in ("fail", "warn")

    @property
    def explains(self) -> Patterns:
        """The checks whose findings follow from this one; what does not count explains nothing."""
        if self.finding is None or not self.is_wrong:
            return ()
        return self.finding.explains

    @property
    def is_open(self) -> bool:
        """Whether it stands for itself: not another's consequence, and not muted."""
        return self.status in ("fail", "warn", "crash")


@dataclass(frozen=True)
class Verdict:
    """All results in the order of blame; the first open one is the cause."""

    results: tuple[Result, ...]
    waits_for: str = ""  # what a node that is still coming up waits for

    @property
    def first(self) -> Result | None:
        """The cause: the first failure, else the first crash, else the first warning.

        A warning of one of the agent's steps that stands before the first failure is the cause,
        too: what the step has not done yet is missed further down.
        """
        step_warning = None
        for result in self.results:
            if result.status == "fail":
                return step_warning or result
            is_of_step = result.finding is not None and result.finding.layer != ""
            if result.status == "warn" and is_of_step:
                step_warning = step_warning or result
        for status in ("crash", "warn"):
            for result in self.results:
                if result.status == status:
                    return result
        return None

    @property
    def outcome(self) -> Outcome:
        """The worst of all results, which decides on the exit code."""
        statuses = {result.status for result in self.results}
        if "fail" in statuses or "crash" in statuses:
            return "fail"
        if "converging" in statuses or self.waits_for:
            return "converging"
        if "warn" in statuses:
            return "warn"
        return "incomplete" if "unknown" in statuses else "ok"

    def count(self, *statuses: Status) -> int:
        return sum(result.status in statuses for result in self.results)


def matches(check: Check, name: str) -> bool:
    """Whether `name` means this check: its id, its layer, or a pattern such as `consul.*`."""
    return name == check.layer or fnmatch.fnmatchcase(check.id, name)


def matches_any(check: Check, names: Patterns) -> bool:
    return any(matches(check, name) for name in names)

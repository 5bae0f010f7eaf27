"""The data model of `diagnose`: facts, checks, findings, results and the verdict.

diagnose/judge.py turns facts and checks into a verdict. Nothing here knows where facts come from.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, Literal, TypeVar, cast, overload

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.shared.fixes import Fix, Fixes, Risk, worst_risk
from nodeagent.shared.reason_codes import ReasonCode

Severity = Literal["fail", "warn", "info"]
Confidence = Literal["proved", "likely", "possible"]
Status = Literal[
    "ok",  # no finding
    "info",  # info, warn, fail: the severity of the finding
    "warn",
    "fail",
    "unknown",  # a fact that the check needs could not be read
    "skipped",  # a check that it requires has failed
    "explained",  # the finding follows from another one
    "converging",  # the finding is expected to clear without intervention
    "muted",  # by `diagnose.mute` in the spec
    "crash",  # the check raised an exception: a bug
]
Outcome = Literal["ok", "converging", "warn", "fail", "incomplete"]

SCHEMA_VERSION = 1  # of facts and of the verdict as JSON (docs/diagnose.schema.json)
# The order of cause and effect: a fault in an earlier layer causes faults in later ones.
LAYERS = ("run", "host", "cloud-init", "unit", "consul", "engine", "swarm", "agent", "use")

DATA_CHECK = "swarm.locations"
VANISHED_CHECK = "swarm.vanished"
#: A failure of these comes before all others, because data is lost while it lasts.
LOSS_CHECKS = (VANISHED_CHECK, DATA_CHECK)
#: A server's failure of these comes next: its address has changed, which all other nodes notice.
ADDRESS_CHECKS = ("host.net.address", "swarm.address")

CheckPatterns = tuple[str, ...]  # each is a check's id, a layer, or a glob such as `consul.*`


class NotKnownError(Exception):
    """A source of facts could not be read, so the checks that need it cannot run."""

    def __init__(self, source: str, reason: str) -> None:
        super().__init__(f"{source}: {reason}")


Value = TypeVar("Value")


@frozen_dataclass
class Fact(Generic[Value]):
    """The name of a source, with the type of its value: plain JSON, so mostly a TypedDict."""

    name: str


class Facts(Mapping[str, Any]):
    """The facts collected on a machine, as plain JSON values, indexed by source or by its name.

    Indexing with a source that could not be read raises NotKnownError with the reason. A check that
    does not catch it gets the status `unknown`, and does not fail.
    """

    def __init__(self, sources: JsonObject, unknown: Mapping[str, str]) -> None:
        """`unknown` maps each source that could not be read to the reason."""
        self.sources = dict(sources)
        self.unknown = dict(unknown)
        self.missed: list[str] = []  # the unknown sources for which a caller got a default

    @overload
    def __getitem__(self, source: Fact[Value]) -> Value: ...

    @overload
    def __getitem__(self, source: str) -> Any: ...

    def __getitem__(self, source: Fact[Any] | str) -> Any:
        name = source if isinstance(source, str) else source.name
        if name in self.sources:
            return self.sources[name]
        reason = self.unknown.get(name, "was not collected")
        raise NotKnownError(name, reason)

    def __iter__(self) -> Any:
        return iter(self.sources)

    def __len__(self) -> int:
        return len(self.sources)

    def get(self, name: str, default: Any = None) -> Any:
        """Return a source's value, or `default` if it is not known."""
        if name in self.unknown and name not in self.sources:
            self.missed.append(name)
        return self.sources.get(name, default)

    def known(self, source: Fact[Value]) -> Value | None:
        """Return a source's value, or None if it is not known."""
        return cast("Value | None", self.get(source.name))

    def known_object(self, source: Fact[Value]) -> Value:
        """Return a source's JSON object, or {} if it is not known: read its keys with `get`."""
        return cast("Value", self.get(source.name) or {})

    def is_active(self, unit: str) -> bool:
        """Whether a systemd unit is known to be active."""
        units = self.get("units") or {}
        return bool(units.get(unit, {}).get("ActiveState") == "active")

    def if_collected(self, source: Fact[Value], default: Value) -> Value:
        """Return a source's value, or `default` if the facts are from a release without it.

        Raises NotKnownError if the source could not be read.
        """
        if source.name in self.sources or source.name in self.unknown:
            return self[source]
        return default

    def dump(self) -> JsonObject:
        """Return all facts as one JSON object, which `load` reads."""
        return {
            "schema_version": SCHEMA_VERSION,
            "sources": dict(sorted(self.sources.items())),
            "unknown": dict(sorted(self.unknown.items())),
        }

    @classmethod
    def load(cls, data: Any) -> Facts:
        """Read what `dump` returned. Raises ValueError for anything else."""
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


@frozen_dataclass
class Remedy:
    """What to do about a fault, before it is part of a `Finding`."""

    fix: Fixes = ()  # commands that change something
    notes: tuple[str, ...] = ()  # what the owner has to know or to decide before pasting them
    look: tuple[str | Fix, ...] = ()  # see `Finding.look`


@frozen_dataclass
class FailedRun:
    """When a job has failed that runs only now and then. Its cause lies between the two times."""

    worked_at: float  # in s since 1970; 0 if it has never worked
    failed_at: float
    retry: Fixes = ()  # runs the job again, once the cause is gone


@frozen_dataclass(kw_only=True)
class Finding:
    """One problem that a check has found, and what to do about it.

    Checks create findings with `failure`, `warning` and `note`, or directly if they compute the
    severity.
    """

    cause: str  # one sentence without a full stop, at most 100 characters or so
    code: ReasonCode = ""  # of the step's plan, where a step has caused it; or "not-checked"
    evidence: tuple[str, ...] = ()  # where it shows: file or command, and the value
    fix: Fixes = ()  # commands that change something
    look: tuple[str | Fix, ...] = ()  # commands that only show more; a string is for this node
    service: str = ""  # the Swarm service that it is about, if any
    peer: str = ""  # a service that it cannot reach, or that writes to the same volume
    nodes: tuple[str, ...] = ()  # the nodes that it is about, if not the diagnosed node
    is_elsewhere: bool = False  # the cause cannot be on the diagnosed node
    severity: Severity = "fail"
    confidence: Confidence = "proved"  # in the cause
    explains: CheckPatterns = ()  # checks whose findings follow from it
    is_transient: bool = False  # it often clears within seconds, so it is `converging` at first
    is_persistent: bool = False  # it counts even while the node is coming up
    is_fix_complete: bool = False  # the fix removes the cause, so no change is suspected
    is_public: bool = False  # the cause quotes no error or setting, so other nodes may read it
    keywords: str = ""  # more ports, paths and names to match changes with
    run: FailedRun | None = None  # if the fault was recorded earlier, and is not observed now
    layer: str = ""  # one of LAYERS, if the fault is not in the layer of its check

    @property
    def risk(self) -> Risk:
        """The worst effect that a command of the fix has on programs or data."""
        return worst_risk(self.fix)


failure = partial(Finding, severity="fail")  # something does not work
warning = partial(Finding, severity="warn")  # the node works, but needs attention
note = partial(Finding, severity="info")  # for information only
# The check cannot run on this machine, and would not the next time either. It is always shown.
not_checked = partial(note, code="not-checked")


@frozen_dataclass
class Check:
    """An assertion about a node: `judge` yields a finding for each violation of it.

    It is skipped while a check that it `requires` has failed. It passes only if it yields nothing
    and all the sources that it has asked for could be read. If its subject should exist and was
    not found, it raises NotKnownError, or its source raises HostError.
    """

    id: str  # `host.net.route`; docs/checks.md has its section
    layer: str  # one of LAYERS
    description: str  # what is true of a healthy node: one line for --list
    judge: Callable[[Facts], Iterable[Finding]]
    requires: tuple[str, ...] = ()  # ids of checks
    is_post_startup: bool = False  # its findings are `converging` while the node is coming up


#: A check that a healthy node may fail until it has come up.
post_startup_check = partial(Check, is_post_startup=True)


@frozen_dataclass
class Result:
    """The result of a check. A check with several findings has one result for each."""

    check: Check
    status: Status
    finding: Finding | None = None
    reason: str = ""  # why it is unknown, skipped (by which check), explained (by which) or muted

    @property
    def is_fault(self) -> bool:
        """Whether the status is `fail` or `warn`."""
        return self.status in ("fail", "warn")

    @property
    def explains(self) -> CheckPatterns:
        """The checks whose findings follow from this one. Only a fault explains others."""
        if self.finding is None or not self.is_fault:
            return ()
        return self.finding.explains

    @property
    def is_open(self) -> bool:
        """Whether it is a fault or a crash that is neither explained by another nor muted."""
        return self.status in ("fail", "warn", "crash")


@frozen_dataclass
class Verdict:
    """All results, in the order of LAYERS."""

    results: tuple[Result, ...]
    # The node's start, a change that the agent is making, or the end of a transient fault.
    waits_for: str = ""
    is_coming_up: bool = False  # the node or one of its daemons is known to be starting

    @property
    def root_cause(self) -> Result | None:
        """A loss of data, else the first failure, the first crash, or the first warning.

        A warning from one of the agent's steps takes precedence over a failure in a later layer,
        because that failure follows from what the step has not done yet.
        """
        for result in self.results:
            if result.check.id in LOSS_CHECKS and result.status == "fail":
                return result
        step_warning = None
        for result in self.results:
            if result.status == "fail":
                return step_warning or result
            is_from_step = result.finding is not None and result.finding.layer != ""
            if result.status == "warn" and is_from_step:
                step_warning = step_warning or result
        for status in ("crash", "warn"):
            for result in self.results:
                if result.status == status:
                    return result
        return None

    @property
    def is_waiting(self) -> bool:
        """Whether something is in progress that is expected to finish without intervention."""
        return bool(self.waits_for or self.count("converging"))

    @property
    def outcome(self) -> Outcome:
        """The worst of all results, which determines the exit code.

        `ok` and `converging` give exit code 0, so they require that every check could be run. The
        exception is a node that is starting, whose daemons are not expected to answer yet.
        """
        if self.count("fail", "crash"):
            return "fail"
        is_incomplete = self.count("unknown") > 0
        if self.is_waiting and (self.is_coming_up or not is_incomplete):
            return "converging"
        if self.count("warn"):
            return "warn"
        return "incomplete" if is_incomplete else "ok"

    def count(self, *statuses: Status) -> int:
        return sum(result.status in statuses for result in self.results)


@frozen_dataclass(kw_only=True)
class JsonResult:
    """The keys that an entry of `checks` (docs/diagnose.schema.json) has in every release."""

    id: str
    status: Status
    reason: str
    cause: str
    confidence: str
    evidence: tuple[str, ...]
    fix: tuple[str, ...]


def matches(check: Check, name: str) -> bool:
    """Whether `name` selects this check: its id, its layer, or a pattern such as `consul.*`."""
    return name == check.layer or fnmatch.fnmatchcase(check.id, name)


def matches_any(check: Check, names: CheckPatterns) -> bool:
    return any(matches(check, name) for name in names)


def join_first(items: Sequence[str], limit: int) -> str:
    """Join the first items for a message, and count the rest: `a, b, c and 2 more`."""
    listed = ", ".join(items[:limit])
    return f"{listed} and {len(items) - limit} more" if len(items) > limit else listed

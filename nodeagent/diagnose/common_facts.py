"""Facts that nearly every check needs: the user, the time, units, spec, status and identity."""

from __future__ import annotations

from typing import Any, TypedDict, cast

from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.diagnose.collect import (
    Context,
    FactSource,
    parse_json_object,
    parse_json_or_none,
)
from nodeagent.machine.model import JsonObject
from nodeagent.shared.reason_codes import ReasonCode

RUN = FactSource("run", lambda context: {"is_root": context.probes.is_root()})
HOST_NAME = FactSource("host.name", lambda context: context.probes.hostname())
UNITS = FactSource("units", lambda context: context.units)
MODE = FactSource("mode", lambda context: context.mode)


class SpecFacts(TypedDict, total=False):
    """What checks need of the spec, by its own keys; or only `problem`."""

    problem: str  # why it cannot be used; "" if it can
    is_missing: bool  # the problem is that there is no such file
    cluster: str
    role: str
    servers: int
    join: list[str]
    datacenter: str
    runtime: str  # of Consul
    mode: str  # of the Swarm
    is_secured: bool
    muted: list[str]


class AgentStatus(TypedDict, total=False):
    """What checks read of the agent's last status (agent/status.py)."""

    state: str
    sentence: str
    step: str  # the one that the message is about; "" on a ready node
    code: ReasonCode  # that step's
    paused: str  # since when, by whom and why
    began: float  # in s since 1970, as `updated` is
    updated: float
    ready_s: float | None  # how long it took; None: it has not been ready yet
    steps: dict[str, Any]  # each like a StepFacts of agent/steps_facts.py


class ClockFacts(TypedDict):
    """The machine's times: see Probes.clock."""

    now: float
    up_s: float
    uptime_s: float
    is_synced: bool | None


def _spec_facts(context: Context) -> SpecFacts:
    if not context.exists(paths.SPEC):
        return {"problem": f"{paths.SPEC} is not there", "is_missing": True}
    try:
        spec = context.load_spec()
    except SpecError as error:
        return {"problem": error.message}
    # `provider=…` is for a cloud's API, and has a token of it.
    addresses_to_join = [entry for entry in spec.join if not entry.startswith("provider=")]
    return {
        "problem": "",
        "cluster": spec.cluster,
        "role": spec.role,
        "servers": spec.servers,
        "join": addresses_to_join,
        "datacenter": spec.datacenter,
        "runtime": spec.consul.runtime,
        "mode": spec.swarm.mode,
        "is_secured": spec.is_secured,
        "muted": list(spec.diagnose.mute),
    }


def read_agent_status(context: Context) -> AgentStatus:
    """Return the agent's last status since boot; {} if it has written none."""
    return cast("AgentStatus", parse_json_object(context.read_text(paths.STATUS)))


def _backup_summary(context: Context) -> str:
    """Return what the agent has last heard of the cluster's backups, for `Summary.parse`."""
    return context.read_text(paths.BACKUP_SUMMARY)


def read_clock(context: Context) -> ClockFacts:
    return cast("ClockFacts", context.probes.clock())


CLOCK = FactSource("clock", read_clock)
SPEC = FactSource("spec", _spec_facts)
STATUS = FactSource("status", read_agent_status)
BACKUPS = FactSource("backups", _backup_summary)


def _identity_record(context: Context) -> JsonObject:
    """Return what this node recorded of the machine that it is on; {} before the first time."""
    text = context.probes.read(str(paths.IDENTITY))
    if not text:
        return {}
    record = parse_json_or_none(text)
    if not isinstance(record, dict):
        raise HostError("read", paths.IDENTITY, "no JSON object")
    return record


IDENTITY = FactSource("identity", _identity_record)


SOURCES = (RUN, HOST_NAME, CLOCK, UNITS, SPEC, MODE, STATUS, BACKUPS, IDENTITY)

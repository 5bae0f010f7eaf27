"""Facts that nearly every check needs: the user, the node's spec, and its start-up progress.

The source `progress` decides whether a node is still coming up. While it is, a check that needs
time to converge is reported as converging, not as failed (diagnose/root_cause.py). If that lasts
too long, a broken node looks healthy; if it ends too early, a node that boots slowly looks broken.
"""

from __future__ import annotations

from typing import Any, TypedDict, cast

from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.diagnose.collect import (
    Context,
    FactSource,
    UnitProperties,
    parse_json_object,
    since_boot_s,
)
from nodeagent.shared.reason_codes import ReasonCode

# Units that a node needs, and that take a while to start.
SLOW_UNITS = (
    paths.ENGINE_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.CONSUL_UNIT,
    paths.AGENT_UNIT,
)
BOOT_GRACE_S = 120.0  # how long a node may take to come up after boot before it is a fault
STUCK_S = 120.0  # how long a step may report the same thing
UNIT_TRANSITION_S = 60.0  # how long a unit may take to start or stop
READY_GRACE_S = 20.0  # once the node is ready: Consul checks its services every 10 s
CLOUD_INIT_GRACE_S = 600.0  # to install what user-data asks for, from slow mirrors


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
    """The part of the agent's last status (agent/reporting/status_file.py) that checks read."""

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


class StartupProgress(TypedDict):
    is_coming_up: bool  # meanwhile, what converges by itself is not a fault
    waits_for: str  # "" for nothing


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


def _agent_status(context: Context) -> AgentStatus:
    """Return the agent's last status since boot; {} if it has written none."""
    return cast("AgentStatus", parse_json_object(context.read_text(paths.STATUS)))


def _backup_summary(context: Context) -> str:
    """Return what the agent has last heard of the cluster's backups, for `Summary.parse`."""
    return context.read_text(paths.BACKUP_SUMMARY)


def _clock_facts(context: Context) -> ClockFacts:
    return cast("ClockFacts", context.probes.clock())


def _startup_progress(context: Context) -> StartupProgress:
    """Return whether the node is coming up, and what it waits for.

    A node can also wait without coming up, if it was ready before and its agent has run for long.
    Then the verdict names what it waits for, but still reports the faults.
    """
    status = _agent_status(context)
    clock = _clock_facts(context)
    is_blocked_or_paused = status.get("state") in ("blocked", "paused")
    if is_blocked_or_paused or context.exists(paths.PAUSED):
        return {"is_coming_up": False, "waits_for": ""}
    try:
        agent = context.unit(paths.AGENT_UNIT)
    except HostError:
        if clock["up_s"] >= BOOT_GRACE_S:
            raise
        if status:  # systemd has started the agent in this boot, so it is only slow to answer
            return _agent_progress(status, clock)
        return {"is_coming_up": True, "waits_for": "systemd, which does not answer yet"}
    changing_unit = _unit_in_transition(context, clock["uptime_s"])
    if changing_unit:
        return {"is_coming_up": True, "waits_for": changing_unit}
    if agent.get("ActiveState") != "active":
        waits_for = _what_starts_agent(context, agent, clock["up_s"])
        return {"is_coming_up": bool(waits_for), "waits_for": waits_for}
    return _agent_progress(status, clock)


def _agent_progress(status: AgentStatus, clock: ClockFacts) -> StartupProgress:
    """Judge an agent that runs, by the status that it wrote last."""
    began_at = float(status.get("began") or 0)
    agent_age_s = clock["now"] - began_at
    updated_at = float(status.get("updated") or 0)
    status_age_s = clock["now"] - updated_at
    ready_s = status.get("ready_s")
    if status.get("state") == "ready":
        is_just_ready = agent_age_s - float(ready_s or 0) < READY_GRACE_S
        return {"is_coming_up": is_just_ready, "waits_for": ""}

    is_young = clock["up_s"] < BOOT_GRACE_S or agent_age_s < BOOT_GRACE_S
    is_fresh = status_age_s < STUCK_S
    if ready_s is None:
        # Its status may keep changing although the node never becomes ready.
        is_fresh = is_fresh and agent_age_s < STUCK_S
    waits_for = ""
    if is_young or is_fresh:
        waits_for = _what_agent_waits_for(status)
    return {"is_coming_up": is_young, "waits_for": waits_for}


def _what_agent_waits_for(status: AgentStatus) -> str:
    """Return what the agent waits for, as text to follow "waits for"."""
    if status.get("state", "starting") == "starting":
        return "the agent's first round"
    name = status.get("step", "")
    step = status.get("steps", {}).get(name, {})
    if step.get("state") == "waiting":
        return f"{step['sentence']} (step {name})"
    return f"the agent, which is {status.get('sentence', '')}"


def _unit_in_transition(context: Context, uptime_s: float) -> str:
    """Return a unit that began to start or stop a moment ago, with its state; "" if there is none.

    A unit that keeps failing and restarting does not count.
    """
    for name in SLOW_UNITS:
        unit = context.unit(name)
        state = unit.get("ActiveState")
        if state not in ("activating", "deactivating", "reloading"):
            continue
        has_failed = unit.get("Result") != "success"
        was_restarted = unit.get("NRestarts") not in ("", "0", None)
        if has_failed or was_restarted:
            continue
        changing_s = uptime_s - since_boot_s(unit, "StateChange")
        if changing_s < UNIT_TRANSITION_S:
            return f"{name}, which is {state}"
    return ""


def _what_starts_agent(context: Context, agent: UnitProperties, up_s: float) -> str:
    """Return what is to start the agent in this boot; "" if it should run already.

    On a new machine that is cloud-init, which installs it first.
    """
    state = agent.get("ActiveState")
    is_due = agent.get("UnitFileState") == "enabled" and state == "inactive"
    was_never_started = agent.get("ExecMainStartTimestampMonotonic") == "0"
    if is_due and was_never_started and up_s < BOOT_GRACE_S:
        return "systemd, which has not started the agent yet"

    if state == "failed" or agent.get("LoadState") == "masked":
        return ""
    if up_s >= CLOUD_INIT_GRACE_S or context.exists(paths.CLOUD_INIT_RESULT):
        return ""
    if context.exists(paths.CLOUD_INIT_ENABLED):
        return "cloud-init, which is at work"
    return ""


RUN = FactSource("run", lambda context: {"is_root": context.probes.is_root()})
HOST_NAME = FactSource("host.name", lambda context: context.probes.hostname())
CLOCK = FactSource("clock", _clock_facts)
UNITS = FactSource("units", lambda context: context.units)
SPEC = FactSource("spec", _spec_facts)
MODE = FactSource("mode", lambda context: context.mode)
STATUS = FactSource("status", _agent_status)
BACKUPS = FactSource("backups", _backup_summary)
PROGRESS = FactSource("progress", _startup_progress)
SOURCES = (RUN, HOST_NAME, CLOCK, UNITS, SPEC, MODE, STATUS, BACKUPS, PROGRESS)

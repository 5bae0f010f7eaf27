"""Facts that nearly every check needs: who asks, what the node is to be, how far it has come.

The source `progress` decides whether a node is still coming up. While it is, a check that `settles`
is reported as converging and not as failed (diagnose/root_cause.py). If it says so for too long, a
broken node looks well; if it stops too early, a node that boots slowly looks broken.
"""

from __future__ import annotations

from typing import Any, TypedDict, cast

from nodeagent import paths
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.diagnose.facts import Context, Properties, Source, as_object, since_boot_s
from nodeagent.errors import HostError, SpecError

# Units that a node needs, and that take a while to start.
SLOW_UNITS = (
    paths.ENGINE_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.CONSUL_UNIT,
    paths.AGENT_UNIT,
)
BOOT_GRACE_S = 120.0  # for as long a node may be on its way after boot without anything to blame
STUCK_S = 120.0  # for as long a step may say the same thing
MOVING_S = 60.0  # for as long a unit may start or end
SETTLING_S = 20.0  # once it is ready: Consul looks at its services every 10 s
CLOUD_INIT_S = 600.0  # to install what user-data asks for, from slow mirrors


class SpecFacts(TypedDict, total=False):
    """What checks need of the spec, by its own keys; or only `problem`."""

    problem: str  # why it cannot be used; "" if it can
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
    """The part of the agent's last status (agent/status.py) that checks read."""

    state: str
    sentence: str
    step: str  # the one that the sentence is about; "" on a ready node
    code: ReasonCode  # that step's
    paused: str  # since when, by whom and why
    began: float  # in s since 1970, as `updated` is
    updated: float
    ready_s: float | None  # how long it took; None: it has not been ready yet
    steps: dict[str, Any]  # each like a StepRow of facts/steps.py


class Clock(TypedDict):
    """The machine's times: see Probes.clock."""

    now: float
    up_s: float
    uptime_s: float


class Progress(TypedDict):
    is_coming_up: bool  # what settles by itself is nobody's fault meanwhile
    waits_for: str  # "" for nothing


def _spec(context: Context) -> SpecFacts:
    if not context.has(paths.SPEC):
        return {"problem": f"{paths.SPEC} is not there"}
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


def _status(context: Context) -> AgentStatus:
    """Return the agent's last status since boot; {} if it has written none."""
    return cast("AgentStatus", as_object(context.text(paths.STATUS)))


def _backups(context: Context) -> str:
    """Return what the agent has last heard of the cluster's backups, for `Summary.parse`."""
    return context.text(paths.BACKUP_SUMMARY)


def _clock(context: Context) -> Clock:
    return cast("Clock", context.probes.clock())


def _progress(context: Context) -> Progress:
    """Return whether the node is coming up, and what it waits for.

    It can also wait without coming up: an agent that has been at it for long, on a node that was
    ready before. Then the verdict names what it waits for, but blames what is wrong.
    """
    status = _status(context)
    clock = _clock(context)
    is_held = status.get("state") in ("blocked", "paused")
    if is_held or context.has(paths.PAUSED):
        return {"is_coming_up": False, "waits_for": ""}
    try:
        agent = context.unit(paths.AGENT_UNIT)
    except HostError:
        if clock["up_s"] >= BOOT_GRACE_S:
            raise
        return {"is_coming_up": True, "waits_for": "systemd, which does not answer yet"}
    moving_unit = _moving_unit(context, clock["uptime_s"])
    if moving_unit:
        return {"is_coming_up": True, "waits_for": moving_unit}
    if agent.get("ActiveState") != "active":
        waits_for = _agent_start(context, agent, clock["up_s"])
        return {"is_coming_up": bool(waits_for), "waits_for": waits_for}
    return _agent_progress(status, clock)


def _agent_progress(status: AgentStatus, clock: Clock) -> Progress:
    """Judge an agent that runs, by the status that it wrote last."""
    began_at = float(status.get("began") or 0)
    agent_age_s = clock["now"] - began_at
    updated_at = float(status.get("updated") or 0)
    status_age_s = clock["now"] - updated_at
    ready_s = status.get("ready_s")
    if status.get("state") == "ready":
        is_settling = agent_age_s - float(ready_s or 0) < SETTLING_S
        return {"is_coming_up": is_settling, "waits_for": ""}

    is_young = clock["up_s"] < BOOT_GRACE_S or agent_age_s < BOOT_GRACE_S
    is_fresh = status_age_s < STUCK_S
    if ready_s is None:
        # What it says may change all the time while it never gets there.
        is_fresh = is_fresh and agent_age_s < STUCK_S
    waits_for = ""
    if is_young or is_fresh:
        waits_for = _awaited(status)
    return {"is_coming_up": is_young, "waits_for": waits_for}


def _awaited(status: AgentStatus) -> str:
    """Return what the agent waits for, to stand behind "waits for"."""
    if status.get("state", "starting") == "starting":
        return "the agent's first round"
    name = status.get("step", "")
    step = status.get("steps", {}).get(name, {})
    if step.get("state") == "waiting":
        return f"{step['sentence']} (step {name})"
    return f"the agent, which is {status.get('sentence', '')}"


def _moving_unit(context: Context, uptime_s: float) -> str:
    """Return a unit that was asked to start or to end a moment ago, and its state; "" for none.

    One that fails and is started again and again is not on its way.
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
        moving_s = uptime_s - since_boot_s(unit, "StateChange")
        if moving_s < MOVING_S:
            return f"{name}, which is {state}"
    return ""


def _agent_start(context: Context, agent: Properties, up_s: float) -> str:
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
    if up_s >= CLOUD_INIT_S or context.has(paths.CLOUD_INIT_RESULT):
        return ""
    if context.has(paths.CLOUD_INIT_ENABLED):
        return "cloud-init, which is at work"
    return ""


RUN = Source("run", lambda context: {"is_root": context.probes.is_root()})
HOST_NAME = Source("host.name", lambda context: context.probes.hostname())
CLOCK = Source("clock", _clock)
UNITS = Source("units", lambda context: context.units)
SPEC = Source("spec", _spec)
MODE = Source("mode", lambda context: context.mode)
STATUS = Source("status", _status)
BACKUPS = Source("backups", _backups)
PROGRESS = Source("progress", _progress)
SOURCES = (RUN, HOST_NAME, CLOCK, UNITS, SPEC, MODE, STATUS, BACKUPS, PROGRESS)

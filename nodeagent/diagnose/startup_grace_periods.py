"""Decides whether a node is still coming up, and for how long it may.

While it is, a check that needs time to converge is reported as converging, not as failed
(run_checks_and_find_cause.py). If that lasts too long, a broken node looks healthy; if it ends too
early, a node that boots slowly looks broken.
"""

from __future__ import annotations

from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource, UnitProperties, since_boot_s
from nodeagent.diagnose.common_facts import AgentStatus, ClockFacts, read_agent_status, read_clock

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
AWAITED_PACKAGES = "apt to install this machine's packages"


class StartupProgress(TypedDict, total=False):
    is_coming_up: bool  # meanwhile, what converges by itself is not a fault
    waits_for: str  # "" for nothing
    is_installing: bool  # apt has yet to install the Engine and other packages of a first boot


def _startup_progress(context: Context) -> StartupProgress:
    """Return whether the node is coming up, and what it waits for.

    A node can also wait without coming up, if it was ready before and its agent has run for long.
    Then the verdict names what it waits for, but still reports the faults.
    """
    status = read_agent_status(context)
    clock = read_clock(context)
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
    if agent.get("ActiveState") == "active" and context.exists(paths.PACKAGES_PENDING):
        # The agent waits for as long as apt runs or waits for its lock, and blocks if it fails.
        return {"is_coming_up": True, "waits_for": AWAITED_PACKAGES, "is_installing": True}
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


PROGRESS = FactSource("progress", _startup_progress)

"""Checks that the agent holds its lock, signals its watchdog, and runs the installed program."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.agent.files_and_permissions import AGENT
from nodeagent.diagnose.collect import since_boot_s
from nodeagent.diagnose.common_facts import CLOCK, STATUS, UNITS
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning

INSTALL_RESTART_S = 60.0  # `install` restarts the agent within this time
MAX_WATCHDOG_SILENCE_S = 90.0  # WatchdogSec= is 60, and killing the agent takes a while


def _agent_unit(facts: Facts) -> dict[str, str]:
    """Return the systemd properties of the agent's unit."""
    return facts[UNITS].get(paths.AGENT_UNIT, {})


def is_agent_active(facts: Facts) -> bool:
    return _agent_unit(facts).get("ActiveState") == "active"


def _check_lock(facts: Facts) -> Iterator[Finding]:
    """Find another process that has the agent's lock while the agent waits for it.

    Commands such as `nodeagent apply` take the lock for a round, so that alone is no fault.
    """
    holder = facts[AGENT]["lock_holder"]
    agent_pid = int(_agent_unit(facts).get("MainPID") or 0)
    is_waiting = facts[STATUS].get("code") == "locked-by-other-process"
    if is_waiting and holder and holder["pid"] != agent_pid:
        command = shorten(holder["command"], 60)
        yield failure(
            cause=f"process {holder['pid']} holds the agent's lock: {command}",
            evidence=(f"/proc/locks: {paths.LOCK}",),
            look=(f"ps -o user,lstart,stat,tty,args -p {int(holder['pid'])}",),
            explains=("ag.status",),
        )


def _check_watchdog(facts: Facts) -> Iterator[Finding]:
    """Find an agent that hangs, and that systemd has not killed.

    The agent pings systemd's watchdog regularly, and the unit's WatchdogSec= has systemd kill it
    when it stops. Here neither has happened.
    """
    last_ping_s = since_boot_s(_agent_unit(facts), "Watchdog")
    silent_s = facts[CLOCK]["uptime_s"] - last_ping_s
    if is_agent_active(facts) and last_ping_s and silent_s > MAX_WATCHDOG_SILENCE_S:
        yield failure(
            cause=f"the agent hangs: no watchdog signal for {silent_s:.0f} s",
            evidence=(f"systemctl show {paths.AGENT_UNIT}: WatchdogTimestampMonotonic",),
            fix=("systemctl restart nodeagent",),
            explains=("ag.status", "ag.silent"),
        )


def _check_version(facts: Facts) -> Iterator[Finding]:
    """Find an agent whose process is older than the installed program.

    `install` writes the program only if it differs, and then restarts the agent. So a program that
    is much newer than the process has not been started.
    """
    clock = facts[CLOCK]
    booted_at = clock["now"] - clock["uptime_s"]
    began_at = booted_at + since_boot_s(_agent_unit(facts), "ExecMainStart")
    installed_at = facts[AGENT]["installed"]
    is_install_over = clock["now"] - installed_at > INSTALL_RESTART_S
    if is_agent_active(facts) and installed_at > began_at + INSTALL_RESTART_S and is_install_over:
        age_s = installed_at - began_at
        yield warning(
            cause="the agent runs an older program than the one that is installed",
            evidence=(f"{paths.LAUNCHER}: written {age_s:.0f} s after the agent began",),
            fix=("systemctl restart nodeagent",),
            confidence="likely",
        )


CHECKS = (
    Check("ag.lock", "agent", "no other process holds the agent's lock", _check_lock),
    Check("ag.watchdog", "agent", "the agent signals its watchdog", _check_watchdog),
    Check("ag.version", "agent", "the agent runs the program that is installed", _check_version),
)

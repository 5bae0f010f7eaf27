"""Finds out whether one systemd unit is down, hangs or keeps restarting, and why.

`unit_failure` asks: is it installed, is it active, does its process do anything? Of a unit that is
down, systemd's reason comes first (dependencies.py, failed_start.py), and then its program's
(daemon_exit_log_patterns.py). The properties of all units are the source UNITS in common_facts.py.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.converge.units import unmask_command
from nodeagent.core import error_texts, paths
from nodeagent.diagnose import daemon_exit_log_patterns
from nodeagent.diagnose.collect import since_boot_s
from nodeagent.diagnose.common_facts import CLOCK, UNITS
from nodeagent.diagnose.engine.find_data_root import DATA_ROOT
from nodeagent.diagnose.startup_grace_periods import PROGRESS
from nodeagent.diagnose.units.dependencies import find_unit, start_reason, waiting_reason
from nodeagent.diagnose.units.details_facts import RECENT_CHANGE_S
from nodeagent.diagnose.units.failed_start import (
    control_settings,
    has_hit_start_limit,
    last_run,
    program_lines,
)
from nodeagent.diagnose.units.journal_and_process_facts import PROCESS_STATES
from nodeagent.diagnose.units.unit_file_settings import (
    Unit,
    as_evidence,
    describe,
    in_force,
    is_owners,
)
from nodeagent.shared.findings import Facts, Finding, failure

MAX_LENGTH_WITH_PATHS = 160  # of a cause; a longer one names files without UNIT_DIRECTORY
MAX_RESTARTS = 3
# After so many restarts a unit is not coming up. At boot, Consul is restarted every second until
# the agent has written its configuration.
PERSISTENT_RESTARTS = 20
SHORT_RUN_S = 5.0  # a program that cannot start exits within this time
UNIT_DIRECTORY = re.compile(r"/(etc|run|lib|usr/lib)/systemd/system/")
LIVE_STATES = ("active", "reloading", "activating", "deactivating")  # values of ActiveState
# Values of the property Result: $SERVICE_RESULT in systemd.exec(5). For any other one the exit
# status is reported.
RESULT_DESCRIPTIONS = {
    "oom-kill": "was killed because the machine ran out of memory",
    "watchdog": "hung, and was killed by its watchdog",
    "timeout": "did not start in time",
    "signal": "was killed by a signal",
    "core-dump": "crashed and dumped core",
    "resources": "could not be started: systemd ran out of a resource",
    "start-limit-hit": "was started too often in a row; systemd gave up",
}


def check_unit(facts: Facts, unit: str, name: str, explains: tuple[str, ...]) -> Iterator[Finding]:
    """Check one unit that has to run; `name` is what findings call its program."""
    finding = _unit_failure(facts, unit, name)
    if finding is not None:
        yield replace(finding, explains=explains)


def _unit_failure(facts: Facts, unit: str, name: str) -> Finding | None:
    """Return the failure of a unit that does not do its work; None if it does."""
    properties = facts[UNITS].get(unit, {})
    load = properties.get("LoadState", "")
    active = properties.get("ActiveState", "")
    result = properties.get("Result", "")
    state = f"systemctl show {unit}: {load}, {active}, result {result}"
    if not properties or load == "not-found":
        is_due = facts.known_object(PROGRESS).get("is_installing", False)
        return failure(
            cause=f"{unit} is not installed", evidence=(state,), is_persistent=not is_due
        )
    if load == "masked":
        return failure(
            cause=f"{unit} is masked: it cannot start",
            evidence=(state,),
            fix=(
                unmask_command(unit, properties.get("UnitFileState", "")),
                f"systemctl start {unit}",
            ),
            is_persistent=True,
        )
    details = find_unit(facts, unit)
    if load != "loaded":
        reason = start_reason(facts, details) or Finding(cause=f"its unit is wrong ({load})")
        verb = "would not start again" if active == "active" else "does not start"
        return replace(_reason_finding(details, f"{name} {verb}", reason), is_persistent=True)
    # systemd calls a unit `activating`, too, while it waits to start a failed one again.
    is_retried = active == "activating" and result not in ("", "success")
    if active in LIVE_STATES and not is_retried:
        return _running_unit_failure(facts, details, name)
    if properties.get("Job") and not is_retried:
        return _pending_start_finding(facts, details, name)
    return _exited_unit_finding(facts, details, name)


def restart_count(unit: Unit) -> int:
    return int(unit.get("NRestarts") or 0)


def _seconds_since(facts: Facts, unit: Unit, event: str) -> float:
    return facts[CLOCK]["uptime_s"] - since_boot_s(unit.properties, event)


def _start_again_command(unit: Unit) -> str:
    return f"systemctl reset-failed {unit.name}; systemctl start {unit.name}"


def state_evidence(unit: Unit) -> str:
    state = f"{unit.get('LoadState')}, {unit.get('ActiveState')}, result {unit.get('Result')}"
    if restart_count(unit):
        state += f", {restart_count(unit)} restarts"
    if has_hit_start_limit(unit):
        state += "; it has hit its start limit, so systemd has given up"
    return f"systemctl show {unit.name}: {state}"


def _reason_finding(unit: Unit, subject: str, reason: Finding) -> Finding:
    """Return the failure for a reason that systemd has. `subject` is how its cause begins."""
    may_succeed_yet = (
        unit.get("ActiveState") == "activating" and restart_count(unit) <= MAX_RESTARTS
    )
    cause = f"{subject}: {reason.cause}"
    evidence = (*reason.evidence, state_evidence(unit))
    if len(cause) > MAX_LENGTH_WITH_PATHS:
        cause = UNIT_DIRECTORY.sub("", cause)  # the evidence has the whole paths
    return replace(
        reason,
        cause=cause,
        evidence=evidence,
        fix=() if reason.is_persistent else (*reason.fix, _start_again_command(unit)),
        is_fix_complete=bool(reason.fix) and not reason.is_persistent,
        is_persistent=reason.is_persistent and not may_succeed_yet,
    )


def _pending_start_finding(facts: Facts, unit: Unit, name: str) -> Finding:
    """Return the failure for a unit that is down while systemd has a job to start it.

    That happens briefly in every restart. If it persists, the job is waiting for those of other
    units.
    """
    is_recent = _seconds_since(facts, unit, "StateChange") < RECENT_CHANGE_S
    reason = waiting_reason(facts, unit)
    if reason:
        finding = _reason_finding(unit, f"{name} does not start", reason)
        return replace(finding, fix=(), is_transient=is_recent)
    evidence = (f"systemctl list-jobs: {unit.name}",)
    if is_recent:
        cause = f"{name} is stopped, and systemd is about to start it"
        return failure(cause=cause, evidence=evidence, is_transient=True)
    return failure(
        cause=f"{name} is stopped, and systemd waits for another unit before it starts it",
        evidence=evidence,
        look=("systemctl list-jobs --after",),
    )


def _running_unit_failure(facts: Facts, unit: Unit, name: str) -> Finding | None:
    """Return the failure of a running unit that is stopped, frozen, stuck or crashing, or None."""
    if facts[PROCESS_STATES].get(unit.name) == "T":
        pid = facts[UNITS][unit.name]["MainPID"]
        return failure(
            cause=f"{name} is stopped by a signal: it exists but does nothing",
            evidence=(f"{unit.name}: /proc/{pid}/stat: state T",),
            fix=(f"kill -CONT {int(pid)}",),
            is_persistent=True,
        )
    if unit.get("FreezerState") in ("frozen", "freezing"):
        return failure(
            cause=f"{unit.name} is frozen: it exists but does nothing",
            fix=(f"systemctl thaw {unit.name}",),
            is_persistent=True,
        )
    is_starting = unit.get("ActiveState") == "activating"
    running = control_settings(unit, "running") if is_starting else []
    if running and _seconds_since(facts, unit, "StateChange") > RECENT_CHANGE_S:
        reason = Finding(
            cause=f"it waits for {describe(running[0])} to end",
            evidence=(as_evidence(running[0]),),
            look=(f"systemctl status {unit.name}",),
            is_persistent=True,
        )
        return _reason_finding(unit, f"{name} does not start", reason)
    # systemd keeps the count of restarts while a unit is healthy again.
    restarts = restart_count(unit)
    run_s = 0.0
    if unit.get("ActiveState") == "active":
        run_s = _seconds_since(facts, unit, "ExecMainStart")
    is_loop = restarts > MAX_RESTARTS and run_s < RECENT_CHANGE_S
    if not is_loop and not (is_starting and restarts):
        return None
    finding = failure(
        cause=f"{name} keeps exiting: {restarts} restarts since boot",
        evidence=(f"systemctl show {unit.name}: NRestarts",),
        look=(f"journalctl -b -n 50 -u {unit.name}",),
    )
    if run_s < SHORT_RUN_S:
        output = program_lines(unit.name, last_run(unit))[-3:]
        finding = replace(finding, evidence=(*finding.evidence, *output))
        finding = _systemd_finding(facts, unit, name) or _log_finding(facts, unit, name) or finding
        finding = _persistent_if_endless(finding, unit)
    return replace(finding, is_transient=not is_loop)  # this start may be the one that succeeds


def _persistent_if_endless(finding: Finding, unit: Unit) -> Finding:
    is_endless = restart_count(unit) >= PERSISTENT_RESTARTS
    return replace(finding, is_persistent=finding.is_persistent or is_endless)


def _systemd_finding(facts: Facts, unit: Unit, name: str) -> Finding | None:
    """Return the failure that systemd or the unit's files explain; None if they do not."""
    reason = start_reason(facts, unit)
    return _reason_finding(unit, f"{name} does not start", reason) if reason else None


def _log_finding(facts: Facts, unit: Unit, name: str) -> Finding | None:
    """Return the failure that a known message of the unit's program shows, or None."""
    cause, line = daemon_exit_log_patterns.find_cause(unit.name, last_run(unit))
    if not cause:
        return None
    engine_root = facts.known_object(DATA_ROOT).get("path", "/var/lib/docker")
    remedy = daemon_exit_log_patterns.remedy_commands(line, engine_root, facts[CLOCK]["now"])
    return failure(
        cause=f"{name} does not run: {cause}",
        evidence=(line, *owners_command(unit), state_evidence(unit)),
        fix=(*remedy, _start_again_command(unit)),
        look=("df -h",) if re.search(error_texts.NO_SPACE, line, re.IGNORECASE) else (),
    )


def owners_command(unit: Unit) -> list[str]:
    """Return as evidence the ExecStart= with which the owner has replaced the original one."""
    return [as_evidence(each) for each in in_force(unit.settings, "ExecStart") if is_owners(each)]


def _exited_unit_finding(facts: Facts, unit: Unit, name: str) -> Finding:
    """Return the failure for a unit that is down: systemd's reason, or else its program's."""
    finding = _systemd_finding(facts, unit, name)
    if finding is None and _was_stopped(unit):
        return _stopped_finding(unit, name)  # the errors in its log did not end it
    finding = finding or _log_finding(facts, unit, name) or _result_finding(unit, name)
    return _persistent_if_endless(finding, unit)


def _stopped_finding(unit: Unit, name: str) -> Finding:
    cause = f"{name} is stopped, and nothing starts it"
    command = "start"
    if unit.name == paths.ENGINE_UNIT and unit.get("UnitFileState") == "disabled":
        cause += f": {unit.name} is not enabled, so it stays down after a boot too"
        command = "enable --now"
    return failure(
        cause=cause, evidence=(state_evidence(unit),), fix=(f"systemctl {command} {unit.name}",)
    )


def _result_finding(unit: Unit, name: str) -> Finding:
    """Return the failure that says how a unit has ended, with its program's last line."""
    result = unit.get("Result")
    ending = RESULT_DESCRIPTIONS.get(result, f"exited with status {unit.get('ExecMainStatus')}")
    output = program_lines(unit.name, last_run(unit))
    if output and result == "exit-code":
        ending += f": {output[-1]}"
    return failure(
        cause=f"{name} {ending}".rstrip(" ."),
        evidence=(state_evidence(unit), *owners_command(unit), *output[-3:]),
        fix=(_start_again_command(unit),),
        look=(f"journalctl -b -n 50 -u {unit.name}",),
        # These two say why it ended, the others only how.
        confidence="proved" if result in ("oom-kill", "watchdog") else "possible",
    )


def _was_stopped(unit: Unit) -> bool:
    """Whether somebody has stopped a unit. Consul then exits with 1, and leaves its unit `failed`.

    If Consul exits by itself, systemd restarts it, so its unit is `activating`.
    """
    if unit.name == paths.CONSUL_UNIT and unit.get("ActiveState") == "failed":
        return not has_hit_start_limit(unit)
    return unit.get("Result") in ("", "success")

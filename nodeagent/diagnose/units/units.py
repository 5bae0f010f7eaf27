"""Checks that each systemd unit that a node needs runs, and that systemd has read their files.

A check names in `explains` the checks that fail because its unit is down. Checks of the unit's own
configuration must not be among them, because they find the cause.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.converge.units import unmask_command
from nodeagent.core import paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import CLOCK, MODE, SPEC, STATUS, UNITS, since_boot_s
from nodeagent.diagnose.consul.facts import CONSUL_FILES, exit_reason
from nodeagent.diagnose.engine.daemon import PING, socket_is_directory_finding
from nodeagent.diagnose.engine.data_root import DATA_ROOT
from nodeagent.diagnose.judge import PROGRESS
from nodeagent.diagnose.steps import AGENT, is_step_pending, layers_to_repair, wake_agent_command
from nodeagent.diagnose.units.facts import PROCESS_STATES, RECENT_CHANGE_S
from nodeagent.diagnose.units.failed_start import (
    MAX_RESTARTS,
    InspectedUnit,
    as_evidence,
    control_settings,
    describe,
    exit_reason_of,
    find_unit,
    has_hit_start_limit,
    is_failing,
    last_run,
    program_lines,
    start_reason,
    waiting_reason,
)
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import Fix, Fixes, restarts, safe

# The checks that fail when the Engine does not run: not eng.cfg.*, which is about daemon.json.
BROKEN_WITHOUT_ENGINE_UNIT = ("eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")
BROKEN_WITHOUT_CONSUL_UNIT = ("consul.*", "swarm.*", "host.dns", "ag.status")


def _check_consul(facts: Facts) -> Iterator[Finding]:
    """Check Consul's unit, unless Consul runs as a container, as it does with a classic Swarm.

    If Consul starts and then exits on its own, the checks `consul.*` know more, and report it.
    """
    if facts[SPEC].get("runtime") == "container":
        return
    unit = find_unit(facts, paths.CONSUL_UNIT)
    state = unit.get("ActiveState")
    reason = start_reason(facts, unit) if state != "active" else None
    is_in_command = bool(control_settings(unit, "running"))
    has_exited = state == "active" and _restart_count(unit) > 0 and bool(exit_reason(facts))
    if has_exited or (state == "activating" and reason is None and not is_in_command):
        yield from _check_consul_restarts(facts, unit)
        return
    if _lacks_own_file(unit, reason):
        if not facts[CONSUL_FILES]["config"]["problem"]:  # else consul.config names that
            yield failure(
                cause="Consul's program is not there",
                evidence=(str(paths.CONSUL_BINARY),),
                fix=(wake_agent_command(facts),),
                explains=BROKEN_WITHOUT_CONSUL_UNIT,
            )
        return
    yield from _check_unit(facts, paths.CONSUL_UNIT, "Consul", BROKEN_WITHOUT_CONSUL_UNIT)


def _lacks_own_file(unit: InspectedUnit, reason: Finding | None) -> bool:
    """Whether Consul's unit is skipped because its binary or its configuration file is missing."""
    if unit.get("ConditionResult") != "no" or unit.get("LoadState") != "loaded" or unit.get("Job"):
        return False
    own_files = (str(paths.CONSUL_BINARY), str(paths.CONSUL_CONFIG))
    if unit.unmet:
        return any(condition.endswith(own_files) for condition in unit.unmet)
    return reason is None or not (reason.is_persistent or reason.fix)


def _check_consul_restarts(facts: Facts, unit: InspectedUnit) -> Iterator[Finding]:
    """Find a Consul that keeps exiting while the findings about it count as `converging`."""
    is_coming_up = facts.known_object(PROGRESS).get("is_coming_up")
    is_excused = is_coming_up or "consul" in layers_to_repair(facts)
    if not is_excused or _restart_count(unit) < PERSISTENT_RESTARTS:
        return
    reason = exit_reason_of(unit)
    words = exit_reason(facts) or reason.cause
    yield replace(
        reason,
        cause=f"Consul has exited {_restart_count(unit)} times in a row: {words}",
        explains=BROKEN_WITHOUT_CONSUL_UNIT,
        is_persistent=True,
    )


def _check_system_engine(facts: Facts) -> Iterator[Finding]:
    """Check the System Engine if it runs Consul. Without a spec, that is not known."""
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        name = "the System Engine, in which Consul runs,"
        yield from _check_unit(facts, paths.SYSTEM_ENGINE_UNIT, name, BROKEN_WITHOUT_CONSUL_UNIT)


def _check_docker(facts: Facts) -> Iterator[Finding]:
    """Check the user's own Engine, which is the member of the Swarm."""
    unit = paths.ENGINE_UNIT
    is_directory = facts.known_object(PING).get("state") == "directory"
    if is_directory and not facts.is_active(unit):
        yield replace(
            socket_is_directory_finding(facts),
            explains=BROKEN_WITHOUT_ENGINE_UNIT,
            is_persistent=True,
        )
        return
    yield from _check_unit(facts, unit, "the Docker Engine", BROKEN_WITHOUT_ENGINE_UNIT)


def _check_containerd(facts: Facts) -> Iterator[Finding]:
    """Check containerd's unit if the Engine uses it. Otherwise the Engine starts its own."""
    engine = facts[UNITS].get(paths.ENGINE_UNIT, {})
    command = engine.get("ExecStart", "")
    if "containerd.sock" in command:
        explains = ("unit.systemengine", "unit.docker", *BROKEN_WITHOUT_ENGINE_UNIT, "consul.*")
        yield from _check_unit(facts, paths.CONTAINERD_UNIT, "containerd", explains)


def _check_agent(facts: Facts) -> Iterator[Finding]:
    """Check that the agent runs now, will run after a boot, and will drain the node at shutdown."""
    unit = paths.AGENT_UNIT
    yield from _check_unit(facts, unit, "the agent", ("ag.*",))
    properties = facts[UNITS].get(unit, {})
    is_loaded = properties.get("LoadState") == "loaded"
    if is_loaded and properties.get("UnitFileState") == "disabled":
        yield warning(
            cause="the agent is not enabled: nothing starts it at the next boot",
            evidence=(f"systemctl is-enabled {unit}: disabled",),
            fix=(safe(shell_command("systemctl", "enable", unit)),),
        )
    shutdown_drain_state = facts[UNITS].get(paths.SHUTDOWN_DRAIN_UNIT, {}).get("ActiveState")
    has_finished_round = (facts.known(STATUS) or {}).get("state") in ("ready", "paused")
    is_due = facts.is_active(unit) and has_finished_round and facts.known(MODE) == "native"
    if is_due and shutdown_drain_state in ("inactive", "failed"):
        yield warning(
            cause=f"{paths.SHUTDOWN_DRAIN_UNIT} is not active: "
            "a shutdown would move no tasks first",
            fix=(restarts(shell_command("systemctl", "restart", unit)),),
            look=(f"journalctl -b -u {paths.SHUTDOWN_DRAIN_UNIT}",),
        )


def _check_network_units(facts: Facts) -> Iterator[Finding]:
    """Find that the oneshot unit for DNS or for the metadata block has failed or is masked.

    If one is merely inactive, the agent starts it.
    """
    for unit, name, explains in (
        (paths.DNS_UNIT, "the unit for DNS", ("host.dns", "consul.dns", "eng.dns", "ag.status")),
        (paths.METADATA_BLOCK_UNIT, "the unit that blocks the metadata service", ("ag.status",)),
    ):
        properties = facts[UNITS].get(unit, {})
        has_failed = properties.get("ActiveState") == "failed"
        if has_failed or properties.get("LoadState") == "masked":
            yield from _check_unit(facts, unit, name, explains)
    yield from _check_images_socket(facts)


def _check_images_socket(facts: Facts) -> Iterator[Finding]:
    """The agent's unit starts the socket. Only services with the cluster's own images need it."""
    unit = paths.IMAGES_SOCKET_UNIT
    state = facts[UNITS].get(unit, {}).get("ActiveState")
    if state in ("inactive", "failed") and facts.is_active(paths.AGENT_UNIT):
        yield warning(
            cause=f"{unit} is {state}: the Engine cannot pull the images that `deploy` has sent",
            fix=(safe(shell_command("systemctl", "start", unit)),),
            look=(f"journalctl -b -u {unit}", f"ss -lntp 'sport = {port_numbers.FILES_PORT}'"),
        )


def _check_resolved(facts: Facts) -> Iterator[Finding]:
    """Check systemd-resolved, but only if the agent or the machine's owner relies on it."""
    unit = "systemd-resolved.service"
    properties = facts[UNITS].get(unit, {})
    active = properties.get("ActiveState")
    agent = facts.known(AGENT) or {}
    is_enabled = properties.get("UnitFileState") == "enabled"
    if agent.get("uses_resolved") or is_enabled or active in ("active", "failed"):
        explains = ("host.dns", "consul.dns", "eng.dns")
        yield from _check_unit(facts, unit, "systemd-resolved", explains)


def _check_daemon_reload(facts: Facts) -> Iterator[Finding]:
    """Find unit files that systemd has not reloaded. Until it does, a restart uses the old ones."""
    changed = []
    for unit, properties in sorted(facts[UNITS].items()):
        if properties.get("NeedDaemonReload") == "yes":
            changed.append(unit)
    if changed:
        yield warning(
            cause=f"{changed[0]} was changed on disk, and systemd has not read it again",
            evidence=tuple(f"systemctl show {unit}: NeedDaemonReload=yes" for unit in changed),
            fix=(safe("systemctl daemon-reload"),),
        )


# -- Why a unit is down

MAX_LENGTH_WITH_PATHS = 160  # of a cause; a longer one names files without UNIT_DIRECTORY
# After this many restarts a unit is not coming up. At boot, Consul is restarted every second until
# the agent has written its configuration.
PERSISTENT_RESTARTS = 20
SHORT_RUN_S = 5.0  # a program that cannot start exits within this time
UNIT_DIRECTORY = re.compile(r"/(etc|run|lib|usr/lib)/systemd/system/")
LIVE_STATES = ("active", "reloading", "activating", "deactivating")  # values of ActiveState
# The values of the property Result after which a new start is the remedy: $SERVICE_RESULT in
# systemd.exec(5).
KILLED = {
    "oom-kill": "was killed because the machine ran out of memory",
    "watchdog": "hung, and was killed by its watchdog",
    "signal": "was killed by a signal",
    "start-limit-hit": "was started too often in a row; systemd gave up",
}


def _check_unit(facts: Facts, unit: str, name: str, explains: tuple[str, ...]) -> Iterator[Finding]:
    """Check one unit that has to run; `name` is what findings call its program."""
    finding = _unit_failure(facts, unit, name)
    if finding is not None:
        yield replace(finding, explains=explains)


def _unit_failure(facts: Facts, unit: str, name: str) -> Finding | None:
    """Return the failure of a unit that is not working; None if it is.

    It checks in turn that the unit is installed, that it is active, and that its process is not
    stuck. For a unit that is down, systemd's reason (failed_start.py) comes before its program's.
    """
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
                safe(unmask_command(unit, properties.get("UnitFileState", ""))),
                safe(shell_command("systemctl", "start", unit)),
            ),
            is_persistent=True,
        )
    details = find_unit(facts, unit)
    if load != "loaded":
        reason = start_reason(facts, details) or Finding(cause=f"its unit is wrong ({load})")
        outcome = "would not start again" if active == "active" else "does not start"
        return replace(_reason_finding(details, f"{name} {outcome}", reason), is_persistent=True)
    # A failed unit is also `activating` while systemd waits to restart it.
    is_retried = active == "activating" and result not in ("", "success")
    if active in LIVE_STATES and not is_retried:
        return _running_unit_failure(facts, details, name)
    if properties.get("Job") and not is_retried:
        return _pending_start_finding(facts, details, name)
    return _exited_unit_finding(facts, details, name)


def _restart_count(unit: InspectedUnit) -> int:
    return int(unit.get("NRestarts") or 0)


def _seconds_since(facts: Facts, unit: InspectedUnit, event: str) -> float:
    return facts[CLOCK]["uptime_s"] - since_boot_s(unit.properties, event)


def _start_again_command(unit: InspectedUnit) -> Fix:
    steps = (shell_command("systemctl", each, unit.name) for each in ("reset-failed", "start"))
    return safe("; ".join(steps))


def _state_evidence(unit: InspectedUnit) -> str:
    state = f"{unit.get('LoadState')}, {unit.get('ActiveState')}, result {unit.get('Result')}"
    if _restart_count(unit):
        state += f", {_restart_count(unit)} restarts"
    if has_hit_start_limit(unit):
        state += "; it has hit its start limit, so systemd has given up"
    return f"systemctl show {unit.name}: {state}"


def _reason_finding(unit: InspectedUnit, subject: str, reason: Finding) -> Finding:
    """Return the failure for a reason from failed_start.py. `subject` is how its cause begins."""
    may_succeed_yet = (
        unit.get("ActiveState") == "activating" and _restart_count(unit) <= MAX_RESTARTS
    )
    cause = f"{subject}: {reason.cause}"
    if len(cause) > MAX_LENGTH_WITH_PATHS:
        cause = UNIT_DIRECTORY.sub("", cause)  # the evidence has the whole paths
    evidence, fix = reason.evidence, reason.fix
    if fix:
        fix += (_start_again_command(unit),)
    elif unit.get("ActiveState") in ("failed", "inactive") and not unit.get("Job"):
        evidence += (f"once that is corrected: {_start_again_command(unit)}",)
    return replace(
        reason,
        cause=cause,
        evidence=evidence,
        fix=fix,
        is_fix_complete=bool(fix),
        is_persistent=reason.is_persistent and not may_succeed_yet,
    )


def _pending_start_finding(facts: Facts, unit: InspectedUnit, name: str) -> Finding:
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


def _running_unit_failure(facts: Facts, unit: InspectedUnit, name: str) -> Finding | None:
    """Return the failure of a running unit that is stopped, frozen, stuck or crashing, or None."""
    if facts[PROCESS_STATES].get(unit.name) == "T":
        pid = facts[UNITS][unit.name]["MainPID"]
        return failure(
            cause=f"{name} is stopped by a signal: it exists but does nothing",
            evidence=(f"{unit.name}: /proc/{pid}/stat: state T",),
            fix=(safe(shell_command("kill", "-CONT", int(pid))),),
            is_persistent=True,
        )
    if unit.get("FreezerState") in ("frozen", "freezing"):
        return failure(
            cause=f"{unit.name} is frozen: it exists but does nothing",
            fix=(safe(shell_command("systemctl", "thaw", unit.name)),),
            is_persistent=True,
        )
    is_starting = unit.get("ActiveState") == "activating"
    running = control_settings(unit, "running") if is_starting else []
    if running and _seconds_since(facts, unit, "StateChange") > RECENT_CHANGE_S:
        reason = Finding(
            cause=f"it waits for {describe(running[0])} to end",
            evidence=(as_evidence(running[0]),),
            look=(shell_command("systemctl", "status", unit.name),),
            is_persistent=True,
        )
        return _reason_finding(unit, f"{name} does not start", reason)
    # systemd keeps the count of restarts while a unit is healthy again.
    restarts = _restart_count(unit)
    run_s = 0.0
    if unit.get("ActiveState") == "active":
        run_s = _seconds_since(facts, unit, "ExecMainStart")
    is_loop = restarts > MAX_RESTARTS and run_s < RECENT_CHANGE_S
    if not is_loop and not (is_starting and restarts):
        return None
    finding = failure(
        cause=f"{name} keeps exiting: {restarts} restarts since boot",
        evidence=(f"systemctl show {unit.name}: NRestarts",),
        look=(shell_command("journalctl", "-b", "-n", "50", "-u", unit.name),),
    )
    if run_s < SHORT_RUN_S:
        if program_lines(unit.name, last_run(unit)):
            finding = _program_finding(facts, unit, f"{name} keeps exiting")
        finding = _systemd_finding(facts, unit, name) or finding
        finding = _persistent_if_endless(finding, unit)
    return replace(finding, is_transient=not is_loop)  # this start may be the one that succeeds


def _persistent_if_endless(finding: Finding, unit: InspectedUnit) -> Finding:
    is_endless = _restart_count(unit) >= PERSISTENT_RESTARTS
    return replace(finding, is_persistent=finding.is_persistent or is_endless)


def _systemd_finding(facts: Facts, unit: InspectedUnit, name: str) -> Finding | None:
    """Return the failure that systemd or the unit's files explain; None if they do not."""
    reason = start_reason(facts, unit)
    return _reason_finding(unit, f"{name} does not start", reason) if reason else None


def _program_finding(facts: Facts, unit: InspectedUnit, subject: str) -> Finding:
    """Return the failure of a program that has exited on its own, quoting its last line."""
    reason = exit_reason_of(unit)
    engine_root = facts.known_object(DATA_ROOT).get("path", "/var/lib/docker")
    for line in reversed(last_run(unit)):
        if remedy := remedy_commands(line, engine_root, facts[CLOCK]["now"]):
            return _reason_finding(unit, subject, replace(reason, fix=remedy, look=()))
    return _reason_finding(unit, subject, reason)


def _exited_unit_finding(facts: Facts, unit: InspectedUnit, name: str) -> Finding:
    """Return the failure for a unit that is down: systemd's reason, or else its program's."""
    finding = _systemd_finding(facts, unit, name)
    if finding is None and _was_stopped(unit):
        return _stopped_finding(unit, name)  # the errors in its log did not end it
    if finding is None and unit.get("Result") in KILLED:
        finding = failure(
            cause=f"{name} {KILLED[unit.get('Result')]}",
            evidence=(_state_evidence(unit),),
            fix=(_start_again_command(unit),),
            look=(shell_command("journalctl", "-b", "-n", "50", "-u", unit.name),),
        )
    finding = finding or _program_finding(facts, unit, f"{name} does not run")
    if _is_beyond_the_agent(facts, unit):
        return replace(finding, is_persistent=True)
    return _persistent_if_endless(finding, unit)


def _is_beyond_the_agent(facts: Facts, unit: InspectedUnit) -> bool:
    """Whether the Engine or containerd fails, and the agent has no options to roll back."""
    if unit.name == paths.ENGINE_UNIT:
        return is_failing(facts, unit) and not is_step_pending(facts, "engine")
    return unit.name == paths.CONTAINERD_UNIT and is_failing(facts, unit)


def _stopped_finding(unit: InspectedUnit, name: str) -> Finding:
    cause = f"{name} is stopped, and nothing starts it"
    command = "start"
    if unit.name == paths.ENGINE_UNIT and unit.get("UnitFileState") == "disabled":
        cause += f": {unit.name} is not enabled, so it stays down after a boot too"
        command = "enable --now"
    return failure(
        cause=cause,
        evidence=(_state_evidence(unit),),
        fix=(safe(shell_command("systemctl", command, unit.name)),),
    )


def _was_stopped(unit: InspectedUnit) -> bool:
    """Whether somebody has stopped a unit. Consul then exits with 1, and leaves its unit `failed`.

    If Consul exits on its own, systemd restarts it, so its unit is `activating`.
    """
    if unit.name == paths.CONSUL_UNIT and unit.get("ActiveState") == "failed":
        return not has_hit_start_limit(unit)
    return unit.get("Result") in ("", "success")


# -- Fixes for known errors

# Errors of dockerd and containerd, by their log line. `{engine}` is the Engine's data-root.
REMEDIES: tuple[tuple[str, Fix], ...] = (
    (
        r"pid file found, ensure docker is not running or delete ([^\s:\"]+)",
        # dockerd only tests whether a process has that pid, but it may be another program.
        safe("grep -qs dockerd /proc/$(cat {0})/cmdline || rm {0}"),
    ),
    (
        r"tocommit\(\d+\) is out of range",
        safe(
            "mv -nT {engine}/swarm {engine}/swarm.{now}",
            comment="it is behind the other managers; the node joins them again",
        ),
    ),
    # If a container mounts a socket that does not exist, Docker creates a directory at its path.
    (r"listener for main endpoint: is a directory", safe("rmdir /run/containerd/containerd.sock")),
    (r"(/\S+\.sock): is a directory", safe("rmdir {0}")),
)


def remedy_commands(line: str, data_root: str, now: float = 0.0) -> Fixes:
    """Return the commands that remove the cause which a log line shows; () if none are known.

    `now` is a Unix time, which is appended to anything that the commands move away, as in
    `advice.move_away_command`.
    """
    for pattern, fix in REMEDIES:
        match = re.search(pattern, line)
        if match:
            values = {"engine": shell_command(data_root), "now": int(now)}
            groups = [shell_command(group) for group in match.groups()]
            return (replace(fix, command=fix.command.format(*groups, **values)),)
    return ()


CHECKS = (
    post_startup_check("unit.containerd", "unit", "containerd runs", _check_containerd),
    post_startup_check(
        "unit.systemengine", "unit", "the System Engine runs, if it is needed", _check_system_engine
    ),
    post_startup_check(
        "unit.consul", "unit", "Consul's unit runs, where systemd runs Consul", _check_consul
    ),
    post_startup_check(
        "unit.network", "unit", "nodeagent's units for the network have run", _check_network_units
    ),
    post_startup_check("unit.docker", "unit", "the Docker Engine runs", _check_docker),
    post_startup_check(
        "unit.resolved", "unit", "systemd-resolved runs, if it is needed", _check_resolved
    ),
    post_startup_check("unit.agent", "unit", "the agent runs, and will after a boot", _check_agent),
    Check("unit.reload", "unit", "systemd has read the unit files on disk", _check_daemon_reload),
)

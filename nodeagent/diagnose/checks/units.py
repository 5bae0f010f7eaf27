"""Checks that a node's systemd units run, and finds out why if they do not.

All checks but one ask the same about one unit each, in `_unit_failure`: is it installed, is it
active, does its process do anything? The last log lines of a unit that has exited are compared with
known messages (log_patterns.py).

A check names in `explains` the checks that fail because its unit is down. Checks of the unit's own
configuration must not be among them, because they find the cause.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.checks import log_patterns
from nodeagent.diagnose.checks.consul_common import exit_reason
from nodeagent.diagnose.checks.engine_common import socket_is_directory_finding
from nodeagent.diagnose.facts import since_boot_s
from nodeagent.diagnose.facts.common import CLOCK, MODE, SPEC, STATUS, UNITS
from nodeagent.diagnose.facts.consul import CONSUL_FILES
from nodeagent.diagnose.facts.units import AGENT, PROCESS_STATES, UNIT_LOGS
from nodeagent.diagnose.findings import Check, Facts, Finding, failure, post_startup_check, warning
from nodeagent.diagnose.step_findings import MAX_CAUSE_LENGTH, wake_agent_command
from nodeagent.steps.node.ensure_unit_and_image import unmask_command

MAX_RESTARTS = 3
SYSTEMD_EXIT_STATUSES = range(200, 246)  # when it cannot execute a program: systemd.exec(5)
RECENT_CHANGE_S = 60.0  # a unit that has run for longer has stopped failing
LIVE_STATES = ("active", "reloading", "activating", "deactivating")  # values of ActiveState
# The checks that fail when the Engine does not run: not eng.cfg.*, which is about daemon.json.
BROKEN_WITHOUT_ENGINE_UNIT = ("eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")
BROKEN_WITHOUT_CONSUL_UNIT = ("consul.*", "swarm.*", "host.dns", "ag.status")
# Values of the property Result: $SERVICE_RESULT in systemd.exec(5). For any other one the exit
# status is reported.
RESULT_DESCRIPTIONS = {
    "oom-kill": "was killed because the machine ran out of memory",
    "watchdog": "hung, and was killed by its watchdog",
    "timeout": "did not start in time",
    "signal": "was killed by a signal",
    "core-dump": "crashed and dumped core",
    "resources": "could not be started: systemd ran out of a resource",
    "start-limit-hit": "failed too often in a row; systemd gave up",
}


def _check_unit(facts: Facts, unit: str, name: str, explains: tuple[str, ...]) -> Iterator[Finding]:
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
        return failure(cause=f"{unit} is not installed", evidence=(state,), is_persistent=True)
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
    if load != "loaded":
        return failure(
            cause=f"the file of {unit} is wrong ({load})",
            evidence=(f"systemctl status {unit}: {load}",),
            is_persistent=True,
        )
    # systemd calls a unit `activating`, too, while it waits to start a failed one again.
    is_retried = active == "activating" and result not in ("", "success")
    if active in LIVE_STATES and not is_retried:
        return _running_unit_failure(facts, unit, name)
    if properties.get("Job") and not is_retried:
        return _pending_start_finding(facts, unit, name)
    return _exited_unit_finding(facts, unit, name, state)


def _pending_start_finding(facts: Facts, unit: str, name: str) -> Finding:
    """Return the failure for a unit that is down while systemd has a job to start it.

    That happens briefly in every restart. If it persists, the job is waiting for those of other
    units.
    """
    evidence = (f"systemctl list-jobs: {unit}",)
    stopped_s = since_boot_s(facts[UNITS][unit], "StateChange")
    if facts[CLOCK]["uptime_s"] - stopped_s < RECENT_CHANGE_S:
        cause = f"{name} is stopped, and systemd is about to start it"
        return failure(cause=cause, evidence=evidence, is_transient=True)
    return failure(
        cause=f"{name} is stopped, and systemd waits for another unit before it starts it",
        evidence=evidence,
        fix=("systemctl list-jobs",),
    )


def _running_unit_failure(facts: Facts, unit: str, name: str) -> Finding | None:
    """Return the failure of a running unit that is stopped, frozen or crashing; None if healthy."""
    properties = facts[UNITS][unit]
    if facts[PROCESS_STATES].get(unit) == "T":
        pid = properties["MainPID"]
        return failure(
            cause=f"{name} is stopped by a signal: it exists but does nothing",
            evidence=(f"{unit}: /proc/{pid}/stat: state T",),
            fix=(f"kill -CONT {int(pid)}",),
            is_persistent=True,
        )
    if properties.get("FreezerState") in ("frozen", "freezing"):
        return failure(
            cause=f"{unit} is frozen: it exists but does nothing",
            fix=(f"systemctl thaw {unit}",),
            is_persistent=True,
        )
    restarts = int(properties.get("NRestarts") or 0)
    is_starting_again = restarts > 0 and properties["ActiveState"] == "activating"
    is_loop = restarts > MAX_RESTARTS and _has_just_started(facts, properties)
    if not is_loop and not is_starting_again:
        return None
    if log_patterns.find_cause(unit, facts[UNIT_LOGS].get(unit, []))[0]:
        finding = _exited_unit_finding(
            facts, unit, name, f"systemctl show {unit}: {restarts} restarts"
        )
    else:
        finding = failure(
            cause=f"{name} keeps exiting: {restarts} restarts since boot",
            evidence=(f"systemctl show {unit}: NRestarts",),
        )
    return replace(finding, is_transient=not is_loop)  # this start may be the one that succeeds


def _has_just_started(facts: Facts, properties: Mapping[str, str]) -> bool:
    """Whether the unit is starting or has just started, so that its restart count matters.

    systemd keeps the count while a unit is healthy again.
    """
    uptime_s = facts[CLOCK]["uptime_s"]
    started_s = since_boot_s(properties, "ExecMainStart")
    if properties["ActiveState"] != "active":
        return True
    return uptime_s - started_s < RECENT_CHANGE_S


def _exited_unit_finding(facts: Facts, unit: str, name: str, state: str) -> Finding:
    """Return the failure for a unit that has exited: from a known log message, or systemd's result.

    `state` is the line of evidence that shows the unit's state.
    """
    properties = facts[UNITS][unit]
    result = properties.get("Result", "")
    log = facts[UNIT_LOGS].get(unit, [])
    known_cause, line = log_patterns.find_cause(unit, log)
    start_again = f"systemctl reset-failed {unit}; systemctl start {unit}"
    if log_patterns.is_spawn_failure(line):
        return failure(
            cause=f"{name} does not run: {known_cause}",
            evidence=(line, state),
            fix=(f"systemctl cat {unit}", start_again),
        )
    if result in ("", "success") or _was_stopped(unit, properties):
        return failure(  # the errors in its log did not end it
            cause=f"{name} is stopped, and nothing starts it",
            evidence=(state,),
            fix=(f"systemctl start {unit}",),
        )
    if known_cause:
        engine_root = facts.known_object("engine.root").get("path", "/var/lib/docker")
        return failure(
            cause=f"{name} does not run: {known_cause}",
            evidence=(line, state),
            fix=(
                *log_patterns.remedy_commands(line, engine_root, facts[CLOCK]["now"]),
                start_again,
            ),
        )
    status = properties.get("ExecMainStatus", "?")
    ending = RESULT_DESCRIPTIONS.get(result, f"exited with status {status}")
    program_lines = log_patterns.program_lines(unit, log)
    if result == "exit-code" and not _was_executed(properties):
        ending = f"could not be executed: status {status} in systemd.exec(5)"
    elif program_lines and result in ("exit-code", "start-limit-hit"):
        ending += f": {program_lines[-1]}"
    return failure(
        cause=f"{name} {ending}"[:MAX_CAUSE_LENGTH].rstrip(" ."),
        evidence=(state, *program_lines[-3:]),
        fix=(start_again,),
        # These two say why it ended, the others only how.
        confidence="proved" if result in ("oom-kill", "watchdog") else "possible",
    )


def _was_executed(properties: Mapping[str, str]) -> bool:
    """Whether a unit's exit status is its program's own."""
    return int(properties.get("ExecMainStatus") or 0) not in SYSTEMD_EXIT_STATUSES


def _was_stopped(unit: str, properties: Mapping[str, str]) -> bool:
    """Whether somebody has stopped Consul, which then exits with 1 and leaves its unit `failed`.

    If it exits by itself, systemd restarts it, so its unit is `activating`.
    """
    return unit == paths.CONSUL_UNIT and properties.get("ActiveState") == "failed"


def _check_consul(facts: Facts) -> Iterator[Finding]:
    """Check Consul's unit, unless Consul runs as a container, as it does with a classic Swarm.

    If Consul starts and then exits by itself, the checks in consul.py know more, and report it.
    """
    if facts[SPEC].get("runtime") == "container":
        return
    properties = facts[UNITS].get(paths.CONSUL_UNIT, {})
    state = properties.get("ActiveState")
    has_restarted = state == "active" and properties.get("NRestarts", "0") != "0"
    exits_by_itself = state == "activating" and _was_executed(properties)
    if exits_by_itself or (has_restarted and exit_reason(facts)):
        return
    if properties.get("ConditionResult") == "no":  # a file that it needs is missing
        if not facts[CONSUL_FILES]["config"]["problem"]:  # else consul.config names that
            yield failure(
                cause="Consul's program is not there",
                evidence=(str(paths.CONSUL_BINARY),),
                fix=(wake_agent_command(facts),),
                explains=BROKEN_WITHOUT_CONSUL_UNIT,
            )
        return
    yield from _check_unit(facts, paths.CONSUL_UNIT, "Consul", BROKEN_WITHOUT_CONSUL_UNIT)


def _check_system_engine(facts: Facts) -> Iterator[Finding]:
    """Check the System Engine if it runs Consul. Without a spec, that is not known."""
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        name = "the System Engine, in which Consul runs,"
        yield from _check_unit(facts, paths.SYSTEM_ENGINE_UNIT, name, BROKEN_WITHOUT_CONSUL_UNIT)


def _check_docker(facts: Facts) -> Iterator[Finding]:
    """Check the user's own Engine, which is the member of the Swarm.

    It does not start if docker.socket is masked, and logs nothing about that.
    """
    unit = paths.ENGINE_UNIT
    socket_unit = paths.ENGINE_SOCKET_UNIT
    is_socket_masked = facts[UNITS].get(socket_unit, {}).get("LoadState") == "masked"
    is_up = facts.is_active(unit)
    if not is_up and facts.known_object("engine.socket").get("state") == "directory":
        yield replace(
            socket_is_directory_finding(facts),
            explains=BROKEN_WITHOUT_ENGINE_UNIT,
            is_persistent=True,
        )
        return
    if is_up or not is_socket_masked:
        yield from _check_unit(facts, unit, "the Docker Engine", BROKEN_WITHOUT_ENGINE_UNIT)
        return
    for finding in _check_unit(
        facts, socket_unit, "the Engine's socket", BROKEN_WITHOUT_ENGINE_UNIT
    ):
        yield replace(finding, fix=(*finding.fix, f"systemctl start {unit}"))


def _check_containerd(facts: Facts) -> Iterator[Finding]:
    """Check containerd's unit if the Engine uses it. Otherwise the Engine starts its own."""
    engine = facts[UNITS].get(paths.ENGINE_UNIT, {})
    command = engine.get("ExecStart", "")
    if "containerd.sock" in command:
        explains = ("unit.systemengine", "unit.docker", *BROKEN_WITHOUT_ENGINE_UNIT, "consul.*")
        yield from _check_unit(facts, "containerd.service", "containerd", explains)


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
            fix=(f"systemctl enable {unit}",),
        )
    shutdown_drain_state = facts[UNITS].get(paths.SHUTDOWN_DRAIN_UNIT, {}).get("ActiveState")
    has_made_a_round = (facts.known(STATUS) or {}).get("state") in ("ready", "paused")
    is_due = facts.is_active(unit) and has_made_a_round and facts.known(MODE) == "native"
    if is_due and shutdown_drain_state in ("inactive", "failed"):
        yield warning(
            cause=f"{paths.SHUTDOWN_DRAIN_UNIT} is not active: "
            "a shutdown would move no tasks first",
            evidence=(f"journalctl -b -u {paths.SHUTDOWN_DRAIN_UNIT} says why",),
            fix=(f"systemctl restart {unit}",),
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
            fix=("systemctl daemon-reload",),
        )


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

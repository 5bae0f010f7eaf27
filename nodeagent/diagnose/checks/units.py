"""Checks of the services that a node is made of: whether they run, and why not.

All but one ask the same of one unit each, by `_trouble`: is it there, does it run, does its process
do anything. What a unit that ended has said last is compared with known messages (signatures.py).

A check names in `explains` the checks that fail because its unit is down. What is wrong with the
unit's own configuration must not be among them: that is the cause.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from nodeagent import paths
from nodeagent.diagnose.checks import log_patterns
from nodeagent.diagnose.checks.consul_common import reason_of_end
from nodeagent.diagnose.checks.engine_common import directory_for_socket
from nodeagent.diagnose.facts import since_boot_s
from nodeagent.diagnose.facts.consul import CONSUL_FILES
from nodeagent.diagnose.facts.preconditions import CLOCK, MODE, SPEC, STATUS, UNITS
from nodeagent.diagnose.facts.units import AGENT, PROCESS_STATES, UNIT_LOGS
from nodeagent.diagnose.findings import Check, Facts, Finding, settling, warning
from nodeagent.diagnose.step_findings import MAX_CAUSE, wake_agent
from nodeagent.steps.node.service_prerequisites import unmask

MANY_RESTARTS = 3
STATUSES_OF_SYSTEMD = range(200, 246)  # of a program that it could not execute: systemd.exec(5)
RECENT_S = 60.0  # a unit that has run for longer has stopped failing
NOT_ENDED = ("active", "reloading", "activating", "deactivating")  # values of ActiveState
# What an Engine that does not run breaks: all of its checks but eng.cfg.*, on its daemon.json.
ENGINE = ("eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")
CONSUL = ("consul.*", "swarm.*", "host.dns", "ag.status")
# Values of the property Result: $SERVICE_RESULT in systemd.exec(5). For any other one the exit
# status is reported.
RESULTS = {
    "oom-kill": "was killed because the machine ran out of memory",
    "watchdog": "hung, and was killed by its watchdog",
    "timeout": "did not start in time",
    "signal": "was killed by a signal",
    "core-dump": "crashed and dumped core",
    "resources": "could not be started: systemd ran out of a resource",
    "start-limit-hit": "failed too often in a row; systemd gave up",
}


def _unit(facts: Facts, unit: str, name: str, explains: tuple[str, ...]) -> Iterator[Finding]:
    """Check one unit that has to run; `name` is what findings call its program."""
    trouble = _trouble(facts, unit, name)
    if trouble is not None:
        yield replace(trouble, explains=explains)


def _trouble(facts: Facts, unit: str, name: str) -> Finding | None:
    """Return why a unit does not do its work; None if it does."""
    properties = facts[UNITS].get(unit, {})
    load = properties.get("LoadState", "")
    active = properties.get("ActiveState", "")
    result = properties.get("Result", "")
    state = f"systemctl show {unit}: {load}, {active}, result {result}"
    if not properties or load == "not-found":
        return Finding(cause=f"{unit} is not installed", evidence=(state,), lasts=True)
    if load == "masked":
        return Finding(
            cause=f"{unit} is masked: it cannot start",
            evidence=(state,),
            fix=(unmask(unit, properties.get("UnitFileState", "")), f"systemctl start {unit}"),
            lasts=True,
        )
    if load != "loaded":
        return Finding(
            cause=f"the file of {unit} is wrong ({load})",
            evidence=(f"systemctl status {unit}: {load}",),
            lasts=True,
        )
    # systemd calls a unit `activating`, too, while it waits to start a failed one again.
    is_retried = active == "activating" and result not in ("", "success")
    if active in NOT_ENDED and not is_retried:
        return _idle(facts, unit, name)
    if properties.get("Job") and not is_retried:
        return _is_to_start(facts, unit, name)
    return _ended(facts, unit, name, state)


def _is_to_start(facts: Facts, unit: str, name: str) -> Finding:
    """Describe a unit that is down, and that systemd has a job to start.

    That is so within any restart. Where it lasts, the job waits for those of other units.
    """
    evidence = (f"systemctl list-jobs: {unit}",)
    stopped_s = since_boot_s(facts[UNITS][unit], "StateChange")
    if facts[CLOCK]["uptime_s"] - stopped_s < RECENT_S:
        cause = f"{name} is stopped, and systemd is about to start it"
        return Finding(cause=cause, evidence=evidence, may_pass=True)
    return Finding(
        cause=f"{name} is stopped, and systemd waits for another unit before it starts it",
        evidence=evidence,
        fix=("systemctl list-jobs",),
    )


def _idle(facts: Facts, unit: str, name: str) -> Finding | None:
    """Return why a unit does nothing although systemd says that it runs; None if it is well."""
    properties = facts[UNITS][unit]
    if facts[PROCESS_STATES].get(unit) == "T":
        pid = properties["MainPID"]
        return Finding(
            cause=f"{name} is stopped by a signal: it exists but does nothing",
            evidence=(f"{unit}: /proc/{pid}/stat: state T",),
            fix=(f"kill -CONT {int(pid)}",),
            lasts=True,
        )
    if properties.get("FreezerState") in ("frozen", "freezing"):
        return Finding(
            cause=f"{unit} is frozen: it exists but does nothing",
            fix=(f"systemctl thaw {unit}",),
            lasts=True,
        )
    restarts = int(properties.get("NRestarts") or 0)
    is_starting_again = restarts > 0 and properties["ActiveState"] == "activating"
    is_loop = restarts > MANY_RESTARTS and _has_just_started(facts, properties)
    if not is_loop and not is_starting_again:
        return None
    if log_patterns.cause(unit, facts[UNIT_LOGS].get(unit, []))[0]:
        trouble = _ended(facts, unit, name, f"systemctl show {unit}: {restarts} restarts")
    else:
        trouble = Finding(
            cause=f"{name} keeps exiting: {restarts} restarts since boot",
            evidence=(f"systemctl show {unit}: NRestarts",),
        )
    return replace(trouble, may_pass=not is_loop)  # it may run well from now on


def _has_just_started(facts: Facts, properties: Mapping[str, str]) -> bool:
    """Whether old restarts still matter: systemd goes on counting them while a unit runs well."""
    uptime_s = facts[CLOCK]["uptime_s"]
    started_s = since_boot_s(properties, "ExecMainStart")
    if properties["ActiveState"] != "active":
        return True
    return uptime_s - started_s < RECENT_S


def _ended(facts: Facts, unit: str, name: str, state: str) -> Finding:
    """Return why a unit ended: by a message that is known, else by systemd's result.

    `state` is the evidence that it did.
    """
    properties = facts[UNITS][unit]
    result = properties.get("Result", "")
    log = facts[UNIT_LOGS].get(unit, [])
    known_cause, line = log_patterns.cause(unit, log)
    start_again = f"systemctl reset-failed {unit}; systemctl start {unit}"
    if log_patterns.is_of_systemd(line):
        return Finding(
            cause=f"{name} does not run: {known_cause}",
            evidence=(line, state),
            fix=(f"systemctl cat {unit}", start_again),
        )
    if result in ("", "success") or _was_stopped(unit, properties):
        return Finding(  # what it has complained of did not end it
            cause=f"{name} is stopped, and nothing starts it",
            evidence=(state,),
            fix=(f"systemctl start {unit}",),
        )
    if known_cause:
        engine_root = facts.maybe("engine.root").get("path", "/var/lib/docker")
        return Finding(
            cause=f"{name} does not run: {known_cause}",
            evidence=(line, state),
            fix=(*log_patterns.remedy(line, engine_root, facts[CLOCK]["now"]), start_again),
        )
    status = properties.get("ExecMainStatus", "?")
    ending = RESULTS.get(result, f"exited with status {status}")
    own_lines = log_patterns.own_lines(unit, log)
    if result == "exit-code" and not _was_executed(properties):
        ending = f"could not be executed: status {status} in systemd.exec(5)"
    elif own_lines and result in ("exit-code", "start-limit-hit"):
        ending += f": {own_lines[-1]}"
    return Finding(
        cause=f"{name} {ending}"[:MAX_CAUSE].rstrip(" ."),
        evidence=(state, *own_lines[-3:]),
        fix=(start_again,),
        # These two say why it ended, the others only how.
        confidence="proved" if result in ("oom-kill", "watchdog") else "possible",
    )


def _was_executed(properties: Mapping[str, str]) -> bool:
    """Whether a unit's exit status is its program's own."""
    return int(properties.get("ExecMainStatus") or 0) not in STATUSES_OF_SYSTEMD


def _was_stopped(unit: str, properties: Mapping[str, str]) -> bool:
    """Whether somebody has stopped Consul, which exits with 1 then.

    However it ends by itself, systemd starts it again, so that its unit is `activating`.
    """
    return unit == paths.CONSUL_UNIT and properties.get("ActiveState") == "failed"


def _consul(facts: Facts) -> Iterator[Finding]:
    """Whether systemd runs Consul; beside a classic Swarm, it is a container.

    Where it is started and ends by itself, the checks of Consul's own know more.
    """
    if facts[SPEC].get("runtime") == "container":
        return
    properties = facts[UNITS].get(paths.CONSUL_UNIT, {})
    state = properties.get("ActiveState")
    is_between_ends = state == "active" and properties.get("NRestarts", "0") != "0"
    ends_by_itself = state == "activating" and _was_executed(properties)
    if ends_by_itself or (is_between_ends and reason_of_end(facts)):
        return
    if properties.get("ConditionResult") == "no":  # a file that it needs is missing
        if not facts[CONSUL_FILES]["config"]["problem"]:  # else consul.config names that
            yield Finding(
                cause="Consul's program is not there",
                evidence=(str(paths.CONSUL_BINARY),),
                fix=(wake_agent(facts),),
                explains=CONSUL,
            )
        return
    yield from _unit(facts, paths.CONSUL_UNIT, "Consul", CONSUL)


def _system_engine(facts: Facts) -> Iterator[Finding]:
    """Only where it runs Consul; without a spec, nobody can tell."""
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        name = "the System Engine, in which Consul runs,"
        yield from _unit(facts, paths.SYSTEM_ENGINE_UNIT, name, CONSUL)


def _docker(facts: Facts) -> Iterator[Finding]:
    """The user's own Engine, which is the member of the Swarm.

    It does not start without its socket's unit, and says nothing of that.
    """
    unit = paths.ENGINE_UNIT
    socket_unit = paths.ENGINE_SOCKET_UNIT
    is_socket_masked = facts[UNITS].get(socket_unit, {}).get("LoadState") == "masked"
    is_up = facts.is_active(unit)
    if not is_up and facts.maybe("engine.socket").get("state") == "directory":
        yield replace(directory_for_socket(facts), explains=ENGINE, lasts=True)
        return
    if is_up or not is_socket_masked:
        yield from _unit(facts, unit, "the Docker Engine", ENGINE)
        return
    for trouble in _unit(facts, socket_unit, "the Engine's socket", ENGINE):
        yield replace(trouble, fix=(*trouble.fix, f"systemctl start {unit}"))


def _containerd(facts: Facts) -> Iterator[Finding]:
    """An Engine that is not told of a containerd starts one of its own, without a unit."""
    engine = facts[UNITS].get(paths.ENGINE_UNIT, {})
    command = engine.get("ExecStart", "")
    if "containerd.sock" in command:
        explains = ("unit.systemengine", "unit.docker", *ENGINE, "consul.*")
        yield from _unit(facts, "containerd.service", "containerd", explains)


def _agent(facts: Facts) -> Iterator[Finding]:
    """It must run now, at the next boot, and when the machine goes down."""
    unit = paths.AGENT_UNIT
    yield from _unit(facts, unit, "the agent", ("ag.*",))
    properties = facts[UNITS].get(unit, {})
    is_loaded = properties.get("LoadState") == "loaded"
    if is_loaded and properties.get("UnitFileState") == "disabled":
        yield warning(
            cause="the agent is not enabled: nothing starts it at the next boot",
            evidence=(f"systemctl is-enabled {unit}: disabled",),
            fix=(f"systemctl enable {unit}",),
        )
    farewell = facts[UNITS].get(paths.SHUTDOWN_DRAIN_UNIT, {}).get("ActiveState")
    has_made_a_round = (facts.known(STATUS) or {}).get("state") in ("ready", "paused")
    is_due = facts.is_active(unit) and has_made_a_round and facts.known(MODE) == "native"
    if is_due and farewell in ("inactive", "failed"):
        yield warning(
            cause=f"{paths.SHUTDOWN_DRAIN_UNIT} is not active: a shutdown would move no tasks first",
            evidence=(f"journalctl -b -u {paths.SHUTDOWN_DRAIN_UNIT} says why",),
            fix=(f"systemctl restart {unit}",),
        )


def _network(facts: Facts) -> Iterator[Finding]:
    """Both run once and stay active. The agent starts them where that is all that is missing."""
    for unit, name, explains in (
        (paths.DNS_UNIT, "the unit for DNS", ("host.dns", "consul.dns", "eng.dns", "ag.status")),
        (paths.METADATA_BLOCK_UNIT, "the unit that guards the metadata service", ("ag.status",)),
    ):
        properties = facts[UNITS].get(unit, {})
        has_failed = properties.get("ActiveState") == "failed"
        if has_failed or properties.get("LoadState") == "masked":
            yield from _unit(facts, unit, name, explains)


def _resolved(facts: Facts) -> Iterator[Finding]:
    """systemd-resolved has to run only where the agent or the machine's owner relies on it."""
    unit = "systemd-resolved.service"
    properties = facts[UNITS].get(unit, {})
    active = properties.get("ActiveState")
    agent = facts.known(AGENT) or {}
    is_enabled = properties.get("UnitFileState") == "enabled"
    if agent.get("uses_resolved") or is_enabled or active in ("active", "failed"):
        explains = ("host.dns", "consul.dns", "eng.dns")
        yield from _unit(facts, unit, "systemd-resolved", explains)


def _reload(facts: Facts) -> Iterator[Finding]:
    """Until systemd reads a changed unit again, a restart uses the old one."""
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
    settling("unit.containerd", "unit", "containerd runs", _containerd),
    settling(
        "unit.systemengine", "unit", "the System Engine runs, if it is needed", _system_engine
    ),
    settling("unit.consul", "unit", "Consul's unit runs, where systemd runs Consul", _consul),
    settling("unit.network", "unit", "nodeagent's units for the network have run", _network),
    settling("unit.docker", "unit", "the Docker Engine runs", _docker),
    settling("unit.resolved", "unit", "systemd-resolved runs, if it is needed", _resolved),
    settling("unit.agent", "unit", "the agent runs, and will after a boot", _agent),
    Check("unit.reload", "unit", "systemd has read the unit files on disk", _reload),
)

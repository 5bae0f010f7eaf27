"""Checks that each systemd unit that a node needs runs, and that systemd has read their files.

A check names in `explains` the checks that fail because its unit is down. Checks of the unit's own
configuration must not be among them, because they find the cause.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from nodeagent.core import paths
from nodeagent.diagnose.agent.files_and_permissions import AGENT
from nodeagent.diagnose.agent.step_findings import (
    layers_to_repair,
    wake_agent_command,
)
from nodeagent.diagnose.common_facts import MODE, SPEC, STATUS, UNITS
from nodeagent.diagnose.consul.read_files import CONSUL_FILES
from nodeagent.diagnose.consul.recent_log_messages import exit_reason
from nodeagent.diagnose.engine.socket_and_api_version import PING, socket_is_directory_finding
from nodeagent.diagnose.startup_grace_periods import PROGRESS
from nodeagent.diagnose.units.dependencies import find_unit, start_reason
from nodeagent.diagnose.units.down_or_restarting import (
    PERSISTENT_RESTARTS,
    check_unit,
    owners_command,
    restart_count,
    state_evidence,
)
from nodeagent.diagnose.units.failed_start import control_settings, last_run, program_lines
from nodeagent.diagnose.units.unit_file_settings import Unit
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check, warning

# The checks that fail when the Engine does not run: not eng.cfg.*, which is about daemon.json.
BROKEN_WITHOUT_ENGINE_UNIT = ("eng.[!c]*", "eng.c[!f]*", "swarm.*", "ag.status")
BROKEN_WITHOUT_CONSUL_UNIT = ("consul.*", "swarm.*", "host.dns", "ag.status")


def _check_consul(facts: Facts) -> Iterator[Finding]:
    """Check Consul's unit, unless Consul runs as a container, as it does with a classic Swarm.

    If Consul starts and then exits by itself, the checks of Consul know more, and report it.
    """
    if facts[SPEC].get("runtime") == "container":
        return
    unit = find_unit(facts, paths.CONSUL_UNIT)
    state = unit.get("ActiveState")
    reason = start_reason(facts, unit) if state != "active" else None
    is_in_command = bool(control_settings(unit, "running"))
    has_exited = state == "active" and restart_count(unit) > 0 and bool(exit_reason(facts))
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
    yield from check_unit(facts, paths.CONSUL_UNIT, "Consul", BROKEN_WITHOUT_CONSUL_UNIT)


def _lacks_own_file(unit: Unit, reason: Finding | None) -> bool:
    """Whether Consul's unit is skipped for one of its own conditions, which are two files."""
    if unit.get("ConditionResult") != "no" or unit.get("LoadState") != "loaded" or unit.get("Job"):
        return False
    own_files = (str(paths.CONSUL_BINARY), str(paths.CONSUL_CONFIG))
    if unit.unmet:
        return any(condition.endswith(own_files) for condition in unit.unmet)
    return reason is None or not (reason.is_persistent or reason.fix)


def _check_consul_restarts(facts: Facts, unit: Unit) -> Iterator[Finding]:
    """Find a Consul that keeps exiting while the findings about it count as `converging`."""
    is_coming_up = facts.known_object(PROGRESS).get("is_coming_up")
    is_excused = is_coming_up or "consul" in layers_to_repair(facts)
    if not is_excused or restart_count(unit) < PERSISTENT_RESTARTS:
        return
    output = program_lines(unit.name, last_run(unit))[-3:]
    reason = exit_reason(facts) or "".join(output[-1:]) or f"status {unit.get('ExecMainStatus')}"
    cause = f"Consul has exited {restart_count(unit)} times in a row: {reason}"
    yield failure(
        cause=cause,
        evidence=(state_evidence(unit), *owners_command(unit), *output),
        look=(f"journalctl -b -n 50 -u {unit.name}",),
        explains=BROKEN_WITHOUT_CONSUL_UNIT,
        is_persistent=True,
    )


def _check_system_engine(facts: Facts) -> Iterator[Finding]:
    """Check the System Engine if it runs Consul. Without a spec, that is not known."""
    spec = facts.known(SPEC) or {}
    if spec.get("runtime") == "container":
        name = "the System Engine, in which Consul runs,"
        yield from check_unit(facts, paths.SYSTEM_ENGINE_UNIT, name, BROKEN_WITHOUT_CONSUL_UNIT)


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
    yield from check_unit(facts, unit, "the Docker Engine", BROKEN_WITHOUT_ENGINE_UNIT)


def _check_containerd(facts: Facts) -> Iterator[Finding]:
    """Check containerd's unit if the Engine uses it. Otherwise the Engine starts its own."""
    engine = facts[UNITS].get(paths.ENGINE_UNIT, {})
    command = engine.get("ExecStart", "")
    if "containerd.sock" in command:
        explains = ("unit.systemengine", "unit.docker", *BROKEN_WITHOUT_ENGINE_UNIT, "consul.*")
        yield from check_unit(facts, paths.CONTAINERD_UNIT, "containerd", explains)


def _check_agent(facts: Facts) -> Iterator[Finding]:
    """Check that the agent runs now, will run after a boot, and will drain the node at shutdown."""
    unit = paths.AGENT_UNIT
    yield from check_unit(facts, unit, "the agent", ("ag.*",))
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
            fix=(f"systemctl restart {unit}",),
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
            yield from check_unit(facts, unit, name, explains)


def _check_resolved(facts: Facts) -> Iterator[Finding]:
    """Check systemd-resolved, but only if the agent or the machine's owner relies on it."""
    unit = "systemd-resolved.service"
    properties = facts[UNITS].get(unit, {})
    active = properties.get("ActiveState")
    agent = facts.known(AGENT) or {}
    is_enabled = properties.get("UnitFileState") == "enabled"
    if agent.get("uses_resolved") or is_enabled or active in ("active", "failed"):
        explains = ("host.dns", "consul.dns", "eng.dns")
        yield from check_unit(facts, unit, "systemd-resolved", explains)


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

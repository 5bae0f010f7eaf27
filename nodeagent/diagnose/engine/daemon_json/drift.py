"""Checks that daemon.json has what the agent applied, and that the running Engine has read it."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.agent.step_findings import StepFilter, find_step, step_findings
from nodeagent.diagnose.common_facts import CLOCK
from nodeagent.diagnose.engine.daemon_json.read_file import (
    APPLIED_OPTIONS,
    CLOCK_TOLERANCE_S,
    DAEMON_JSON,
    OPTIONS_FILE,
    daemon_json_options,
    short_json,
)
from nodeagent.diagnose.engine.docker_info import INFO, running_options
from nodeagent.diagnose.engine.findings import RESTART_ENGINE, RESUME_AND_APPLY
from nodeagent.diagnose.engine.journal import engine_log
from nodeagent.diagnose.engine.read_unit import (
    dockerd_flags_by_name,
    is_engine_running,
    unit_event_time,
)
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.spec import daemon_json

# What the step `engine` reports about the agent's options: a damaged record, a rollback, and an
# option that a classic Swarm needs and the owner has changed.
AGENT_OPTION_CODES: StepFilter = (
    "options-record-damaged",
    "options-rolled-back",
    "classic-option-conflict",
)


def _check_agent_options(facts: Facts) -> Iterator[Finding]:
    """Find options that the agent has applied and somebody has removed from daemon.json.

    The step `engine` only says that it will write the file, and this check says why. An option
    whose value was changed belongs to the owner from then on, and the agent leaves it alone.
    """
    yield from step_findings(facts, "engine", AGENT_OPTION_CODES)
    applied = facts[APPLIED_OPTIONS]
    if applied["is_busy"] or find_step(facts, "engine").get("state") != "due":
        return
    present = _flatten_options(daemon_json_options(facts))
    gone = [key for key in applied["options"] if key not in present]
    if not gone:
        return
    needed = [key for key in gone if key in daemon_json.REQUIRED_IN_CLASSIC]
    key = (needed or gone)[0]
    value = short_json(applied["options"][key])
    reason = f"{DAEMON_JSON}: {key} is gone"
    if facts[OPTIONS_FILE]["state"] != "file":
        reason = f"{DAEMON_JSON} is not there"
    explains = ["eng.cfg.drift", "ag.status"]
    if needed:
        explains += ["eng.port", "eng.clusterstore", "swarm.*"]
    yield Finding(
        cause=f"{reason}, and the agent had applied {key} {value}",
        evidence=(f"{paths.ENGINE_RECORD}: {key}: {value}",),
        fix=RESUME_AND_APPLY,
        severity="fail" if needed else "warn",
        explains=tuple(explains),
    )


def _flatten_options(options: JsonObject) -> JsonObject:
    """Return options in the flat form in which the agent records what it has applied."""
    if not isinstance(options.get("log-opts", {}), dict):
        return options
    return daemon_json.flatten(options)


def _check_drift(facts: Facts) -> Iterator[Finding]:
    """Find options in daemon.json that the running Engine has not read.

    A mistake in them shows only at the next start. The file is compared with GET /info. For options
    which that does not show, its modification time is compared with the last start or reload.
    """
    file = facts[OPTIONS_FILE]
    record = facts[APPLIED_OPTIONS]
    info = facts[INFO]
    if not info or not is_engine_running(facts):
        return
    if record["is_busy"] or file.get("problem"):
        return
    changed = file.get("mtime_s", 0.0)
    # A reload by systemd changes the unit's state; one by `kill -HUP` shows only in the log.
    reloaded = engine_log(facts)["reloaded_s"]
    last_read = max(unit_event_time(facts, "StateChange"), reloaded, record.get("since", 0.0))
    is_newer = changed > last_read + CLOCK_TOLERANCE_S

    causes = [*_differences_from_running(facts, is_newer=is_newer)]
    is_as_applied = _flatten_options(daemon_json_options(facts)) == record["options"]
    if is_newer and not causes and not is_as_applied:
        minutes = (facts[CLOCK]["now"] - changed) / 60
        causes = [
            f"{DAEMON_JSON} was changed {minutes:.0f} min ago, and the Engine has not read it since"
        ]
    for cause in causes[:1]:
        yield warning(
            cause=cause,
            evidence=(f"{DAEMON_JSON} is newer than the Engine's start",) if is_newer else (),
            fix=RESTART_ENGINE,
        )


def _differences_from_running(facts: Facts, *, is_newer: bool) -> Iterator[str]:
    """Yield a cause for each option that differs between the file and the running Engine.

    An option that the file leaves out has its default. That can be compared only if the default is
    empty, and only if the file is newer than the Engine's start.
    """
    present = daemon_json_options(facts)
    running = running_options(facts)
    for key, running_value in running.items():
        value = present.get(key)
        if value is None or key in dockerd_flags_by_name(facts):
            continue
        if daemon_json.normalize_for_comparison(value) != daemon_json.normalize_for_comparison(
            running_value
        ):
            yield (
                f"{key} is {short_json(value)} in {DAEMON_JSON} "
                f"and {short_json(running_value)} in the running Engine"
            )
    for key in ("debug", "live-restore", "labels", "registry-mirrors"):
        is_left_out = key not in present and key not in dockerd_flags_by_name(facts)
        if is_newer and running.get(key) and is_left_out:
            in_use = short_json(running[key])
            yield f"{key} is not in {DAEMON_JSON} and {in_use} in the running Engine"


CHECKS = (
    Check(
        "eng.cfg.agent", "engine", "what the agent applied is in daemon.json", _check_agent_options
    ),
    Check("eng.cfg.drift", "engine", "the Engine runs with what daemon.json says", _check_drift),
)

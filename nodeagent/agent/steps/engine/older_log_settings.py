"""The summary of the step `engine`, which names the containers that keep older log settings."""

from __future__ import annotations

from nodeagent.agent.converge.plan import Plan, done
from nodeagent.agent.steps.engine.engine_state import (
    EngineState,
)
from nodeagent.spec import daemon_json
from nodeagent.spec.daemon_json import EngineOptionsRecord


def done_with_summary(state: EngineState, record: EngineOptionsRecord, suffix: str = "") -> Plan:
    """Report the Engine's version and log driver, and containers that keep older log settings."""
    driver = ""
    if state.info is not None:
        shown_options = state.info.options
        driver = str(shown_options.get("log-driver", ""))
    summary = f"Docker Engine {state.version}, logs {driver}{suffix}"
    containers = _containers_with_older_log_settings(state, record, driver)
    if not containers:
        return done(summary)
    names = ", ".join(containers[:3])
    if len(containers) > 3:
        names += ", …"
    detail = f"{len(containers)} containers are older and keep their own log settings: {names}"
    return done(summary, detail=detail, code="older-log-settings")


def _containers_with_older_log_settings(
    state: EngineState, record: EngineOptionsRecord, driver: str
) -> list[str]:
    """Return the containers that were created before our options, and have other log settings."""
    our_opts = daemon_json.log_opts(record.options)
    containers: list[str] = []
    for name, log in state.logs:
        is_older = log.created_at < record.confirmed_at
        has_our_opts = our_opts.items() <= log.opts.items()
        has_our_settings = has_our_opts and log.driver == driver
        if is_older and not has_our_settings:
            containers.append(name)
    return containers

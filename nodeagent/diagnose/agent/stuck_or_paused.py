"""Checks by the agent's status that it is not silent, blocked, without progress, or paused.

These checks come late in the order. An agent that waits is nearly always the consequence of
something that an earlier check has found, so ag.status reports only what nothing else explains.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.agent.files_and_permissions import check_secrets
from nodeagent.diagnose.agent.lock_watchdog_and_version import is_agent_active
from nodeagent.diagnose.agent.step_findings import (
    STEP_LAYERS,
    all_steps,
    is_agent_paused,
    step_advice,
)
from nodeagent.diagnose.agent.steps_facts import StepFacts
from nodeagent.diagnose.common_facts import CLOCK, SPEC, STATUS, AgentStatus
from nodeagent.diagnose.units.journal_and_process_facts import UNIT_LOGS
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    failure,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.reason_codes import POSTPONED_CODES
from nodeagent.shared.reports.node_status import describe_step

MAX_LINE_LENGTH = 200  # characters, of evidence that quotes a step or a log
MAX_STUCK_S = 120.0  # how long the agent may wait for the same thing


def _check_paused(facts: Facts) -> Iterator[Finding]:
    """Note that somebody has paused the agent with `nodeagent pause`."""
    reason = facts[STATUS].get("paused")
    if reason:
        yield note(
            cause=f"the agent changes nothing here: {reason}",
            fix=("nodeagent resume",),
        )


def _check_status_written(facts: Facts) -> Iterator[Finding]:
    """Find an agent that runs but has written no status file. That is in /run, so none is stale."""
    if is_agent_active(facts) and not facts[STATUS]:
        yield failure(
            cause="the agent runs and has written no status since this machine booted",
            evidence=(f"{paths.STATUS} is not there",),
            fix=("systemctl restart nodeagent",),
            look=("journalctl -b -u nodeagent",),
        )


def _check_status(facts: Facts) -> Iterator[Finding]:
    """Report the first step that makes no progress, with the step's own message.

    A blocked step needs an operator, so it is reported at once. Waiting and failing may be
    transient, so they are reported only when the agent's last status shows that they have
    persisted.
    """
    steps = _unfinished_steps(facts)
    for step in steps:
        if step["state"] == "blocked":
            if step["name"] == "secrets" and any(check_secrets(facts)):
                return  # ag.secrets reports the same, with a fix
            advice = step_advice(step)
            yield failure(
                cause=f"blocked at {step['name']}: {step['sentence']}",
                evidence=("nodeagent plan", *_role_evidence(facts, step["name"])),
                fix=advice.fix,
                look=advice.look,
                # Before the agent has started, the step may only be missing the network.
                is_persistent=is_agent_active(facts),
                layer=STEP_LAYERS.get(step["name"], ""),
            )
            return
    if is_agent_paused(facts):
        yield from _check_due_while_paused(steps)
        return
    status = facts[STATUS]
    if status.get("state") in (None, "ready", "paused"):
        return
    if steps and steps[0].get("code") in POSTPONED_CODES:
        return  # swarm.postponed reports it
    stuck_s = _seconds_without_progress(status, facts[CLOCK]["now"])
    if stuck_s > MAX_STUCK_S:
        step_lines = [
            shorten(f"step {step['name']}: {step['state']}: {step['sentence']}", MAX_LINE_LENGTH)
            for step in steps
        ]
        message = status.get("sentence", "")
        if steps:
            message = describe_step(steps[0]["name"], steps[0]["state"], steps[0]["sentence"])
        yield failure(
            cause=f"cause unknown; for {stuck_s:.0f} s the agent says: {message}",
            evidence=(*step_lines, *_last_log_lines(facts)),
            look=("journalctl -b -u nodeagent",),
            confidence="possible",
        )


def _last_log_lines(facts: Facts) -> list[str]:
    """Return the last log line of each daemon that does not run."""
    logs = facts.known(UNIT_LOGS) or {}
    return [
        shorten(f"{unit}: {lines[-1]}", MAX_LINE_LENGTH) for unit, lines in logs.items() if lines
    ]


def _role_evidence(facts: Facts, step: str) -> tuple[str, ...]:
    """Return the spec's role as evidence for the step `role`, which only a changed spec causes."""
    if step == "role":
        return (f"{paths.SPEC}: role: {facts[SPEC].get('role')}",)
    return ()


def _check_due_while_paused(steps: list[StepFacts]) -> Iterator[Finding]:
    """Warn of the first due step, because a paused agent will not make its change."""
    if steps and steps[0]["state"] == "due":
        name = steps[0]["name"]
        yield warning(
            cause=f"the agent is paused, and {name} is due: {steps[0]['sentence']}",
            evidence=("nodeagent plan",),
            fix=("nodeagent resume",),
            layer=STEP_LAYERS.get(name, ""),
        )


def _unfinished_steps(facts: Facts) -> list[StepFacts]:
    """Return the steps that are neither done nor held."""
    unfinished = []
    for step in all_steps(facts):
        if step["state"] not in ("done", "held") and step["name"] != "install":
            unfinished.append(step)
    return unfinished


def _seconds_without_progress(status: AgentStatus, now: float) -> float:
    """Return for how long the agent has made no progress, according to its status."""
    updated_at = float(status.get("updated") or 0)
    if status.get("ready_s") is not None:
        return now - updated_at
    # It has never been ready, and may keep updating its status without making progress.
    began_at = float(status.get("began") or 0)
    return now - min(updated_at, began_at)


CHECKS = (
    post_startup_check(
        "ag.silent", "agent", "the agent has written its status", _check_status_written
    ),
    post_startup_check("ag.status", "agent", "the agent reports no problem", _check_status),
    Check("ag.paused", "agent", "the agent is not paused", _check_paused),
)

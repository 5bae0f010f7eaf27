"""Explains a task that the Swarm has stopped because its health check failed.

The wordings are those of moby daemon/health.go, of runc, and of the shells, curl and wget.
"""

from __future__ import annotations

import re

from nodeagent.agent.features.service_failures.records import excerpt, printable
from nodeagent.diagnose.engine.error_text import innermost_error
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import TaskContext
from nodeagent.diagnose.service_failures.failed_task.unreachable_peer import UNRESOLVED
from nodeagent.diagnose.service_failures.failure_types import Explanation
from nodeagent.diagnose.service_failures.log_patterns import LogTrouble, trouble_in_log

# A task counts as running at its first good check, so a long start period delays nothing.
LONG_START_PERIOD_S = 300
LONG_TIMEOUT_S = 30  # the Engine's default
MAX_OUTPUT_IN_CAUSE = 100

_SETTINGS = ("Healthcheck", "Image")
_PROGRAM_MISSING = re.compile(
    r"""exec: "([^\s"]+).*(?:not found|no such file)"""
    r"|([\w./+-]+): (?:command )?not found|sh: (?:line )?(?:\d+: )?([\w./+-]+): No such file"
)
_COMMAND_IN_ONE_WORD = re.compile(r'exec: "[^\s"]+ [^"]*".*(not found|no such file)')
_NOT_READY = re.compile(
    r"(?i)refused|(failed to|n.t|not) connect|starting|loading|not ready|no response|\b503\b"
)


def explain_health(task: TaskContext) -> Explanation | None:
    """Return why the health check fails; None if it is not what has ended the task."""
    # A program that ends with 0 when it is stopped leaves its task without any error.
    has_ended_quietly = task.report.is_unhealthy and not task.error
    if "unhealthy container" not in task.error and not has_ended_quietly:
        return None
    trouble = trouble_in_log(task.log_lines)
    # The message is that of the last state that the task has reached (swarmkit agent/exec).
    was_never_healthy = task.message == "starting" or has_ended_quietly
    is_waiting = was_never_healthy and not task.report.has_passed_health_check
    is_check_broken = _PROGRAM_MISSING.search(task.report.health_output)
    if trouble and trouble.kind == UNRESOLVED and is_waiting and not is_check_broken:
        return _waits_for_name(task, trouble)
    if not task.report.health_exit_code:
        return _without_output(task)
    output = excerpt(printable(task.report.health_output))
    if "exec failed" in output:
        output = innermost_error(output)
    result = f"the check's exit code is {task.report.health_exit_code}, "
    result += f"and its output: {output}" if output else "and it prints nothing"
    if _COMMAND_IN_ONE_WORD.search(output):
        return task.explanation(
            "health-command-in-one-word",
            f"its health check fails on {task.node}, because its whole command line is taken for "
            "the name of a program",
            result,
            "after CMD, each word of the command is an item of its own; CMD-SHELL takes a line",
            remedy=task.rollback(*_SETTINGS),
        )
    missing = _PROGRAM_MISSING.search(output)
    if missing:
        return task.explanation(
            "health-program-missing",
            f"its health check fails on {task.node}, because the image has no "
            f"{missing[1] or missing[2] or missing[3]}",
            result,
            f"such a check never passes: use a program that {task.image} has, or do without it",
            remedy=task.rollback(*_SETTINGS) or task.update("--no-healthcheck"),
        )
    if "exceeded timeout" in output:
        return _timed_out(task, result)
    may_be_starting = not output or _NOT_READY.search(output) or task.report.has_passed_health_check
    if was_never_healthy and may_be_starting:
        return _not_ready(task, output, result)
    summary = excerpt(output, MAX_OUTPUT_IN_CAUSE) or f"exit code {task.report.health_exit_code}"
    return task.explanation(
        "health-check-failed",
        f"its health check fails on {task.node}, so the Swarm stops it: {summary}",
        result,
        _log_evidence(task),
        remedy=task.rollback(),
    )


def _waits_for_name(task: TaskContext, trouble: LogTrouble) -> Explanation:
    output = excerpt(printable(task.report.health_output))
    return task.explanation(
        "health-name-unresolved",
        f"its health check on {task.node} never passes, and its log shows that {trouble.text}",
        f"the check's output: {output}" if output else "",
        "a service's name resolves only while one of its tasks is healthy: services that wait for "
        "each other, or for themselves, need a health check that passes without the others",
        remedy=task.rollback(*_SETTINGS, "Networks"),
    )


def _timed_out(task: TaskContext, result: str) -> Explanation:
    remedy = task.rollback(*_SETTINGS)
    if remedy is None and task.report.health_timeout_s < LONG_TIMEOUT_S:
        remedy = task.update("--health-timeout", f"{LONG_TIMEOUT_S}s")
    return task.explanation(
        "health-timeout",
        f"its health check on {task.node} takes longer than its timeout, so the Swarm stops it",
        result,
        "the program hangs, or is slow because of its load or a limit on its CPUs",
        _log_evidence(task),
        remedy=remedy,
    )


def _not_ready(task: TaskContext, output: str, result: str) -> Explanation:
    start_period_s = task.report.health_start_period_s
    remedy = task.rollback(*_SETTINGS)
    if remedy is None and start_period_s < LONG_START_PERIOD_S:
        remedy = task.update("--health-start-period", f"{LONG_START_PERIOD_S}s")
    if task.report.has_passed_health_check:
        return task.explanation(
            "health-start-period",
            f"its health check on {task.node} passes too late: a start period of "
            f"{start_period_s} s is too short",
            result,
            remedy=remedy,
        )
    summary = excerpt(output, MAX_OUTPUT_IN_CAUSE) or f"exit code {task.report.health_exit_code}"
    return task.explanation(
        "health-not-ready",
        f"its health check on {task.node} does not pass before the Swarm stops it: {summary}",
        result,
        f"either the program needs more than its start period of {start_period_s} s, or the check "
        "asks in the wrong place: it needs the container's port, and localhost may mean ::1",
        "the service's own name does not resolve before a task is healthy",
        _log_evidence(task),
        remedy=remedy,
    )


def _without_output(task: TaskContext) -> Explanation:
    containers = f"docker ps -aq -f {task.container_filter}"
    return task.explanation(
        "health-check-failed",
        f"its health check fails on {task.node}, so the Swarm stops it",
        f"only {task.node} has the check's output, as long as it has the container",
        _log_evidence(task),
        remedy=task.rollback(),
        look=[f"{containers} | xargs -r docker inspect -f '{{{{json .State.Health}}}}'"],
    )


def _log_evidence(task: TaskContext) -> str:
    trouble = trouble_in_log(task.log_lines)
    return f"the program's log shows that {trouble.text}" if trouble else ""

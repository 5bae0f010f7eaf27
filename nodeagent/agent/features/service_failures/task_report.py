"""Makes a node's report on one of its tasks, from the container and from the Engine's log."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from nodeagent.agent.features.service_failures.explanation_input import TaskReport
from nodeagent.agent.features.service_failures.shorten_error_text import (
    MAX_INPUT_LENGTH,
    excerpt,
    printable,
)
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import DEFAULT_HEALTH_RETRIES, DEFAULT_HEALTH_TIMEOUT_S

MAX_PULL_ERROR_LENGTH = 600
NANOSECONDS = 10**9
SHELLS = ("sh", "ash", "bash", "dash", "zsh")

# moby daemon/cluster/executor/container/controller.go, in the log formats `text` and `json`.
_PULL_FAILED = "pulling image failed"
_ERROR_FIELD = re.compile(r'(?: error=|"error":)(?:"((?:[^"\\]|\\.)*)|(\S+))')


def make_task_report(
    task_id: str, container: JsonObject | None, engine_log: Sequence[str]
) -> TaskReport:
    """Return what this node knows about a task.

    `container` is as `docker inspect` gives it, or None if there is none. `engine_log` has lines of
    dockerd's journal, the oldest first.
    """
    report = TaskReport(task_id=task_id, pull_error=_pull_error(task_id, engine_log))
    if not container:
        return report
    state = _field(container, "State", dict)
    config = _field(container, "Config", dict)
    program = re.split("[ =]", printable(_field(container, "Path", str)))[0]
    is_shell = program.rpartition("/")[2] in SHELLS
    report = replace(
        report,
        has_container=True,
        is_oom_killed=_field(state, "OOMKilled", bool),
        program=excerpt(program),
        working_directory=excerpt(printable(_field(config, "WorkingDir", str))),
        is_bare_shell=is_shell and not container.get("Args") and not config.get("Tty"),
        user=excerpt(printable(_field(config, "User", str))),
    )
    return _with_health(report, _field(state, "Health", dict), _field(config, "Healthcheck", dict))


def _with_health(report: TaskReport, health: JsonObject, settings: JsonObject) -> TaskReport:
    """Add the health check's results.

    `Health.Status` is of no use here: the Engine sets it to "unhealthy" whenever a container ends.
    """
    results = _field(health, "Log", list)
    failures = [result for result in results if _field(result, "ExitCode", int) != 0]
    if not failures:
        return report
    # A check that runs while the container is being stopped fails for that reason alone.
    earlier = [result for result in failures if not _was_interrupted(result)]
    failure = (earlier or failures)[-1]
    retries = _field(settings, "Retries", int) or DEFAULT_HEALTH_RETRIES
    timeout_s = _field(settings, "Timeout", int) / NANOSECONDS or DEFAULT_HEALTH_TIMEOUT_S
    return replace(
        report,
        health_output=_health_output(_field(failure, "Output", str)),
        health_exit_code=_field(failure, "ExitCode", int),
        is_unhealthy=_field(health, "FailingStreak", int) >= retries,
        has_passed_health_check=results[-1] is not failures[-1],
        health_start_period_s=_field(settings, "StartPeriod", int) // NANOSECONDS,
        health_timeout_s=round(timeout_s),
    )


def _was_interrupted(result: JsonObject) -> bool:
    # runc's exec.go, and moby daemon/errors.go
    has_ended = re.search("stopped (state|container)|is not running", _field(result, "Output", str))
    return _field(result, "ExitCode", int) == 137 or has_ended is not None


def _health_output(output: str) -> str:
    """Return a check's output in one line, without the progress meter of curl."""
    if "% Total" in output and "curl: (" in output:
        output = output[output.rindex("curl: (") :]
    return excerpt(printable(output))


def _pull_error(task_id: str, engine_log: Sequence[str]) -> str:
    for line in reversed(engine_log):
        if _PULL_FAILED not in line or task_id not in line:
            continue
        field = _ERROR_FIELD.search(line[: 2 * MAX_INPUT_LENGTH])
        if field:
            escaped = (field[1] or field[2] or "").replace("\\n", " ")
            error = re.sub(r'\\(["\\])', r"\1", escaped)
            return excerpt(printable(error), MAX_PULL_ERROR_LENGTH)
    return ""


def _field(parent: object, key: str, json_type: type) -> Any:
    """Return a member of a JSON object, or the type's empty value if it is not of that type."""
    value = parent.get(key) if isinstance(parent, dict) else None
    return value if isinstance(value, json_type) else json_type()

"""Says why one task was rejected, has failed or has ended, and what mends it."""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.features.service_failures.records import excerpt, printable
from nodeagent.diagnose.engine.error_text import innermost_error
from nodeagent.diagnose.service_failures.failed_task import start_errors
from nodeagent.diagnose.service_failures.failed_task.add_mount_details import with_file_details
from nodeagent.diagnose.service_failures.failed_task.exit_codes_and_oom import (
    explain_exit,
    explain_out_of_memory,
)
from nodeagent.diagnose.service_failures.failed_task.health_check import explain_health
from nodeagent.diagnose.service_failures.failed_task.image_pull import explain_pull
from nodeagent.diagnose.service_failures.failed_task.mounts_and_secrets import explain_mount
from nodeagent.diagnose.service_failures.failed_task.networks_and_ports import explain_network
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import (
    DIAGNOSE,
    MAX_ERROR_IN_CAUSE,
    TaskContext,
)
from nodeagent.diagnose.service_failures.failed_task.unreachable_peer import with_peer_details
from nodeagent.diagnose.service_failures.failed_task.volume_options import explain_outdated_volume
from nodeagent.diagnose.service_failures.failure_types import Explanation, FailedTask
from nodeagent.diagnose.service_failures.variables import odd_variables

MAX_VARIABLES = 5


def explain_failed_task(failed: FailedTask) -> Explanation:
    """Return the explanation of a task, which is a general one if its error is not known."""
    task = TaskContext(failed)
    found = with_peer_details(task, with_file_details(task, _explain(task)))
    found = _with_odd_variables(task, found)
    if failed.node.role != "worker":
        return found
    source = f"how the task has ended is what the worker {task.node} reports"
    return replace(found, evidence=(*found.evidence, source))


def _with_odd_variables(task: TaskContext, found: Explanation) -> Explanation:
    """Add the variables that may have made the program fail; the likeliest one to the cause."""
    odd = list(odd_variables(task.template.environment, task.template.mounted_paths))
    if not odd or not found.kind.startswith(("exit-", "log-", "health-check-failed")):
        return found
    log = " ".join(task.log_lines)
    likely = [each for each in odd if each.may_explain(found.kind, log)]
    likely.sort(key=lambda each: each.name not in log and not each.is_fault)
    odd = list(dict.fromkeys((*likely, *odd)))[:MAX_VARIABLES]
    lines = [printable(f"its variable {each.name} {each.problem}") for each in odd]
    if likely:
        found = replace(found, cause=f"{found.cause}: {lines.pop(0)}")
    advice = () if found.kind == "log-setting-missing" else (printable(odd[0].advice),)
    return replace(found, evidence=(*lines, *advice, *found.evidence))


def _explain(task: TaskContext) -> Explanation:
    """The order matters, since an error may fit several patterns.

    A lack of memory also makes health checks fail, and the Swarm gives an unhealthy container an
    exit code.
    """
    return (
        explain_pull(task)
        or explain_out_of_memory(task)
        or explain_health(task)
        or explain_exit(task)
        or task.explain_known(start_errors.NODE_LIMITS)
        or task.explain_known(start_errors.PROGRAM_ERRORS)
        or task.explain_known(start_errors.LOG_DRIVER_ERRORS)
        or explain_outdated_volume(task)
        or explain_mount(task)
        or explain_network(task)
        or task.explain_known(start_errors.SETTING_ERRORS)
        or task.explain_known(start_errors.NODE_ERRORS)
        or _explain_unknown(task)
    )


def _explain_unknown(task: TaskContext) -> Explanation:
    error = innermost_error(task.error)
    if not error:
        cause = f"its task on {task.node} has ended without an error"
        return task.explanation("task-ended", cause, look=[DIAGNOSE])
    return task.explanation(
        "start-failed",
        f"{task.node} cannot start its container: {excerpt(error, MAX_ERROR_IN_CAUSE)}",
        task.quoted_error if len(error) > MAX_ERROR_IN_CAUSE else "",
        remedy=task.rollback(),
        look=[DIAGNOSE],
    )

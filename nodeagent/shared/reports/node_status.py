"""Reads a node's status from /run/nodeagent/status.json, and formats it for a terminal.

That needs neither root nor a responsive agent. docs/status.schema.json describes the JSON. The
imports are light, because `nodeagent status` has to answer at once.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.core.tables import row_heads, wrap_row
from nodeagent.core.wrap_text import wrap_paragraph

if TYPE_CHECKING:
    from nodeagent.machine.protocols import Files

SCHEMA_VERSION = 1  # of the JSON of `status`, `status --cluster` and `plan`
NEVER_RAN = "nodeagent has not run since this machine booted"
START = (
    "if it is installed, run sudo systemctl start nodeagent; otherwise run sudo nodeagent install "
    "--spec FILE --secrets FILE"
)
PAUSED = "paused"  # begins a paused node's status line, from which other nodes read its state
Status = Mapping[str, Any]  # docs/status.schema.json describes it
Step = Mapping[str, Any]  # one of its `steps`
MAIN_STEPS = ("consul", "engine", "quorum", "swarm")  # shown on a healthy node
# Of steps that count as done anyway.
FAILURE_CODES = ("step-retried", "self-test-failed", "data-fault", "image-lost", "image-not-copied")
STATE_SYMBOLS = {  # what is printed for each state of a step
    "done": "ok",
    "changing": "..",
    "waiting": "..",
    "failing": "!!",
    "blocked": "XX",
    "held": "  ",
    "due": "->",
    "unknown": "??",
}


def read_status(files: Files) -> dict[str, Any] | None:
    """Return the last status since boot, with `is_running` added.

    None if the agent has not run in this boot, or the file cannot be understood.
    """
    text = files.read(paths.STATUS)
    if text is None:
        return None
    try:
        status = json_text.parse(text)
        status["is_running"] = _is_alive(files, status["pid"])
        status_text(status, columns=80, with_all_steps=True)  # raises if the JSON has another shape
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    return dict(status)


def _is_alive(files: Files, pid: int) -> bool:
    """Whether the agent that wrote the status is still running.

    The lock alone does not show that, because another agent process may hold it by now.
    """
    has_process = files.exists(Path("/proc") / str(pid))
    try:
        return has_process and files.is_locked(paths.AGENT_LOCK)
    except HostError:  # the lock is root's, and this is another user
        return has_process


def describe_step(name: str, state: str, message: str, *, fix: str = "", paused: str = "") -> str:
    """Return the status line of a node whose step is not done.

    It begins with the node's pause, or else with the step's state.
    """
    detail = f" for {message}" if state == "waiting" else f": {message}"
    return "; ".join(filter(None, (paused, f"{state} at {name}{detail}", fix)))


def describe_done(paused: str) -> str:
    """Return how the status line begins when all steps are done."""
    return f"{paused}; nothing is due" if paused else "ready"


def notices_in(ready_message: str) -> str:
    """Return the notices in the status line that Consul stores for a ready node.

    In all releases they follow its first two parts, which describe its place in the Swarm and in
    Consul: "ready: worker in Swarm 1x2y; 3 of 3 servers, leader 10.0.0.1; its updates are
    postponed".
    """
    return "; ".join(ready_message.split("; ")[2:])


def status_text(
    status: Status | None,
    columns: int,
    *,
    fix_columns: int | None = None,
    with_all_steps: bool = False,
) -> str:
    """Return what `read_status` returned as text for a terminal `columns` wide.

    A fix may be `fix_columns` wide, so that the command in it stays on one line.
    """
    if status is None:
        return "\n".join(wrap_paragraph(f"{NEVER_RAN}; {START}", columns)) + "\n"
    message = _headline(status)
    if not status["is_running"]:
        message = f"nodeagent is not running; its last status was: {message}"
    lines = wrap_paragraph(f"{status['node']}: {message}", columns)
    steps = status["steps"]
    shown = steps if with_all_steps else _steps_that_matter(status)
    heads = row_heads([(_symbol_of(step), name) for name, step in shown.items()])
    for step, head in zip(shown.values(), heads, strict=True):
        time = _time_of(step) if with_all_steps else ""
        lines += _step_lines(head, step, time, columns, fix_columns or columns)
    if status.get("notices"):
        lines += wrap_paragraph(f"note: {'; '.join(status['notices'])}", columns)
    if not with_all_steps:
        done_count = sum(step["state"] == "done" for step in steps.values())
        lines.append(f"{done_count} of {len(steps)} steps are done; --steps lists them")
    if status.get("paused"):
        lines += wrap_paragraph(pause_notice(status["paused"]), columns)
    if status.get("diagnosis"):
        lines += wrap_paragraph(f"diagnose: {status['diagnosis']}", columns)
    about = status.get("about") or {}
    if about.get("security") == "off":
        warning = "SECURITY IS OFF: nothing in this cluster is encrypted or authenticated"
        lines += wrap_paragraph(warning, columns)
    return "\n".join(lines) + "\n"


def _headline(status: Status) -> str:
    """Return the node's state without the details that its steps' rows and its notices show.

    If they may not show all of the node's message, that is returned whole: a step may have made
    progress since it was written, and 0.7.0 has its notices only there.
    """
    message, name = str(status["sentence"]), status.get("step", "")
    paused = PAUSED if status.get("paused") else ""
    if "notices" in status:
        return describe_done(paused)
    step = status["steps"].get(name)
    if step and message == describe_step(
        name, step["state"], step["sentence"], fix=step["fix"], paused=status.get("paused", "")
    ):
        return "; ".join(filter(None, (paused, f"{step['state']} at {name}")))
    return message


def _steps_that_matter(status: Status) -> dict[str, Step]:
    """Return the steps that are not done or have a reason code, and the main ones if healthy."""
    is_healthy = status["state"] in ("ready", "paused") and not status.get("step")
    shown = {}
    for name, step in status["steps"].items():
        if step["state"] == "held" or step.get("code") == "self-test-due":
            continue
        if step["state"] != "done" or step.get("code") or (is_healthy and name in MAIN_STEPS):
            shown[name] = step
    return shown


def _symbol_of(step: Step) -> str:
    return STATE_SYMBOLS["failing" if step.get("code") in FAILURE_CODES else step["state"]]


def _time_of(step: Step) -> str:
    """Return how long after the agent's start a step was first done; "" unless it is done now."""
    if step["state"] == "done" and step["done_s"] is not None:
        return f"{step['done_s']:.1f} s"
    return ""


def _step_lines(head: str, step: Step, time: str, columns: int, fix_columns: int) -> list[str]:
    """Return the row of a step, with the time at the right edge, and its fix."""
    message = step["sentence"]
    if step["state"] == "waiting":
        message = f"waiting for {message}"
    lines = wrap_row(head, message, time, columns)
    if step["fix"] and step["state"] == "done":  # commands, one on each line
        from nodeagent.core.advice import advise, render

        lines.append(f"{' ' * len(head)}fix, as root:")
        lines += render(advise("", *step["fix"].splitlines()), fix_columns, " " * 6)
    elif step["fix"]:
        lines += wrap_row(" " * len(head), f"fix: {step['fix']}", "", fix_columns)
    return lines


def pause_notice(paused: str) -> str:
    """Return the prominent notice that a paused node shows."""
    return f"NO CHANGES ARE APPLIED: {paused}; to end the pause: sudo nodeagent resume"


def status_line(status: Status | None) -> str:
    """Return this node's status in one line, from what `read_status` returned."""
    if status is None:
        return NEVER_RAN
    if not status["is_running"]:
        return "nodeagent is not running"
    return str(status["sentence"])

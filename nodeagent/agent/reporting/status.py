"""The node's status, for people and for other programs.

`StatusFile` writes it to /run/nodeagent/status.json while the agent works. `nodeagent status` reads
that file (`read_status`) and formats it (`status_text`), so it needs neither root nor a responsive
agent. docs/status.schema.json describes the JSON.

The agent itself never reads the file: what it does follows from what it observes. The rest of this
module formats text for terminals, also for `plan` and for `status --cluster`. Its imports are
light, because `status` has to answer at once.
"""

from __future__ import annotations

import json
import logging
import shutil
import sys
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from nodeagent import __build__, __version__
from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError

if TYPE_CHECKING:
    from nodeagent.agent.converge.cycle import Cycle, Preview, StepResult
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.protocols import Clock, Files

log = logging.getLogger(__name__)

SCHEMA_VERSION = 1  # of the JSON of `status`, `status --cluster` and `plan`
NEVER_RAN = "nodeagent has not run since this machine booted"
START = (
    "sudo systemctl start nodeagent, where it is installed; else sudo nodeagent install "
    "--spec FILE --secrets FILE"
)
Status = Mapping[str, Any]  # docs/status.schema.json describes it
Listener = Callable[[Status, float], None]  # gets the body, and s since the agent began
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


@dataclass
class StatusFile:
    """Writes /run/nodeagent/status.json after each change. No decision depends on the file."""

    files: Files | None  # None: nothing is written, because only the running agent may
    clock: Clock
    pid: int
    node: str  # its host name
    steps: Sequence[str]  # their names, in the order in which they are shown
    about: Mapping[str, str] = field(default_factory=dict)  # cluster, role and security
    listener: Listener | None = None
    diagnosis: str = ""  # the cause that `diagnose` found on a node that makes no progress
    _steps: dict[str, dict[str, Any]] = field(default_factory=dict)  # by name
    _node_state: dict[str, Any] = field(default_factory=dict)
    _written: str = ""  # the body as it was written last
    _write_error: str = ""  # of the last write, if that failed
    _began: float = 0.0  # by the monotonic clock
    _began_at: float = 0.0  # in s since 1970

    def __post_init__(self) -> None:
        self._began = self.clock.monotonic()
        self._began_at = round(self.clock.now(), 3)
        for name in self.steps:
            self._steps[name] = {
                "state": "held",
                "sentence": "",
                "fix": "",
                "code": "",
                "began_s": None,
                "done_s": None,
            }
        self._node_state = {
            "state": "starting",
            "sentence": "starting",
            "step": "",
            "code": "",
            "paused": "",
            "ready_s": None,
            "diagnosis": "",
        }

    def update_step(self, result: StepResult) -> None:
        """Record one step's result, and write the file if that changes it."""
        step = self._steps.setdefault(result.name, {"began_s": None, "done_s": None})
        before = dict(step)
        now_s = self._elapsed_s()
        if result.state != "held" and step["began_s"] is None:
            step["began_s"] = now_s
        if result.state == "done" and step["done_s"] is None:
            step["done_s"] = now_s
        step["state"] = result.state
        step["sentence"] = result.message
        step["fix"] = result.fix
        step["code"] = result.code
        if step != before:
            self.write()

    def update_node(self, cycle: Cycle, diagnosis: str = "") -> None:
        """Record the state of the whole node after a cycle, and the cause from `diagnose`."""
        self.diagnosis = diagnosis
        state = _node_state_name(cycle)
        if state == "ready" and self._node_state["ready_s"] is None:
            self._node_state["ready_s"] = self._elapsed_s()
        self._update_transient_steps(cycle)
        worst = cycle.worst_result
        self._node_state |= {
            "state": state,
            "sentence": cycle.message,
            "step": worst.name if worst else "",
            "code": worst.code if worst else "",
            "paused": cycle.paused,
            "diagnosis": diagnosis,
        }
        self.write()

    def _update_transient_steps(self, cycle: Cycle) -> None:
        """Show `spec` and `role` as steps, but only while the cycle has them.

        `lock` appears only in the node's message.
        """
        transient = {result.name: result for result in cycle.results}
        for name in (*self.steps, "lock"):
            transient.pop(name, None)
        shown_steps = {*self.steps, *transient}
        for name in self._steps.keys() - shown_steps:
            del self._steps[name]
        for result in transient.values():
            self.update_step(result)

    def _elapsed_s(self) -> float:
        return round(self.clock.monotonic() - self._began, 3)

    @property
    def body(self) -> dict[str, Any]:
        """The state of the node and its steps. The file is written only when this changes."""
        return {**self._node_state, "steps": self._steps}

    def write(self) -> None:
        """Write the file and call the listener, if the body has changed."""
        body = self.body
        text = json.dumps(body)
        if text == self._written:
            return
        self._written = text
        if self.files is not None:
            self._write_file(self.files, body)
        if self.listener is not None:
            elapsed_s = self.clock.monotonic() - self._began
            self.listener(body, elapsed_s)

    def _write_file(self, files: Files, body: Status) -> None:
        head = {
            "schema_version": SCHEMA_VERSION,
            "agent_version": __version__,
            "agent_build": __build__,
            "node": self.node,
            "pid": self.pid,
            "about": self.about,
            "began": self._began_at,
            "updated": round(self.clock.now(), 3),
        }
        text = json.dumps({**head, **body}) + "\n"
        try:
            files.write(paths.STATUS, text, 0o644)
            self._write_error = ""
        except HostError as error:  # the file is only for people, so the agent continues
            if str(error) != self._write_error:
                log.warning("%s", error)
            self._write_error = str(error)
            self._written = ""


def _node_state_name(cycle: Cycle) -> str:
    if cycle.paused:
        return "paused"
    if cycle.is_ready:
        return "ready"
    if cycle.is_blocked:
        return "blocked"
    return "waiting"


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
        status_text(status, columns=80)  # raises if the JSON has another shape
    except (ValueError, TypeError, KeyError, AttributeError):
        return None
    return dict(status)


def _is_alive(files: Files, pid: int) -> bool:
    """Whether the agent that wrote the status still runs.

    The lock alone does not show that, because the next agent may hold it by now.
    """
    has_process = files.exists(Path("/proc") / str(pid))
    try:
        return has_process and files.is_locked(paths.AGENT_LOCK)
    except HostError:  # the lock is root's, and this is another user
        return has_process


def status_text(status: Status | None, columns: int, *, fix_columns: int | None = None) -> str:
    """Return what `read_status` returned as text for a terminal `columns` wide.

    A fix may be `fix_columns` wide, so that the command in it stays on one line.
    """
    if status is None:
        return "\n".join(wrap_paragraph(f"{NEVER_RAN}; {START}", columns)) + "\n"
    message = _headline(status)
    if not status["is_running"]:
        message = f"nodeagent is not running; its last status was: {message}"
    lines = wrap_paragraph(f"{status['node']}: {message}", columns)
    for name, step in status["steps"].items():
        lines += _step_lines(name, step, columns, fix_columns or columns)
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
    """Return the node's message, shortened if the line of a step has the rest of it.

    "waiting at quorum: 1 of 3 servers are alive" becomes "waiting at quorum".
    """
    paused = status.get("paused")
    message = str(status["sentence"]).removeprefix(f"{paused}; ")
    name = status.get("step")
    step = status["steps"].get(name)
    if step:  # it may have made progress since the node's message was written
        short = f"{step['state']} at {name}"
        if message.startswith(f"{short}: {step['sentence']}"):
            message = short
    return f"paused; {message}" if paused else message


def _step_lines(name: str, step: Mapping[str, Any], columns: int, fix_columns: int) -> list[str]:
    """Return the row of a step, with its time at the right edge once it is done, and its fix."""
    time = ""
    if step["state"] == "done" and step["done_s"] is not None:
        time = f"{step['done_s']:.1f} s"
    head = f"  {STATE_SYMBOLS[step['state']]:2}  {name:9} "
    lines = wrap_row(head, step["sentence"], time, columns)
    if step["fix"]:
        lines += wrap_row(" " * len(head), f"fix: {step['fix']}", "", fix_columns)
    return lines


def pause_notice(paused: str) -> str:
    """Return the prominent notice that a paused node shows."""
    return f"NOTHING IS CHANGED HERE: {paused}; sudo nodeagent resume"


def status_line(status: Status | None) -> str:
    """Return this node's status in one line, from what `read_status` returned."""
    if status is None:
        return NEVER_RAN
    if not status["is_running"]:
        return "nodeagent is not running"
    return str(status["sentence"])


def wrap_row(head: str, message: str, tail: str, columns: int) -> list[str]:
    """Return the lines of a table row: `head`, the wrapped message, `tail` at the right edge."""
    tail_width = 9 if tail else 0
    width = max(columns - len(head) - tail_width, 20)
    first, *rest = _fill(message, width)
    first_line = f"{head}{first:{width}} {tail:>8}"
    indent = " " * len(head)
    return [first_line.rstrip(), *(indent + line for line in rest)]


def wrap_paragraph(message: str, columns: int) -> list[str]:
    """Wrap a message into lines, of which all but the first are indented."""
    width = max(columns - 2, 20)
    first, *rest = _fill(message, width)
    return [first, *("  " + line for line in rest)]


def _fill(message: str, width: int) -> list[str]:
    """Wrap a message, but not at hyphens, so that paths and unit names can be copied."""
    return textwrap.wrap(message, width, break_on_hyphens=False) or [""]


def plan_row(preview: Preview) -> JsonObject:
    """Return what a cycle would do in one step, for `plan_text` and `plan_json`."""
    from nodeagent.agent.converge.plan import Plan  # imported here to keep the verb `status` fast

    plan = preview.plan or Plan()
    return {
        "name": preview.name,
        "summary": plan.summary,
        "changes": [str(change) for change in plan.changes],
        "waits_for": plan.waits_for,
        "blocked": plan.blocked,
        "fix": plan.fix,
        "is_known": preview.plan is not None,
        "error": preview.error,
    }


def plan_text(
    rows: Iterable[JsonObject],
    columns: int,
    paused: str = "",
    *,
    fix_columns: int | None = None,
) -> str:
    """Return what a cycle would do, for a terminal `columns` wide.

    A fix may be `fix_columns` wide, so that the command in it stays on one line.
    """
    lines = []
    if paused:
        lines += wrap_paragraph(pause_notice(paused), columns)
    for row in rows:
        head = f"  {row['name']:9} "
        for message in _plan_messages(row):
            lines += wrap_row(head, message, "", columns)
            head = " " * len(head)  # only the first message has the step's name
        if row["is_known"] and row["blocked"]:
            lines += wrap_row(head, f"fix: {row['fix']}", "", fix_columns or columns)
    return "\n".join(lines) + "\n"


def _plan_messages(row: JsonObject) -> list[str]:
    """Return a message for each change of a step, or one that says why there is none."""
    if not row["is_known"]:
        return [row["error"] or "not known before the steps above are done"]
    if row["blocked"]:
        return [f"blocked: {row['blocked']}"]
    if row["waits_for"]:
        return [f"waits for {row['waits_for']}"]
    return row["changes"] or [f"nothing to do: {row['summary']}"]


def plan_json(rows: Iterable[JsonObject], paused: str = "") -> JsonObject:
    """Return what a cycle would do, as docs/plan.schema.json describes it."""
    steps = {}
    for row in rows:
        step = dict(row)
        name = step.pop("name")
        del step["summary"]
        steps[name] = step
    return {"schema_version": SCHEMA_VERSION, "paused": paused, "steps": steps}


class ProgressPrinter:
    """A listener that prints a line whenever a step's state or message changes."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._printed: dict[str, tuple[str, str]] = {}  # by step: its state and message

    def __call__(self, body: Status, elapsed_s: float) -> None:
        for name, step in body["steps"].items():
            state = step["state"]
            message = step["sentence"]
            is_printed = self._printed.get(name) == (state, message)
            if is_printed or state == "held":
                continue
            self._printed[name] = (state, message)
            line = f"{elapsed_s:6.1f} s  {STATE_SYMBOLS[state]:2}  {name:9} {message}"
            print(line, file=self._out, flush=True)


def columns() -> int:
    """Return how wide the terminal is; 80 where there is none."""
    if not sys.stdout.isatty():
        return 80
    return shutil.get_terminal_size((80, 24)).columns


def fix_columns() -> int | None:
    """Return the width for a fix: None in a terminal; else so wide that it stays on one line."""
    return None if sys.stdout.isatty() else 4096

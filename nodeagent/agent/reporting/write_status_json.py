"""Writes the node's status to /run/nodeagent/status.json while the agent works.

The agent itself never reads the file: what it does follows from what it observes.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from nodeagent import __build__, __version__
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.shared.reports.node_status import (
    SCHEMA_VERSION,
    Status,
)

if TYPE_CHECKING:
    from nodeagent.agent.converge.cycle import Cycle, StepResult
    from nodeagent.machine.protocols import Clock, Files

log = logging.getLogger(__name__)

Listener = Callable[[Status, float], None]  # gets the body, and s since the agent began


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

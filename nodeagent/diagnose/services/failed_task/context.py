"""What all explanations of a failed task need: its settings, its node, and the common remedies."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from string import Template
from typing import Any

from nodeagent.agent.features.service_failures.model import TaskReport
from nodeagent.agent.features.service_failures.task_error_text import (
    excerpt,
    innermost_error,
    printable,
)
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.services.explanation import (
    Explanation,
    FailedTask,
    on_node,
    rollback_command,
    update_command,
)
from nodeagent.machine.model import JsonObject

DIAGNOSE = "nodeagent diagnose"
MAX_ERROR_LENGTH = 1500  # a node can send any text, and many patterns are tried on it
STACK_LABEL = "com.docker.stack.namespace"
#: The settings that decide which program a container starts, by their keys in the Engine's API.
PROGRAM_SETTINGS = ("Image", "Command", "Args", "Mounts", "Configs", "Dir", "User", "Env")
# They replace tasks, or apply to them, but cannot make one fail.
_HARMLESS_SETTINGS = ("ForceUpdate", "Placement", "RestartPolicy", "Labels", "StopGracePeriod")


@frozen_dataclass
class Remedy:
    """Commands that mend a fault, and what the owner should know before pasting them."""

    commands: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


@frozen_dataclass
class KnownError:
    """An error that a pattern recognises, and whose explanation needs no further logic.

    The texts may have `$node`, and `$NAME` for each named group of the pattern.
    """

    kind: str
    pattern: str
    cause: str
    advice: str = ""  # what the owner has to decide or find out
    look: tuple[str, ...] = ()  # commands for the task's node
    settings: tuple[str, ...] = ()  # a rollback helps if the last update has changed one of them


class TaskContext:
    """A failed task, with the values that explanations read from it."""

    def __init__(self, failed: FailedTask) -> None:
        self._failed = failed
        self.services = failed.services
        self.service_data = failed.service
        self.service_spec = nested_object(failed.service.data, "Spec")
        self.service = printable(self.service_spec.get("Name") or "")
        self.spec = nested_object(failed.task.data, "Spec")
        self.container_spec = nested_object(self.spec, "ContainerSpec")
        self.mounts: Sequence[JsonObject] = self.container_spec.get("Mounts") or ()
        self.limits = nested_object(self.spec, "Resources", "Limits")
        self.attachments: Sequence[JsonObject] = failed.task.data.get("NetworksAttachments") or ()
        self.status = nested_object(failed.task.data, "Status")
        self.error = excerpt(printable(self.status.get("Err") or ""), MAX_ERROR_LENGTH)
        self.update_state = nested_object(failed.service.data, "UpdateStatus").get("State") or ""
        self.running_tasks = (
            nested_object(failed.service.data, "ServiceStatus").get("RunningTasks") or 0
        )
        self.node_description = failed.node.description.data
        self._hostname = excerpt(printable(self.node_description.get("Hostname") or ""))
        self.node = self._hostname or "a node that has left the Swarm"
        self.report = failed.report or TaskReport(task_id="")
        self.log_lines = failed.log_lines

    @property
    def image(self) -> str:
        """The image's name without its digest."""
        return printable(self.container_spec.get("Image") or "").partition("@")[0]

    @property
    def quoted_error(self) -> str:
        """The task's error as a line of evidence; "" if it has none."""
        return f"the task's error: {innermost_error(self.error)}" if self.error else ""

    @property
    def container_filter(self) -> str:
        """The filter for `docker ps` and `docker events` that selects the service's containers."""
        return shlex.quote(f"label=com.docker.swarm.service.name={self.service}")

    def explanation(
        self,
        kind: str,
        cause: str,
        *evidence: str,
        remedy: Remedy | None = None,
        look: Iterable[str] = (),
    ) -> Explanation:
        """Return an explanation. Empty evidence is left out, and `look` is for the task's node."""
        remedy = remedy or Remedy()
        nodes = (self._hostname,) if self._hostname else ()
        return Explanation(
            kind=kind,
            cause=cause,
            nodes=nodes,
            evidence=tuple(filter(None, (*evidence, *remedy.notes))),
            fix=remedy.commands,
            look=tuple(on_node(self.node, command) for command in look) if nodes else (),
        )

    def explain_known(
        self, table: Iterable[KnownError], error: str, *evidence: str, **values: str
    ) -> Explanation | None:
        """Explain an error by the first row that matches. `values` are more names for its texts."""
        for known in table:
            match = re.search(known.pattern, error)
            if match is None:
                continue
            for name, text in match.groupdict("").items():
                values[name] = excerpt(text)
            values["node"] = self.node
            quoted = {name: shlex.quote(text) for name, text in values.items()}
            return self.explanation(
                known.kind,
                Template(known.cause).safe_substitute(values),
                *evidence,
                Template(known.advice).safe_substitute(values),
                remedy=self.rollback(*known.settings) if known.settings else None,
                look=[Template(command).safe_substitute(quoted) for command in known.look],
            )
        return None

    def changed_settings(self) -> list[str]:
        """Return the keys of the task's settings that the service's last update has changed."""
        previous_spec = nested_object(self._failed.service.data, "PreviousSpec")
        if not previous_spec:
            return []
        before = _task_settings(previous_spec)
        after = _task_settings(self.service_spec)
        keys = {*before, *after}.difference(_HARMLESS_SETTINGS)
        return sorted(key for key in keys if before.get(key) != after.get(key))

    def rollback(self, *settings: str) -> Remedy | None:
        """Return a rollback if it would change one of these settings; with none given, any."""
        changed = [key for key in self.changed_settings() if key in settings or not settings]
        if not self._failed.can_roll_back or not changed:
            return None
        if self.update_state.startswith("rollback"):
            return None
        note = f"the service's last update has changed: {', '.join(changed)}"
        return Remedy((rollback_command(self.service),), (note,))

    def update(self, *flags: str) -> Remedy | None:
        """Return a change of the service's spec, which also replaces tasks that were given up.

        Returns None if the task is of another spec, as it is after a rollback.
        """
        of_task = _task_settings({"TaskTemplate": self.spec})
        of_service = _task_settings(self.service_spec)
        for key in ("Image", "Command", "Args", "Healthcheck", "Resources"):
            if of_task.get(key) != of_service.get(key):
                return None
        notes = []
        if STACK_LABEL in nested_object(self.service_spec, "Labels"):
            notes.append("change the stack's file too, or the next deployment undoes the fix")
        if self.running_tasks:
            notes.append("the fix also replaces the tasks that run")
        return Remedy((update_command(self.service, *flags),), tuple(notes))

    def repair_node(self, command: str) -> Remedy | None:
        """Return a command for the task's node, and what it takes to start tasks after that."""
        if not self._hostname:
            return None
        repair = on_node(self.node, command)
        policy = nested_object(self.spec, "RestartPolicy")
        if policy.get("Condition") == "none" or policy.get("MaxAttempts"):
            note = "its restart policy lets the Swarm give up, so the fix starts the tasks again"
            if self.running_tasks:
                note += ", also those that run"
            return Remedy((repair, update_command(self.service, "--force")), (note,))
        if self.update_state == "paused":
            # Any update resumes a paused one, and this one leaves up-to-date tasks alone.
            return Remedy(
                (repair, update_command(self.service)), ("the fix resumes the paused update",)
            )
        return Remedy((repair,))


def _task_settings(service_spec: JsonObject) -> JsonObject:
    """Return all that a service's spec says about its tasks, as one flat object."""
    settings = dict(nested_object(service_spec, "TaskTemplate"))
    settings.update(settings.pop("ContainerSpec", None) or {})
    settings["Ports"] = nested_object(service_spec, "EndpointSpec").get("Ports")
    return {key: _without_empty_values(value) for key, value in settings.items()}


def _without_empty_values(value: Any) -> Any:
    """Return None for a value that says nothing, since clients differ in what they leave out."""
    if isinstance(value, dict):
        members = {key: _without_empty_values(member) for key, member in value.items()}
        value = {key: member for key, member in members.items() if member is not None}
    return value or None

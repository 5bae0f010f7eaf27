"""The values that explanations read from a failed task, and the fixes that they share."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from string import Template
from typing import Any

from nodeagent.agent.features.service_failures.records import TaskReport, excerpt, printable
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.engine.facts import innermost_error
from nodeagent.diagnose.services import writers
from nodeagent.diagnose.services.failures import (
    Explanation,
    FailedTask,
    on_node,
    rollback_command,
    update_command,
)
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmService, TaskTemplate
from nodeagent.shared.findings import Remedy
from nodeagent.shared.fixes import Fix, node_place
from nodeagent.shared.service_state import LONG_RUN_S
from nodeagent.shared.swarm_listing import SwarmListing

DIAGNOSE = "nodeagent diagnose"
MAX_ERROR_IN_CAUSE = 160
MAX_ERROR_LENGTH = 1500  # a node can send any text, and many patterns are tried on it
#: The settings that decide which program a container starts, by their keys in the Engine's API.
PROGRAM_SETTINGS = ("Image", "Command", "Args", "Mounts", "Configs", "Dir", "User", "Env")
# They replace tasks, or apply to them, but cannot make one fail.
_HARMLESS_SETTINGS = ("ForceUpdate", "Placement", "RestartPolicy", "Labels", "StopGracePeriod")


@frozen_dataclass
class KnownError:
    """An error that a pattern recognises, and whose explanation needs no further logic.

    The texts may have `$node`, `$image`, `$error`, and `$NAME` for each named group of the pattern.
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
        self.service = failed.service
        self.service_name = printable(failed.service.name)
        self.template = failed.task.template  # after an update it is not the service's
        self.attachments = failed.task.attachments
        self.state = failed.task.state
        self.message = failed.task.message
        self.error = excerpt(printable(failed.task.error), MAX_ERROR_LENGTH)
        self.node_description = failed.node.description
        self._hostname = excerpt(printable(self.node_description.hostname))
        self.node = self._hostname or "a node that has left the Swarm"
        self.report = failed.report or TaskReport(task_id="")
        self.user = self.report.user or self.template.user  # "" for root, or if it is not known
        self.log_lines = failed.log_lines

    @property
    def image(self) -> str:
        """The image's name without its digest."""
        return printable(self.template.image).partition("@")[0]

    @property
    def stack(self) -> str:
        """What to deploy again, for a sentence."""
        return f"the stack {printable(self.service.stack)}" if self.service.stack else "its stack"

    @property
    def quoted_error(self) -> str:
        """The task's error as a line of evidence; "" if it has none."""
        return f"the task's error: {innermost_error(self.error)}" if self.error else ""

    @property
    def container_filter(self) -> str:
        """The filter for `docker ps` and `docker events` that selects the service's containers."""
        return f"label=com.docker.swarm.service.name={self.service_name}"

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
            fix=remedy.fix,
            look=tuple(on_node(self.node, command) for command in look) if nodes else (),
        )

    def explain_known(
        self, table: Iterable[KnownError], error: str = "", *evidence: str, **values: str
    ) -> Explanation | None:
        """Explain an error, by default the task's, by the first row that matches.

        `values` are more names for its texts.
        """
        innermost = innermost_error(self.error)
        values |= {"node": self.node, "image": self.image}
        values["error"] = excerpt(innermost, MAX_ERROR_IN_CAUSE)
        for known in table:
            match = re.search(known.pattern, error or self.error)
            if match is None:
                continue
            for name, text in match.groupdict("").items():
                values[name] = excerpt(text)
            cause = Template(known.cause).safe_substitute(values)
            quoted = {name: shell_command(text) for name, text in values.items()}
            return self.explanation(
                known.kind,
                cause,
                *evidence,
                "" if error or innermost in cause else self.quoted_error,
                Template(known.advice).safe_substitute(values),
                remedy=self.rollback(*known.settings) if known.settings else None,
                look=[Template(command).safe_substitute(quoted) for command in known.look],
            )
        return None

    def changed_settings(self) -> list[str]:
        """Return the keys of the task's settings that the service's last update has changed."""
        if not self.service.previous:
            return []
        previous = SwarmService.with_spec(self.service.previous)
        before = {**_settings(previous.template), "Ports": previous.ports}
        after = {**_settings(self.service.template), "Ports": self.service.ports}
        keys = {*before, *after}.difference(_HARMLESS_SETTINGS)
        return sorted(key for key in keys if before.get(key) != after.get(key))

    def rollback(self, *settings: str) -> Remedy | None:
        """Return a rollback if it would change one of these settings; with none given, any."""
        changed = [key for key in self.changed_settings() if key in settings or not settings]
        if not self._failed.can_roll_back or not changed:
            return None
        if self.service.is_rolled_back or self.service.is_job:  # it would run the old job again
            return None
        note = f"the service's last update has changed: {', '.join(changed)}"
        return Remedy((rollback_command(self.service_name),), (note,))

    def update(self, *flags: str) -> Remedy | None:
        """Return a change of the service's spec, which also replaces tasks that were given up.

        Returns None if the task is of another spec, as it is after a rollback.
        """
        of_task = _settings(self.template)
        of_service = _settings(self.service.template)
        for key in ("Image", "Command", "Args", "Healthcheck", "Resources"):
            if of_task.get(key) != of_service.get(key):
                return None
        notes = []
        if self.service.stack:
            notes.append("change the stack's file too, or the next deployment undoes the fix")
        if self.service.running_tasks:
            notes.append("the fix also replaces the tasks that run")
        return Remedy((update_command(self.service_name, *flags),), tuple(notes))

    def repair_node(self, fix: Fix) -> Remedy | None:
        """Return a command for the task's node, and what it takes to start tasks after that."""
        if not self._hostname:
            return None
        repair = replace(fix, place=node_place(self.node))
        if self.template.restart_condition == "none" or self.template.max_restarts:
            note = "its restart policy lets the Swarm give up, so the fix starts the tasks again"
            if self.service.running_tasks:
                note += ", including those that are running"
            return Remedy((repair, update_command(self.service_name, "--force")), (note,))
        if self.service.update_state == "paused":
            # Any update resumes a paused one, and this one leaves up-to-date tasks alone.
            return Remedy(
                (repair, update_command(self.service_name)), ("the fix resumes the paused update",)
            )
        return Remedy((repair,))


def _settings(template: TaskTemplate) -> JsonObject:
    """Return a template's settings, to be compared key by key."""
    return {key: _without_empty_values(value) for key, value in template.settings.items()}


def _without_empty_values(value: Any) -> Any:
    """Return None for an empty value, since clients differ in what they leave out."""
    if isinstance(value, dict):
        members = {key: _without_empty_values(member) for key, member in value.items()}
        value = {key: member for key, member in members.items() if member is not None}
    return value or None


def with_new_tasks(service: SwarmService, explanation: Explanation, *flags: str) -> Explanation:
    """Add the update without which the Swarm would not try again, unless the fix has one."""
    if any(fix.updates_service for fix in explanation.fix):
        return explanation
    return replace(explanation, fix=(*explanation.fix, update_command(service.name, *flags)))


def can_roll_back(swarm: SwarmListing, service: SwarmService, now: float) -> bool:
    """Whether a recent update caused the failure, and the previous spec is not known to fail."""
    previous = service.previous_template
    if not previous or service.is_rolled_back or not writers.is_rollback_safe(service):
        return False
    if previous.is_same_as(service.template, but_for="ForceUpdate"):
        return False  # it was scaled, restarted, or moved by a drain
    updated_at = service.update_started_at or service.updated_at
    if now - updated_at > DAY_S and not (service.is_paused or service.is_updating):
        return False
    current = filter(service.is_current, swarm.tasks_of(service))
    if any(task.has_run and task.lifetime_s > LONG_RUN_S for task in current):
        return False
    earlier = [task for task in swarm.tasks_of(service) if task.template.is_same_as(previous)]
    if any(map(swarm.is_running, earlier)):
        return True
    return not any(task.has_ended or not task.node_id for task in earlier[-2:])

"""Finds the services and tasks that a name means: the names of `diagnose`, and those of `exec`."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.sessions import is_id_of, task_name
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import join_first
from nodeagent.shared.service_names import MAX_NAMES, find_service
from nodeagent.shared.swarm_listing import SwarmListing


@frozen_dataclass
class Selection:
    services: Sequence[SwarmService]
    stack: str = ""  # if the name is a stack's, which includes the services that it gets later
    task_prefix: str = ""  # of `SERVICE.SLOT.ID`, if the name is a replica's or a task's

    def tasks_of(self, swarm: SwarmListing, service: SwarmService) -> list[SwarmTask]:
        """Return the selected tasks of a service, including those that have ended."""
        tasks = swarm.all_tasks_of(service)
        return [task for task in tasks if _full_name(service, task).startswith(self.task_prefix)]


def select(swarm: SwarmListing, word: str) -> Selection:
    """Return what a name means; raises UsageError if it is unknown or ambiguous."""
    if word and any(service.stack == word for service in swarm.services):
        return Selection([each for each in swarm.services if word in (each.name, each.stack)], word)
    name, _, slot = word.partition(".")
    if service := find_service(name, swarm.services):
        selection = Selection([service], task_prefix=f"{service.name}.{slot}." if slot else "")
        if slot and not selection.tasks_of(swarm, service):
            raise UsageError(one_line(f"{service.name} has no task {word!r}"))
        return selection
    for task in swarm.tasks:
        service = swarm.service_of(task)
        if service.id and is_id_of(word, task):
            return Selection([service], task_prefix=_full_name(service, task))
    names = join_first(sorted({each.stack or each.name for each in swarm.services}), MAX_NAMES)
    known = f"the cluster has {names}" if names else "nothing is deployed"
    raise UsageError(one_line(f"there is no stack, service or task {word!r}; {known}"))


def _full_name(service: SwarmService, task: SwarmTask) -> str:
    """Return the name of a task's container."""
    return f"{task_name(service, task)}.{task.id}"

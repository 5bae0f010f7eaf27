"""Finds the stacks whose services or tasks run different releases. It has no side effects.

A task runs each stored release that defines its service as the task is defined. A task that
matches none was changed with Docker's client, which is not a release, so it does not count.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import JsonObject, nested_object
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService, TaskTemplate
from nodeagent.shared.records.release_records import (
    RELEASE_LABEL,
    RESULT_LABEL,
    RESULT_UP,
    StoredServices,
)
from nodeagent.shared.swarm_listing import SwarmListing


@frozen_dataclass
class MixedStack:
    name: str
    #: By the service, the releases of its tasks. Those that are the same in all are left out.
    services: Mapping[str, tuple[int, ...]]
    last_up: int  # the newest release that was up; 0 for none

    @property
    def strays(self) -> list[str]:
        """The services that run another release than the last one that was up."""
        return sorted(name for name in self.services if self.services[name] != (self.last_up,))

    def __str__(self) -> str:
        by_release = defaultdict(list)
        for service, numbers in sorted(self.services.items()):
            for number in numbers:
                by_release[number].append(service)
        parts = [f"release {it} in {', '.join(by_release[it])}" for it in sorted(by_release)]
        return one_line(f"stack {self.name} is mixed: it runs {'; and '.join(parts)}")

    def rollback_command(self, directory: str) -> str:
        words = (directory, self.name, "--to", str(self.last_up))
        return shell_command("nodeagent", "rollback", *words) if self.last_up else ""


def find_mixed(swarm: SwarmListing, configs: Iterable[JsonObject]) -> list[MixedStack]:
    """`configs` are entries of RELEASES_PATH. The listing has to have their stacks' tasks."""
    stacks: dict[str, dict[int, JsonObject]] = defaultdict(dict)
    for spec in (nested_object(each, "Spec") for each in configs):
        labels = nested_object(spec, "Labels")
        if str(labels.get(RELEASE_LABEL)).isdecimal():
            stacks[str(labels.get(STACK_LABEL))][int(labels[RELEASE_LABEL])] = spec
    services = defaultdict(list)
    for service in swarm.services:
        if not (service.is_job or service.is_one_off) and (service.replicas or service.is_global):
            services[service.stack].append(service)
    found = [_judge(name, stacks[name], services[name], swarm) for name in sorted(stacks)]
    return [each for each in found if each]


def _judge(
    stack: str,
    specs: Mapping[int, JsonObject],
    services: Sequence[SwarmService],
    swarm: SwarmListing,
) -> MixedStack | None:
    were_up = [it for it in specs if specs[it]["Labels"].get(RESULT_LABEL) == RESULT_UP]
    if max(specs) in were_up and all(each.update_state in ("", "completed") for each in services):
        return None  # the usual case, for which no release has to be read
    releases = {it: StoredServices.parse(str(specs[it].get("Data"))) for it in specs}
    matches = [(each.name, it) for each in services for it in _matches(each, releases, swarm)]
    if not matches or set.intersection(*(numbers for _, numbers in matches)):
        return None
    shown = {max(numbers) for _, numbers in matches}
    found = defaultdict(set)
    for name, numbers in matches:
        if not shown <= numbers:
            found[name].add(max(numbers))
    by_service = {name: tuple(sorted(numbers)) for name, numbers in found.items()}
    return MixedStack(stack, by_service, max(were_up, default=0))


def _matches(
    service: SwarmService, releases: Mapping[int, StoredServices], swarm: SwarmListing
) -> Iterator[set[int]]:
    """Yield the numbers of the releases that each kind of the service's tasks belongs to."""
    from nodeagent.shared.service_fields import differences  # slow to load

    def is_defined_as(template: TaskTemplate, release: StoredServices) -> bool:
        stored = release.spec_of(service.name).get("TaskTemplate")
        found = differences({"TaskTemplate": template.data}, {"TaskTemplate": stored})
        # The Swarm stores the networks' ids in place of their names.
        return all(it.part != "task" or it.name.startswith("networks ") for it in found)

    templates: list[TaskTemplate] = []
    for task in swarm.tasks_of(service):
        if swarm.is_running(task) and task.template not in templates:
            templates.append(task.template)
    if service.template not in templates:  # the Swarm keeps trying to start it
        templates.append(service.template)
    for template in templates:
        if numbers := {it for it in releases if is_defined_as(template, releases[it])}:
            yield numbers | {it for it in releases if service.name in releases[it].others}

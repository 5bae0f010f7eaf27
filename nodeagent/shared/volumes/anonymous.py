"""Finds the anonymous volumes in which tasks have data, even if they no longer run.

A Swarm gives each new task empty ones, even on the same node. Only the task's node knows the
volumes that the image declares, and whether the task has written to them. Only a manager knows the
service's own labels and its mode, so it judges the node's report again.

The Engine removes such a volume together with its task's container, which the Swarm keeps for the
last five tasks of a replica. While its data is being carried into a named volume, a container that
is never started *holds* it, so that it outlives the task and even the service.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.machine.volumes.listings import CARRY_LABEL, ListedContainer, Volume
from nodeagent.machine.volumes.new_files import search_command
from nodeagent.shared.records.volume_records import AnonymousVolume
from nodeagent.shared.volumes.mounts import classify

MAX_VOLUMES = 200  # of one node; with this limit, its report fits into a key of Consul
HOLDER_SUFFIX = "-old-data"  # follows the service's name, in a holder that a user creates

Search = Callable[[Sequence[str]], bool]  # runs a command on the node; whether it prints anything


@frozen_dataclass
class _CarryLabel:
    service: str


def find_written(
    containers: Iterable[ListedContainer],
    volumes: Mapping[str, Volume],
    search: Search,
    labels: Mapping[str, Mapping[str, str]] | None = None,
) -> tuple[AnonymousVolume, ...]:
    """Return a node's anonymous volumes that are data, and to which a task has written.

    `labels` are the services' own labels by their names, as far as the node knows them.
    """
    found: dict[str, AnonymousVolume] = {}
    searched: set[str] = set()
    for container in sorted(containers, key=_precedence):
        has_started = container.state != "created"
        service = container.service if has_started else _held_service(container)
        if not service:
            continue
        own_labels = {**container.labels, **(labels or {}).get(service, {})}
        for target, volume in _candidates(container, volumes, own_labels):
            name = volume.name
            if name not in searched and search(search_command(container, volume)):
                found[name] = AnonymousVolume(service, container.task_id, name, target)
            searched.add(name)
            if name in found and not has_started:
                found[name] = replace(found[name], is_held=True)
    kept = list(found.values())[:MAX_VOLUMES]
    return tuple(sorted(kept, key=lambda each: (each.service, each.target, each.name)))


def _precedence(container: ListedContainer) -> tuple[bool, bool]:
    """Running tasks come first, and holders last: only a task shows which files are the image's."""
    return container.state == "created", container.state not in ("running", "paused")


def _held_service(container: ListedContainer) -> str:
    """Return the service whose volumes a container holds; "" if it is not a holder."""
    if carry := json_records.parse(_CarryLabel, container.labels.get(CARRY_LABEL)):
        return carry.service
    is_holder = container.name.endswith(HOLDER_SUFFIX)
    return container.name.removesuffix(HOLDER_SUFFIX) if is_holder else ""


def _candidates(
    container: ListedContainer, volumes: Mapping[str, Volume], labels: Mapping[str, str]
) -> Iterator[tuple[str, Volume]]:
    """Yield a container's anonymous volumes that are data, each with its target."""
    service = container.as_service(labels, volumes)
    for listed, mount in zip(container.mounts, service.template.mounts, strict=True):
        volume = volumes.get(listed.volume)
        if volume is None or volume.driver != "local" or "device" in volume.options:
            continue  # its data outlives it
        if mount.is_anonymous and classify(service, mount) == "data":
            yield mount.path, volume


def is_data_of(service: SwarmService, volume: AnonymousVolume) -> bool:
    """Whether a reported volume is still data when it is judged with its service's spec."""
    return classify(service, Mount({"Type": "volume", "Target": volume.target})) == "data"

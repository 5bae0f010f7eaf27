"""Finds the anonymous volumes in which running tasks have data.

A Swarm gives each new task empty ones, even on the same node. Only the task's node knows the
volumes that the image declares, and whether the task has written to them. Only a manager knows the
service's own labels and its mode, so it judges the node's report again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.machine.volumes.new_files import search_command
from nodeagent.shared.records.volume_records import AnonymousVolume
from nodeagent.shared.volumes.mounts import classify

MAX_VOLUMES = 200  # of one node; with this limit, its report fits into a key of Consul

Search = Callable[[Sequence[str]], bool]  # runs a command on the node; whether it prints anything


def find_written(
    containers: Iterable[ListedContainer],
    volumes: Mapping[str, Volume],
    search: Search,
    labels: Mapping[str, Mapping[str, str]] | None = None,
) -> tuple[AnonymousVolume, ...]:
    """Return a node's anonymous volumes that are data, and to which a running task has written.

    `labels` are the services' own labels by their names, as far as the node knows them.
    """
    found = []
    for container in containers:
        if not container.service or container.state not in ("running", "paused"):
            continue
        own_labels = {**container.labels, **(labels or {}).get(container.service, {})}
        for target, volume in _candidates(container, volumes, own_labels):
            if search(search_command(container, volume)):
                found.append(
                    AnonymousVolume(
                        service=container.service,
                        task_id=container.task_id,
                        name=volume.name,
                        target=target,
                    )
                )
    return tuple(sorted(found, key=lambda each: (each.service, each.target)))[:MAX_VOLUMES]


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

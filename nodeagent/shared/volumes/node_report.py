"""Builds a node's report on its volumes from its Engine's listings. It has no side effects.

The agent publishes this report, and `deploy` builds a fresh one over SSH.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.records.volume_records import LocalVolumes, PlainContainer, VolumeIdentity
from nodeagent.shared.volumes import writers
from nodeagent.shared.volumes.mounts import device_of, is_concurrent, local_mounts

MAX_VOLUMES = 2000  # of one node; with these limits, a report fits into a key of Consul
MAX_CONTAINERS = 200
MAX_SERVICE_IDS = 5  # for one volume
_IDENTITY = re.compile(r"\d{1,20}\.\d{1,20}")


def identity_in(text: str) -> str:
    """Return the identity in the text of a volume's file; "" if that file is damaged."""
    return text.strip() if _IDENTITY.fullmatch(text.strip()) else ""


def named_local_volumes(volumes: Sequence[Volume]) -> list[Volume]:
    named = [each for each in volumes if not each.is_anonymous]
    return sorted((each for each in named if each.driver == "local"), key=lambda each: each.name)


def build_report(
    volumes: Sequence[Volume],
    containers: Sequence[ListedContainer],
    blocked: Collection[str],
    created: Mapping[str, str],
    restored: Mapping[str, str],
) -> LocalVolumes:
    """Return the report. `blocked` are the volumes whose directory is missing.

    `created` has the text of each volume's identity file, and `restored` is as in
    `VolumeReport`.
    """
    local = named_local_volumes(volumes)
    identities = {}
    for name in sorted(created):
        identity = identity_in(created[name])
        is_restored = restored.get(name) == identity
        identities[name] = VolumeIdentity(identity, is_restored, service_ids(name, containers))
    devices = {each.name: device_of(each.options) for each in local if each.is_bind}
    by_name = {each.name: each for each in volumes}
    plain = [_as_writer(each, by_name) for each in containers if not each.service and each.may_run]
    plain.sort(key=lambda container: container.name)
    return LocalVolumes(
        tuple(each.name for each in local if each.name not in blocked)[:MAX_VOLUMES],
        identities if len(identities) <= MAX_VOLUMES else None,
        tuple(each for each in plain if each.sources)[:MAX_CONTAINERS],
        devices,
    )


def service_ids(volume: str, containers: Sequence[ListedContainer]) -> tuple[str, ...]:
    """Return the services whose containers on this node mount a volume."""
    ids = set()
    for container in containers:
        if container.service_id and any(mount.source == volume for mount in container.mounts):
            ids.add(container.service_id)
    return tuple(sorted(ids))[:MAX_SERVICE_IDS]


def _as_writer(container: ListedContainer, volumes: Mapping[str, Volume]) -> PlainContainer:
    service = container.as_service(container.labels, volumes)
    mounts = [] if is_concurrent(service) else local_mounts(service)
    sources = {mount.source for mount in mounts if not mount.is_read_only}
    return PlainContainer(
        container.name, tuple(sorted(filter(writers.is_data, sources))), container.project
    )

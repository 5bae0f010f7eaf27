"""Names the volumes of services that are in no backup. Each command about backups says so."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.mounts_to_back_up import is_source_of
from nodeagent.shared.disruption.mounts_that_count_as_data import local_mounts
from nodeagent.shared.records.backup_records import MissingVolume

MAX_NAMES = 12  # in a sentence


def of_services(
    services: Iterable[SwarmService], backed_up: Sequence[str] = ()
) -> tuple[MissingVolume, ...]:
    """Return the mounts whose data is lost with their node: all but those with these names."""
    found = []
    for service in sorted(services, key=lambda each: each.name):
        for mount in local_mounts(service):
            if not any(is_source_of(mount.source, name) for name in backed_up):
                found.append(MissingVolume(service.name, mount.kind, mount.source))
    return tuple(dict.fromkeys(found))


def in_swarm(host: Host, backed_up: Sequence[str] = ()) -> tuple[MissingVolume, ...] | None:
    """Return those of the Swarm's services; None unless this is a manager that can list them."""
    with contextlib.suppress(HostError):
        is_running = host.systemd.unit(paths.ENGINE_UNIT).is_active  # a request would start it
        info = host.engine.info() if is_running else None
        if info is not None and info.swarm.is_manager and not info.swarm.error:
            return of_services(host.engine.swarm_services(), backed_up)
    return None


def sentence(volumes: Sequence[MissingVolume] | None) -> str:
    """Say that these are in no backup; "" if there are none. None stands for unknown ones."""
    if volumes is None:
        return "volumes are in no backup"
    if not volumes:
        return ""
    names = [f"{each.source} of {each.service}" for each in volumes[:MAX_NAMES]]
    more = f" and {len(volumes) - MAX_NAMES} more" if len(volumes) > MAX_NAMES else ""
    return f"volumes are in no backup: {', '.join(names)}{more}"

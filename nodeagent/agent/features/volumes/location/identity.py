"""Gives each volume that a task uses an identity, so that a later one of its name is noticed.

The identity is the creation time of the volume's directory, as in the tags of its snapshots. It is
kept in a file next to that directory. Docker deletes the file together with the volume, whereas a
copy of Docker's data directory includes it. A restore writes the identity of its new directory.

A volume that is a device or a bind mount has no identity: deleting it deletes no data. The agent's
sandbox cannot write to Docker's data directory, so the files are written in a transient unit.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.core import paths
from nodeagent.machine.protocols import Files, Host
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.volumes import node_report

JOB = StartTransientUnit(
    paths.IDENTIFY_VOLUMES_UNIT,
    "record the identity of the volumes that tasks use",
    (str(paths.LAUNCHER), "identify-volumes"),
    ("Restart=on-failure", "RestartSec=30", "LogLevelMax=notice"),
)


def read(files: Files, volume: Volume | None) -> str | None:
    """Return a volume's identity; None if it has none, and "" if that is not known."""
    if volume is None or not _can_have_identity(volume):
        return None
    text = files.read(_file_of(volume))
    if text is None:
        return None if files.exists(_file_of(volume).parent) else ""
    return node_report.identity_in(text)


def of_directory(files: Files, volume: Volume | None, directory: Path) -> str:
    """Return the identity for the snapshots of a volume's directory, or of a bind mount."""
    from nodeagent.machine.volumes import directories

    return read(files, volume) or directories.created(directory)


def write(files: Files, volume: Volume | None, created: str) -> None:
    if volume is not None and _can_have_identity(volume):
        files.write(_file_of(volume), f"{created}\n", 0o644)


def unidentified(
    files: Files, volumes: Sequence[Volume], containers: Sequence[ListedContainer]
) -> list[Volume]:
    """Return the volumes that a task has mounted, and that still need an identity."""
    mounted = {mount.source for each in containers if each.service for mount in each.mounts}
    used = [each for each in node_report.named_local_volumes(volumes) if each.name in mounted]
    return [
        volume
        for volume in filter(_can_have_identity, used)
        if files.exists(volume.path) and read(files, volume) is None
    ]


def identify_all(host: Host) -> None:
    """Write the missing identities; raises HostError. This must run outside the agent's sandbox."""
    from nodeagent.agent.features.volumes.transfer.blocking import exchange_lock

    with exchange_lock(host):
        volumes = [Volume(entry) for entry in host.engine.volumes()]
        for volume in unidentified(host.files, volumes, host.engine.listed_containers()):
            write(host.files, volume, of_directory(host.files, volume, volume.path))


def _can_have_identity(volume: Volume) -> bool:
    return volume.driver == "local" and "device" not in volume.options and volume.path.is_absolute()


def _file_of(volume: Volume) -> Path:
    return volume.path.with_name(paths.VOLUME_IDENTITY_NAME)

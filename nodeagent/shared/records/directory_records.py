"""The records about the users' directories on the nodes, which services use as bind mounts."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import field
from pathlib import Path
from typing import Literal

from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_records import Seconds

#: The value of a location's label while its disk is absent, so that its pinned services wait.
DISK_ABSENT = "disk-absent"

#: A node's part in a move or a restore.
Role = Literal[
    "in place",  # it has the live copy, and keeps it
    "source",  # it has the live copy, which leaves
    "target",  # whatever it has at that path is other data
]
ObstacleKind = Literal[
    "used",  # by another service, container or process
    "record",  # it contains a live copy that no service mounts
    "spelling",  # another path leads to the same files
    "mount point",
    "disk",  # it is not mounted
    "machine",  # it is or contains a part of the machine, such as a home or a mount
]


@frozen_dataclass
class DirectoryDisk:
    """The disk that some directories were on when it was last mounted."""

    mount_point: str
    sources: tuple[str, ...]  # the paths, and the volumes that are bind mounts
    places: tuple[str, ...] = ()  # of those that are wholly on it, without links
    uuid: str = ""  # as udev knows it
    file_system_id: str = ""  # from statfs(2), where that is derived from the UUID
    is_in_fstab: bool = False
    is_replaced: bool = False  # only in a report: another file system is mounted there

    @property
    def file(self) -> Path:
        """Where its node records it. The owner deletes that file to give the disk up."""
        readable = re.sub(r"[^\w.-]", "-", self.mount_point[1:], flags=re.ASCII)[:100]
        digest = hashlib.sha256(self.mount_point.encode(errors="replace")).hexdigest()[:8]
        return paths.DIRECTORY_DISKS / f"{readable}-{digest}.json"

    @property
    def problem(self) -> str:
        if self.is_replaced:
            return f"another disk is mounted at {self.mount_point}"
        return f"its disk is not mounted at {self.mount_point}"


@frozen_dataclass
class RecordedDirectories:
    """The value of `KvKeys.recorded_directories`."""

    paths: tuple[str, ...] = ()  # whose label the node has
    held: tuple[str, ...] = ()  # whose disk is absent, and whose services a label keeps pending


@frozen_dataclass
class OtherUse:
    """A path or a volume on a node that is not a part of a plan."""

    source: str
    service: str = ""  # "": it is only recorded
    is_read_only: bool = False


@frozen_dataclass
class Replacement:
    """What a move or a restore is about to replace on one node."""

    names: tuple[str, ...]
    role: Role
    services: tuple[str, ...] | None  # of the plan; None: the servers' release does not say
    # The directories of the volumes that are bind mounts, which the node may not have yet.
    devices: Mapping[str, str] = field(default_factory=dict)
    others: tuple[OtherUse, ...] = ()  # that may have no container at the moment


@frozen_dataclass
class Obstacle:
    """Why a directory does not belong wholly to the services of a plan."""

    name: str
    kind: ObstacleKind
    reason: str  # completes "it cannot be replaced, because …"
    spelled: str = ""  # for `spelling` and `record`: the other path
    respelled: str = ""  # and the same files, by a path that begins like `name`


@frozen_dataclass
class DirectoryCheck:
    """The value of `KvKeys.directory_check`: a command's question, and then the node's answer."""

    replacement: Replacement
    asked_at: Seconds
    is_answered: bool = False
    obstacles: tuple[Obstacle, ...] = ()
    with_files: tuple[str, ...] = ()  # the names at which the node has files
    error: str = ""

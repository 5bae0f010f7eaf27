"""Checks that the disks with this node's data are mounted.

A disk that is missing at boot leaves an empty directory, and the Engine starts on that. If it
joined the Swarm, it would be a new node with the old one's name and labels, and a database that is
pinned to them would start empty. So the step `identity` runs this check before anything else.

The expected mounts are known from systemd, which has a unit for each line of fstab(5). Disks that
ZFS or a script mounts are known from `paths.DISKS`, where a node records which disks its data is
on. That file is in /etc, because `paths.STATE` can be on the missing disk.

A node that has its data is never delayed, whatever fstab contains. The reasons are in
docs/decisions.md#a-missing-disk.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import Annotated

from nodeagent.agent.converge.changes import RemoveFile, RestartUnit, WriteFile
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import json_records, json_text, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import DiskMount
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import in_words, restarts_engine_in_words

CONTAINERD_CONFIG = Path("/etc/containerd/config.toml")
CONTAINERD_ROOT = Path("/var/lib/containerd")  # where Engine 29 keeps images and layers
_FIX_IF_DATA_IS_LOST = (
    f"if that data is permanently lost: rm {paths.DISKS}, and this node joins as a new one"
)


@frozen_dataclass
class DataDisk:
    """The disk that a directory was on when this node was last healthy."""

    mount_point: Annotated[str, json_records.Key("place")]
    disk: str  # the device or file system, named as in `DiskMount`


@frozen_dataclass
class DisksState:
    """The directories in which this node keeps its data, and what is known of their disks."""

    mounts: Mapping[Path, Sequence[DiskMount]] = field(default_factory=dict)  # by directory
    recorded: Mapping[Path, DataDisk] = field(default_factory=dict)  # by directory
    has_identity: bool = True
    has_consul_data: bool = True
    has_swarm_state: bool = True  # the Engine's data shows that it is in a Swarm
    has_containers: bool = True
    # By unit, the disk that was mounted over the unit's files after it had started:
    late_mounts: Mapping[str, DiskMount] = field(default_factory=dict)
    containers: Sequence[str] = ()  # the Engine's containers, if it is one of those units

    def is_disk_missing(self, directory: Path) -> bool:
        """Whether nothing is mounted any more at this directory's recorded mount point."""
        disk = self.recorded.get(directory)
        if disk is None:
            return False
        mount_points = [
            str(mount.mount_point) for mount in self.mounts[directory] if mount.is_mounted
        ]
        return disk.mount_point not in mount_points

    def has_data(self, directory: Path) -> bool:
        """Whether a directory contains the data that this node has stored in it."""
        if directory == paths.STATE:
            return self.has_identity
        if self.is_disk_missing(directory):  # the files that are there may have been created since
            return self.has_swarm_state and directory != paths.CONSUL_DATA
        if directory == paths.CONSUL_DATA:
            return self.has_consul_data
        return self.has_swarm_state or self.has_containers


def observe(host: Host) -> DisksState:
    """Observe this node's data disks; the Engine is queried only if one was mounted late."""
    data_root = swarm_mode.data_root(host)
    containerd_root = parse_containerd_root(host.files.read(CONTAINERD_CONFIG))
    # The files come first, because accessing them triggers systemd's automounts.
    has_identity = host.files.exists(paths.IDENTITY)
    has_swarm = host.files.exists(data_root / swarm_mode.SWARM_STATE)
    containers = host.files.names(data_root / "containers")
    consul_files = host.files.names(paths.CONSUL_DATA)
    state = DisksState(
        mounts=host.systemd.mounts(paths.STATE, paths.CONSUL_DATA, data_root, containerd_root),
        recorded=_parse_record(host.files.read(paths.DISKS)),
        has_identity=has_identity,
        has_consul_data=bool(consul_files),
        has_swarm_state=has_swarm,
        has_containers=bool(containers),
    )
    directories_by_unit = {
        paths.CONTAINERD_UNIT: containerd_root,
        paths.SYSTEM_ENGINE_UNIT: paths.STATE,
        paths.CONSUL_UNIT: paths.CONSUL_DATA,
        paths.ENGINE_UNIT: data_root,
    }
    return _with_late_mounts(host, state, directories_by_unit)


def _with_late_mounts(
    host: Host, state: DisksState, directories_by_unit: Mapping[str, Path]
) -> DisksState:
    """Add the daemons that still use files which a later mount has hidden.

    An Engine that is in a Swarm is left alone, because the files that it uses are this node's data.
    The same applies to its containerd, which after a restart would end the containers that it does
    not find.
    """

    def late_mount(unit_name: str) -> DiskMount | None:
        mounted = [each for each in state.mounts[directories_by_unit[unit_name]] if each.is_mounted]
        if not mounted:
            return None
        unit = host.systemd.unit(unit_name)
        later = [each for each in mounted if unit.main_started_at_s < each.mounted_at_s]
        return later[-1] if later and unit.is_active else None

    units_left_alone = {paths.ENGINE_UNIT, paths.CONTAINERD_UNIT}
    containers: Sequence[str] = ()
    if late_mount(paths.ENGINE_UNIT):
        engine = host.engine.info()
        if engine is not None and engine.swarm.state == "inactive":
            units_left_alone = set()
            containers = sorted(host.engine.log_settings())
    late = {}
    for unit_name in directories_by_unit:
        if unit_name not in units_left_alone and (mount := late_mount(unit_name)):
            late[unit_name] = mount
    return replace(state, late_mounts=late, containers=containers)


def parse_containerd_root(config: str | None) -> Path:
    """Return the directory in which containerd keeps images, given the text of its config.toml.

    `root` is a top-level key, so it comes before the first table. Python 3.10 has no TOML parser.
    """
    before_tables = re.split(r"^\s*\[", config or "", maxsplit=1, flags=re.M)[0]
    root = re.search(r"""^\s*root\s*=\s*(["'])(/.*?)\1""", before_tables, re.M)
    return Path(root[2]) if root else CONTAINERD_ROOT


# -- Missing and late disks


def check_missing_disks(state: DisksState) -> Plan | None:
    """Wait or block if a data disk is missing; None if the node has its data, or never had any."""
    for directory, mounts in state.mounts.items():
        if state.has_data(directory):
            continue
        for mount in mounts:
            if not mount.is_mounted:
                return _await_mount(mount)
        disk = state.recorded.get(directory)
        if disk is None:
            continue
        if state.is_disk_missing(directory):
            command = shell_command("mount", disk.disk, disk.mount_point)
            return block(
                f"the disk with this node's data is not mounted: it was {disk.disk} at "
                f"{disk.mount_point}",
                fix=f"{command}; {_FIX_IF_DATA_IS_LOST}",
            )
        current = _innermost_disk(mounts)
        if current is not None and _is_other_disk(disk, current):
            return block(
                f"this node's data was on {disk.disk}; now {current.disk} is mounted at "
                f"{current.mount_point}, and has none of it",
                fix=restarts_engine_in_words(
                    f"mount {disk.disk} there, and restart docker.service; {_FIX_IF_DATA_IS_LOST}"
                ),
            )
    return None


def _await_mount(mount: DiskMount) -> Plan:
    """Wait or block for a mount that is configured for systemd, but not mounted."""
    if mount.is_pending:
        return wait(
            f"{mount.disk} to be mounted at {mount.mount_point}, where this node's data belongs"
        )
    start = shell_command("systemctl", "start", mount.mount_point)
    return block(
        f"the disk with this node's data is not mounted: {mount.disk} at {mount.mount_point}",
        fix=f"{start}; if that disk is permanently gone: remove it from "
        f"{mount.source_file}, and systemctl daemon-reload",
    )


def _is_other_disk(before: DataDisk, now: DataDisk) -> bool:
    """Whether these are certainly different disks: a name like /dev/sdb can change at boot."""
    names = (before.disk, now.disk)
    return before.disk != now.disk and not any(name.startswith("/dev/") for name in names)


def restart_for_late_mounts(state: DisksState) -> Plan | None:
    """Restart the daemons that started before their disk was mounted; None if there are none.

    Blocks if the Engine has created containers meanwhile: they are the owner's, and would be hidden
    after the restart.
    """
    if not state.late_mounts:
        return None
    if state.containers:
        names = ", ".join(state.containers)
        restart = shell_command("systemctl", "restart", *state.late_mounts)
        return block(
            "the Engine has started before the disk with its data was mounted, and has created "
            f"containers outside that disk: {names}",
            fix=in_words(f"when their contents are no longer needed: {restart}", "restarts"),
        )
    restarts = []
    for unit, mount in state.late_mounts.items():
        reason = f"{mount.disk} was mounted at {mount.mount_point} after its start"
        restarts.append(RestartUnit(unit, reason))
    return change(*restarts)


# -- The record


def update_record(state: DisksState) -> Plan | None:
    """Record which disks this node's data is on, or will be on; None if that is up to date."""
    disks = {}
    for directory, mounts in state.mounts.items():
        disk = _innermost_disk(mounts)
        if disk is not None:
            disks[directory] = disk
    if disks == state.recorded:
        return None
    if not disks:
        return change(RemoveFile(paths.DISKS))
    data = {str(directory): json_records.to_json(disk) for directory, disk in disks.items()}
    text = json.dumps(data, indent=2)
    return change(WriteFile(paths.DISKS, f"{text}\n", 0o600))


def _innermost_disk(mounts: Sequence[DiskMount]) -> DataDisk | None:
    """Return the disk that a directory is on; None for the root file system."""
    mounted = [mount for mount in mounts if mount.is_mounted]
    if not mounted:
        return None
    return DataDisk(str(mounted[-1].mount_point), mounted[-1].disk)


def _parse_record(text: str | None) -> dict[Path, DataDisk]:
    """Return the recorded disks by directory; a damaged record counts as empty."""
    recorded = {}
    try:
        for directory, disk in json_text.parse(text or "{}").items():
            recorded[Path(directory)] = json_records.from_json(DataDisk, disk)
    except (ValueError, AttributeError):
        return {}
    return recorded

"""Whether the disks are mounted that this node's data lies on.

A disk that is away at boot leaves an empty directory, and the Engine starts on that. If it joined
the Swarm, it would be a new node under the old one's name and with its labels, and a database that
is pinned to them would begin empty. So the step `identity` asks here before anything else is done.

What belongs where is known from systemd, which has a unit for each line of fstab(5). Disks that ZFS
or a script mounts are known from `paths.DISKS`, where a node notes on which disks it is. That file
is in /etc, because `paths.STATE` can be what is away.

A node that has its data is never held up, whatever fstab says. The reasons are in
docs/decisions/0021-a-disk-that-is-away.md.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import RemoveFile, RestartUnit, WriteFile
from nodeagent.converge.plan import Plan, block, change, wait
from nodeagent.machine import json_text
from nodeagent.machine.model import Mount
from nodeagent.machine.protocols import Host
from nodeagent.steps.swarm import mode

CONTAINERD_UNIT = "containerd.service"
CONTAINERD_CONFIG = Path("/etc/containerd/config.toml")
CONTAINERD_ROOT = Path("/var/lib/containerd")  # where Engine 29 keeps images and layers
_GIVE_UP = f"if that data is lost for good: rm {paths.DISKS}, and this node joins as a new one"


@dataclass(frozen=True)
class Disk:
    """Where a directory lay when this node was last well."""

    place: str  # where the disk was mounted
    disk: str  # as `Mount.disk`


@dataclass(frozen=True)
class DisksState:
    """The directories in which this node keeps its data, and what is known of their disks."""

    mounts: Mapping[Path, Sequence[Mount]] = field(default_factory=dict)  # by directory
    recorded: Mapping[Path, Disk] = field(default_factory=dict)  # by directory
    has_identity: bool = True
    has_consul: bool = True  # Consul's data
    has_swarm: bool = True  # the Engine's data has a membership in a Swarm
    has_containers: bool = True
    # By unit, the disk that was mounted over its files after its start:
    late: Mapping[str, Mount] = field(default_factory=dict)
    containers: Sequence[str] = ()  # of the Engine, if it is among them

    def is_away(self, directory: Path) -> bool:
        """Whether nothing is mounted any more where this directory's disk was."""
        disk = self.recorded.get(directory)
        if disk is None:
            return False
        places = [str(mount.place) for mount in self.mounts[directory] if mount.is_mounted]
        return disk.place not in places

    def has_data(self, directory: Path) -> bool:
        """Whether a directory has what this node has kept in it."""
        if directory == paths.STATE:
            return self.has_identity
        if self.is_away(directory):  # what is there may have come since
            return self.has_swarm and directory != paths.CONSUL_DATA
        if directory == paths.CONSUL_DATA:
            return self.has_consul
        return self.has_swarm or self.has_containers


def observe(host: Host) -> DisksState:
    """Look at the disks of this node's data; the Engine is asked only if one has come late."""
    data_root = mode.data_root(host)
    containerd_root = root_of_containerd(host.files.read(CONTAINERD_CONFIG))
    # The files come first: to look at them mounts what systemd mounts on demand.
    has_identity = host.files.exists(paths.IDENTITY)
    has_swarm = host.files.exists(data_root / mode.SWARM_STATE)
    containers = host.files.names(data_root / "containers")
    consul_files = host.files.names(paths.CONSUL_DATA)
    state = DisksState(
        mounts=host.systemd.mounts(paths.STATE, paths.CONSUL_DATA, data_root, containerd_root),
        recorded=_parse(host.files.read(paths.DISKS)),
        has_identity=has_identity,
        has_consul=bool(consul_files),
        has_swarm=has_swarm,
        has_containers=bool(containers),
    )
    users = {
        CONTAINERD_UNIT: containerd_root,
        paths.SYSTEM_ENGINE_UNIT: paths.STATE,
        paths.CONSUL_UNIT: paths.CONSUL_DATA,
        paths.ENGINE_UNIT: data_root,
    }
    return _with_late_disks(host, state, users)


def _with_late_disks(host: Host, state: DisksState, users: Mapping[str, Path]) -> DisksState:
    """Add which daemons go on with files that a disk has hidden since they started.

    An Engine that is in a Swarm is left alone, as what it has is what this node has. So is its
    containerd, which would end the containers that it does not find.
    """
    late = {}
    for unit_name, directory in users.items():
        for mount in state.mounts[directory]:
            if not mount.is_mounted:
                continue
            unit = host.systemd.unit(unit_name)
            if unit.is_active and unit.process_s < mount.since_s:
                late[unit_name] = mount
    containers: Sequence[str] = ()
    if paths.ENGINE_UNIT in late:
        engine = host.engine.info()
        if engine is None or engine.swarm.state != "inactive":
            del late[paths.ENGINE_UNIT]
        else:
            containers = sorted(host.engine.log_settings())
    if paths.ENGINE_UNIT not in late:
        late.pop(CONTAINERD_UNIT, None)
    return replace(state, late=late, containers=containers)


def root_of_containerd(config: str | None) -> Path:
    """Return the directory in which containerd keeps images, by the text of its config.toml.

    `root` is a key of the whole file, so it stands before the first table. There is no parser for
    TOML in Python 3.10.
    """
    before_tables = re.split(r"^\s*\[", config or "", maxsplit=1, flags=re.M)[0]
    root = re.search(r"""^\s*root\s*=\s*(["'])(/.*?)\1""", before_tables, re.M)
    return Path(root[2]) if root else CONTAINERD_ROOT


# -- what keeps a node from its data


def find_trouble(state: DisksState) -> Plan | None:
    """Return what keeps this node from its data; None if it has it, or never had any."""
    for directory, mounts in state.mounts.items():
        if state.has_data(directory):
            continue
        for mount in mounts:
            if not mount.is_mounted:
                return _mount_missing(mount)
        disk = state.recorded.get(directory)
        if disk is None:
            continue
        if state.is_away(directory):
            return block(
                f"the disk with this node's data is not mounted: it was {disk.disk} at "
                f"{disk.place}",
                fix=f"mount {disk.disk} {shlex.quote(disk.place)}; {_GIVE_UP}",
            )
        current = _innermost(mounts)
        if current is not None and _is_other_disk(disk, current):
            return block(
                f"this node's data was on {disk.disk}; now {current.disk} is mounted at "
                f"{current.place}, and has none of it",
                fix=f"mount {disk.disk} there, and restart docker.service; {_GIVE_UP}",
            )
    return None


def _mount_missing(mount: Mount) -> Plan:
    """A file tells systemd what belongs there."""
    if mount.is_awaited:
        return wait(f"{mount.disk} to be mounted at {mount.place}, where this node's data belongs")
    place = shlex.quote(str(mount.place))
    return block(
        f"the disk with this node's data is not mounted: {mount.disk} at {mount.place}",
        fix=f"systemctl start {place}; if that disk is gone for good: take it out of {mount.file}, "
        "and systemctl daemon-reload",
    )


def _is_other_disk(before: Disk, now: Disk) -> bool:
    """Whether these are two disks for certain: a name such as /dev/sdb can change at each boot."""
    names = (before.disk, now.disk)
    return before.disk != now.disk and not any(name.startswith("/dev/") for name in names)


def use_late_disks(state: DisksState) -> Plan | None:
    """Have daemons that were there before their disk start again; None if there are none.

    Containers that the Engine has made meanwhile are the owner's, and would be out of his sight.
    """
    if not state.late:
        return None
    if state.containers:
        names = ", ".join(state.containers)
        units = " ".join(state.late)
        return block(
            "the Engine has started before the disk with its data was mounted, and has made "
            f"containers beside that: {names}",
            fix=f"once nobody needs what is in them: systemctl restart {units}",
        )
    restarts = []
    for unit, mount in state.late.items():
        reason = f"{mount.disk} was mounted at {mount.place} after its start"
        restarts.append(RestartUnit(unit, reason))
    return change(*restarts)


# -- the record


def keep_record(state: DisksState) -> Plan | None:
    """Write down on which disks this node's data lies, or will lie; None if that is known."""
    disks = {}
    for directory, mounts in state.mounts.items():
        disk = _innermost(mounts)
        if disk is not None:
            disks[directory] = disk
    if disks == state.recorded:
        return None
    if not disks:
        return change(RemoveFile(paths.DISKS))
    data = {str(directory): asdict(disk) for directory, disk in disks.items()}
    text = json.dumps(data, indent=2)
    return change(WriteFile(paths.DISKS, f"{text}\n", 0o600))


def _innermost(mounts: Sequence[Mount]) -> Disk | None:
    """Return the disk that a directory is on; None for the one with the machine's root."""
    mounted = [mount for mount in mounts if mount.is_mounted]
    if not mounted:
        return None
    return Disk(str(mounted[-1].place), mounted[-1].disk)


def _parse(text: str | None) -> dict[Path, Disk]:
    """Return the record; one that cannot be read is as good as none."""
    recorded = {}
    try:
        for directory, disk in json_text.parse(text or "{}").items():
            recorded[Path(directory)] = Disk(str(disk["place"]), str(disk["disk"]))
    except (ValueError, TypeError, KeyError, AttributeError):
        return {}
    return recorded

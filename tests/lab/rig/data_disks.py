"""Data disks of machines, which can be away at a boot.

A disk is a file with a file system of its own, which a loop device makes a disk of. It is away
while the file has another name: mount(8) then fails as it does where a disk was not attached.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, run, wait_until
from tests.lab.rig.lab import Machine

DISK = "var/lib/docker/NAME.img"
MOUNT_POINT = "/srv/data"
DATA = f"{MOUNT_POINT}/docker/volumes/db/_data/rows"
FSTAB = f"/{DISK} {MOUNT_POINT} ext4 loop,nofail 0 0\n"
UNIT = f"""\
[Unit]
DefaultDependencies=no
Requires=disk.service
After=disk.service

[Mount]
What=/{DISK}
Where={MOUNT_POINT}
Type=ext4
Options=loop

[Install]
WantedBy=multi-user.target
"""
#: Has the mount unit wait for its disk, as systemd does by itself for a device.
WAIT_FOR_DISK = f"""\
[Unit]
DefaultDependencies=no
After=systemd-tmpfiles-setup-dev.service

[Service]
Type=oneshot
ExecStart=sh -c 'until [ -e /{DISK} ]; do sleep 0.1; done'
"""
#: A container has no device files for loop devices. tmpfiles.d(5) makes them at boot.
LOOP_DEVICES = "".join(
    f"b! /dev/loop{number} 0600 root root - 7:{number}\n" for number in range(64)
)
LOOP_CONF = "/etc/tmpfiles.d/loop.conf"


@dataclass(frozen=True)
class Disk:
    """A disk for a user's files, which /etc/fstab mounts with `nofail`."""

    machine: Machine
    mount_point: str

    @classmethod
    def add(cls, machine: Machine, mount_point: str) -> Disk:
        """Give a running machine an empty disk, and mount it."""
        disk = cls(machine, mount_point)
        _format(machine, disk._file)
        file = disk._file.relative_to(machine.volumes)
        machine.sh(
            f"systemd-tmpfiles --create --boot {LOOP_CONF}; mkdir -p {mount_point}; "
            f"echo '/{file} {mount_point} ext4 loop,nofail 0 0' >>/etc/fstab; "
            f"systemctl daemon-reload; mount {mount_point}"
        )
        return disk

    @property
    def is_mounted(self) -> bool:
        return self.machine.run("mountpoint", self.mount_point, check=False).returncode == 0

    def detach(self) -> None:
        """Make the next attempt to mount it fail."""
        self._file.rename(self._file.with_suffix(".away"))

    def attach(self) -> None:
        self._file.with_suffix(".away").rename(self._file)

    @property
    def _file(self) -> Path:
        return disk_of(self.machine).with_stem(self.machine.id + self.mount_point.replace("/", "-"))


def own(machine: Machine, text: str) -> str:
    """The text with the machine's own name for its disk.

    For a file that is away, mount(8) takes any loop device of the box with a file of that name.
    """
    return text.replace("NAME", machine.id)


def disk_of(machine: Machine) -> Path:
    return machine.volumes / own(machine, DISK)


def attach_disk(machine: Machine, *, by_fstab: bool) -> None:
    """Give a new machine a formatted disk, and have its Engine keep all data there."""
    _format(machine, disk_of(machine))
    machine.write(str(paths.DAEMON_JSON), f'{{"data-root": "{MOUNT_POINT}/docker"}}\n')
    if by_fstab:
        machine.write("/etc/fstab", own(machine, FSTAB))
        return
    unit = paths.UNITS / "srv-data.mount"
    machine.write(str(unit), own(machine, UNIT))
    machine.write(str(paths.UNITS / "disk.service"), own(machine, WAIT_FOR_DISK))
    wants = machine.root / "etc/systemd/system/multi-user.target.wants"
    wants.mkdir(exist_ok=True)
    (wants / unit.name).symlink_to(unit)


def _format(machine: Machine, file: Path) -> None:
    run("truncate", "--size=2G", file)
    run("mkfs.ext4", "-q", file, timeout_s=60)
    machine.write(LOOP_CONF, f"c! /dev/loop-control 0600 - - - 10:237\n{LOOP_DEVICES}")


def away(machine: Machine) -> Path:
    return disk_of(machine).with_suffix(".away")


def wait_identity(machine: Machine, state: str) -> dict[str, str]:
    """Return what the step `identity` says of a node once it is in this state."""

    def identity() -> dict[str, str] | Waiting:
        steps = cluster.status(machine).get("steps", {})
        step = dict(steps.get("identity", {}))
        return step if step.get("state") == state else Waiting(str(step))

    return wait_until(identity, cluster.READY_TIMEOUT_S, f"{machine.name} to miss its disk")

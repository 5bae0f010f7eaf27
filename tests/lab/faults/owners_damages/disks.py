"""Mounts and what is on them. Only the owner's small disks and /tmp's own tmpfs are filled."""

from __future__ import annotations

from collections.abc import Iterator

from tests.lab.clusters.owners_pair import (
    LEDGER,
    NEW_CONTAINER,
    SOURCES,
    THUMBNAILS,
    Proof,
    takes_a_write,
)
from tests.lab.faults.owners_damages.damage import OwnersDamage

KIND = "mounts"
#: The owner's disks, the container that uses each, and the proof that it serves.
DISKS = (("/srv/data", "ledger", LEDGER), ("/srv/cache", "thumbnails", THUMBNAILS))


def every() -> Iterator[OwnersDamage]:
    for disk, container, proof in DISKS:
        yield from _away(disk, container, proof)
        yield from _full(disk)
    yield from _over_the_system()


def _away(disk: str, container: str, serves: Proof) -> Iterator[OwnersDamage]:
    writes = takes_a_write(disk)
    stop, start = f"docker stop {container}", f"docker start {container}"
    unit = f"{disk[1:].replace('/', '-')}.mount"
    keep = "cp -a /etc/fstab /root/fstab"
    restore = (
        f"{stop}; umount {disk}; umount {disk}; findmnt {disk} || find {disk} -xdev -type d "
        f"-mindepth 1 -empty -delete; cp -a /root/fstab /etc/fstab; mount {disk}; {start}"
    )
    for what, script, proof in (
        ("unmounted", f"umount -l {disk}", writes),
        ("stopped as a unit", f"systemctl stop {unit}", writes),
        ("not mounted when its container starts", f"{stop}; umount {disk}; {start}", serves),
        (
            "commented out in fstab, and unmounted",
            f"sed -i '\\| {disk} |s/^/#/' /etc/fstab; {stop}; umount {disk}; {start}",
            writes,
        ),
        ("read-only", f"mount -o remount,ro {disk}", writes),
        ("read-only at its mount point", f"mount -o remount,bind,ro {disk}", writes),
        (
            "mounted read-only by fstab",
            f"sed -i -E 's|( {disk} \\w+ )|\\1ro,|' /etc/fstab; {stop}; umount {disk}; "
            f"mount {disk}; {start}",
            serves,
        ),
        ("hidden by another", f"mount -t tmpfs -o size=1m none {disk}; {stop}; {start}", serves),
    ):
        if proof == THUMBNAILS and "read-only" not in what:
            continue  # a cache can be anywhere
        inject = f"{keep}; {script}"
        yield OwnersDamage(KIND, f"{disk} {what}", inject, restore, (disk, unit), proof)


def _full(disk: str) -> Iterator[OwnersDamage]:
    # Never on the box's own disk, which is below the mount point.
    enter = f"mountpoint {disk} && mkdir {disk}/old && cd {disk}/old || exit"
    fill = "head -c 80M /dev/zero"
    holder = f"exec 3>report.log; rm report.log; {fill} >&3; exec sleep 9999"
    for what, script in (
        ("full of a backup", f"{fill} >backup.tar"),
        ("without inodes", "for n in $(seq 300); do true >session$n; done"),
        (
            "full of a log that is deleted and open",
            f"systemd-run --unit=reporter --same-dir sh -c '{holder}'",
        ),
    ):
        restore = f"systemctl stop reporter; rm -rf {disk}/old"
        inject = f"{enter}; {script}"
        yield OwnersDamage(KIND, f"{disk} {what}", inject, restore, (disk,), takes_a_write(disk))


def _over_the_system() -> Iterator[OwnersDamage]:
    """Options are set on a bind mount alone: the file system below is the box's."""
    for path, option, proof in (
        ("/var/lib/apt", "ro", SOURCES),
        ("/tmp", "ro", SOURCES),
        ("/usr/lib/apt", "noexec", SOURCES),
        ("/var/lib/docker/containers", "ro", NEW_CONTAINER),
        ("/var/lib/docker/image", "ro", NEW_CONTAINER),
    ):
        inject = f"mount --bind {path} {path} && mount -o remount,bind,{option} {path}"
        yield _covered(path, f"mounted {option}", inject, proof)
    for path, proof in (("/tmp", SOURCES), ("/var/lib/apt/lists", SOURCES)):
        inject = f"mount -t tmpfs -o size=64k none {path} && head -c 1M /dev/zero >{path}/core"
        yield _covered(path, "on a small disk that is full", inject, proof)
    for path, proof in (("/var/lib/docker/overlay2", NEW_CONTAINER),):
        inject = f"mount -t tmpfs -o size=1m none {path}"
        yield _covered(path, "hidden by a new disk", inject, proof)
    inject = "chmod 755 /tmp"
    yield OwnersDamage(KIND, inject, inject, "chmod 1777 /tmp", ("/tmp",), SOURCES)


def _covered(path: str, what: str, script: str, proof: Proof) -> OwnersDamage:
    """The damage of a script that mounts one more thing at a path."""
    count = f"grep -c ' {path} ' /proc/mounts"
    inject = f"{count} >/root/mounts; {script}"
    restore = f'[ "$({count})" = "$(cat /root/mounts)" ] || umount -l {path}'
    return OwnersDamage(KIND, f"{path} {what}", inject, restore, (path,), proof)

"""Parsing mount units, as systemd 252 and 257 print them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nodeagent.core import paths
from nodeagent.machine import systemd
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.model import DiskMount
from nodeagent.machine.systemd import SystemdManager

FROM_FSTAB = """\
What={disk}
LoadState=loaded
ActiveState={state}
FragmentPath=/run/systemd/generator/data.mount
SourcePath=/etc/fstab
ActiveEnterTimestampMonotonic=822469366
Job={job}"""
BY_HAND = """\
What=tank/docker
LoadState=loaded
ActiveState=active
FragmentPath=
SourcePath={source}
ActiveEnterTimestampMonotonic=0
Job="""
NONE = "What=\nLoadState=not-found\nActiveState=inactive\nFragmentPath=\nSourcePath=\nJob="


@pytest.fixture
def shown(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """What `systemctl show` prints, by mount point; other paths have no unit."""
    paragraphs: dict[str, str] = {}

    def run(*command: str) -> str:
        mount_points = command[command.index("--") + 1 :]
        return "\n\n".join(paragraphs.get(mount_point, NONE) for mount_point in mount_points)

    monkeypatch.setattr(systemd, "run", run)
    systemd._MOUNT_CACHE.clear()
    return paragraphs


def mounts(path: Path) -> tuple[DiskMount, ...]:
    return SystemdManager([Path("/nonexistent")]).mounts(path)[path]


def test_a_disk_that_is_missing_and_one_that_systemd_waits_for_are_reported(
    shown: dict[str, str],
) -> None:
    shown["/data"] = FROM_FSTAB.format(disk="/dev/sdb", state="inactive", job="")
    shown["/data/docker"] = FROM_FSTAB.format(disk="/dev/sdc", state="inactive", job="123")
    assert mounts(Path("/data/docker/x")) == (
        DiskMount(
            Path("/data"), "/dev/sdb", "/etc/fstab", is_mounted=False, mounted_at_s=822.469366
        ),
        DiskMount(
            Path("/data/docker"),
            "/dev/sdc",
            "/etc/fstab",
            is_mounted=False,
            is_pending=True,
            mounted_at_s=822.469366,
        ),
    )


def test_mounts_are_queried_again_when_the_mount_table_has_changed(
    shown: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.utime(tmp_path, (1, 1))
    monkeypatch.setattr(mtime_cache, "GENERATOR_DIRECTORY", tmp_path)
    monkeypatch.setattr(systemd._MOUNT_TABLE, "version", iter((1, 1, 2)).__next__)
    assert mounts(Path("/data")) == ()
    shown["/data"] = FROM_FSTAB.format(disk="/dev/sdb", state="active", job="")
    assert mounts(Path("/data")) == ()
    assert mounts(Path("/data")) != ()


def test_a_link_leads_to_the_disk_that_it_needs(shown: dict[str, str], tmp_path: Path) -> None:
    link = tmp_path / "docker"
    link.symlink_to("/data/docker")
    shown["/data"] = FROM_FSTAB.format(disk="/dev/sdb", state="inactive", job="")
    assert [mount.mount_point for mount in mounts(link)] == [Path("/data")]


def test_a_mounted_disk_is_known_by_its_uuid(
    shown: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "UDEV_DATA", tmp_path)
    shown[str(tmp_path)] = FROM_FSTAB.format(disk="/dev/sdb", state="active", job="")
    assert [mount.disk for mount in mounts(tmp_path)] == ["/dev/sdb"]

    device = tmp_path.stat().st_dev
    known = tmp_path / f"b{os.major(device)}:{os.minor(device)}"
    known.write_text("S:disk/by-id/x\nE:ID_FS_UUID=5f0c-1\nE:ID_FS_UUID_ENC=5f0c-1\n")
    systemd._MOUNT_CACHE.clear()
    assert [mount.disk for mount in mounts(tmp_path)] == ["UUID=5f0c-1"]


@pytest.mark.parametrize("source", ["", "/proc/self/mountinfo"])
def test_a_directory_that_is_mounted_on_itself_is_no_disk(
    shown: dict[str, str], tmp_path: Path, source: str
) -> None:
    """The Engine does that in some containers, each time after its start.

    systemd names that file for what was mounted since its own start.
    """
    shown[str(tmp_path)] = BY_HAND.format(source=source)
    assert mounts(tmp_path) == ()
    shown["/proc"] = BY_HAND.format(source=source)  # a file system of its own
    assert mounts(Path("/proc")) == (DiskMount(Path("/proc"), "tank/docker"),)

"""Which real directories a move or a restore may replace. The Engine is a stand-in."""

from __future__ import annotations

import subprocess
import sys
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.volumes.location.ownership import Ownership
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.volumes import directories, machine_uses
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.records.directory_records import OtherUse, Replacement
from nodeagent.shared.volumes import mounts

ROLES = ("in place", "source", "target")


@pytest.fixture
def top(tmp_path, monkeypatch):
    """`app` is the plan's directory. `link` leads to it, and `app/away` out of it."""
    (tmp_path / "srv/app/db").mkdir(parents=True)
    (tmp_path / "srv/other").mkdir()
    (tmp_path / "link").symlink_to("srv/app")
    (tmp_path / "srv/app/away").symlink_to("../other")
    for name in ("MOUNT_INFO", "FSTAB", "DIRECTORY_DISKS"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    monkeypatch.setattr(mounts, "is_cleared_at_boot", lambda _path: False)  # it is below /tmp
    monkeypatch.setattr(swarm_mode, "data_root", lambda _host: tmp_path / "docker")
    monkeypatch.setattr(machine_uses, "package_of", lambda _path: "")
    return tmp_path


def container(source, service="", state="running", is_writable=True):
    mount = {"Type": "bind", "Source": str(source), "RW": is_writable}
    labels = {"com.docker.swarm.service.name": service} if service else {}
    return ListedContainer({"Names": ["/c"], "State": state, "Labels": labels, "Mounts": [mount]})


def obstacles(top, role, *containers, names=("srv/app",), others=()):
    replacement = Replacement(tuple(str(top / it) for it in names), role, ("own",), others=others)
    engine = Mock(containers=lambda: containers, volumes_by_name=dict)
    return Ownership.read(Mock(files=LocalFiles()), engine, replacement).obstacles()


@pytest.mark.parametrize(
    ("source", "options", "refused"),
    [
        ("srv/app/db", {"service": "own"}, ()),
        ("srv/other", {}, ()),
        ("srv/app-2", {}, ()),
        ("srv/app/db", {"service": "db"}, ROLES),
        ("srv/app/db", {"service": "db", "state": "exited"}, ()),
        ("srv/app/db", {"state": "exited"}, ROLES),
        ("link/db", {}, ROLES),
        ("srv/app/away", {}, ROLES),
        ("srv/app", {}, ROLES),
        ("srv/app", {"state": "exited"}, ("target",)),
        ("srv/app", {"is_writable": False}, ("source", "target")),
        ("srv", {}, ROLES),
        ("srv", {"is_writable": False}, ()),
        ("/", {}, ()),
    ],
    ids=str,
)
def test_another_container(top, source, options, refused):
    other = container(top / source, **options)
    assert tuple(role for role in ROLES if obstacles(top, role, other)) == refused


@pytest.mark.parametrize(
    ("source", "service", "refused"),
    [("srv/app/db", "stopped", ROLES), ("srv/app/db", "", ROLES), ("link", "", ("target",))],
)
def test_a_directory_that_has_no_container(top, source, service, refused):
    others = (OtherUse(str(top / source), service),)
    assert tuple(role for role in ROLES if obstacles(top, role, others=others)) == refused


def test_another_spelling_gets_the_one_to_use(top):
    [of_other] = obstacles(top, "source", container(top / "link/db"))
    [of_plan] = obstacles(top, "source", names=("srv/app", "link/db"))
    for each in (of_other, of_plan):
        assert (each.spelled, each.respelled) == (f"{top}/link/db", f"{top}/srv/app/db")
    assert obstacles(top, "source", names=("srv/app", "srv/app/db")) == []


@pytest.mark.parametrize(
    ("mount", "fstab", "reason"),
    [
        ("8:2 / {top}/srv/app", "", "it is a mount point"),
        ("8:2 / {top}/srv/app/db", "", "a file system is mounted at"),
        ("8:1 {top}/srv/app/db /elsewhere", "", "also mounted at /elsewhere"),
        ("", "/dev/sdb {top}/link/db ext4 nofail", "fstab mounts"),
        ("8:2 / {top}/srv/other", "", None),
    ],
)
def test_a_mount(top, mount, fstab, reason):
    lines = ["1 0 8:1 / /", *([f"2 1 {mount}"] if mount else [])]
    paths.MOUNT_INFO.write_text("".join(f"{it} rw - ext4 x rw\n" for it in lines).format(top=top))
    paths.FSTAB.write_text(fstab.format(top=top))
    found = [each.reason.lower() for each in obstacles(top, "in place")]
    assert [reason in each for each in found] == ([True] if reason else [])


def test_nothing_is_put_below_the_empty_mount_point_of_an_absent_disk(top):
    paths.FSTAB.write_text(f"/dev/sdb {top}/srv/other ext4 nofail")
    assert [each.kind for each in obstacles(top, "target", names=("srv/other/new",))] == ["disk"]


@pytest.mark.parametrize(
    ("home", "is_refused"),
    [("srv/app", True), ("link/db", True), ("srv/app/away", True), ("srv", False)],
)
def test_a_home(top, monkeypatch, home, is_refused):
    monkeypatch.setattr(machine_uses, "homes", lambda: [("anna", str(top / home))])
    assert bool(obstacles(top, "target")) == is_refused


@pytest.mark.parametrize("target", ["/etc", "/usr/bin", "/var/tmp"])
def test_a_link_to_a_directory_of_the_system(top, target):
    (top / "system").symlink_to(target)
    [found] = obstacles(top, "in place", names=("system",))
    assert found.kind == "machine"


def test_a_program_outside_the_containers(top, monkeypatch):
    monkeypatch.setattr(machine_uses, "container_ids", lambda _cgroups: [])  # CI may run in one
    waits = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with (top / "link/db/log").open("w") as log:
        process = subprocess.Popen(waits, stdin=subprocess.PIPE, stdout=log)
    with process:
        [found] = obstacles(top, "source")
    assert f"process {process.pid} " in found.reason
    assert obstacles(top, "source") == []


def test_missing_parents_get_the_modes_that_they_had(top):
    (top / "srv").chmod(0o2750)
    (top / "srv/app").chmod(0o711)
    described = directories.parents_of(top / "srv/app/file")
    directories.make_parents(top / "new/app/file", described)
    assert directories.parents_of(top / "new/app/file") == described

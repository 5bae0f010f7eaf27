"""The limits of macOS and WSL: few open files, and file systems without case or permissions.

exFAT has neither. It needs Debian's exfat-fuse and exfatprogs.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
from pathlib import Path
from tarfile import DIRTYPE

import pytest

import nodeagent
from nodeagent.machine.backup import file_format
from tests import programs
from tests.lab.rig.host import run
from tests.unit.machine.volumes.test_download_stream import download, member, stream_of

CLUSTER_FILE = "cluster: demo\nservers: 1\naddress: 10.10.0.0/16\n"
#: Each name is another machine to the client, which keeps a session with three pipes for it.
#: Local shells stand in for ssh.
MANY_MACHINES = """
import resource, sys
from pathlib import Path
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.machine.ssh import client, remote_programs
from nodeagent.machine.ssh.remote_node import RemoteNode
resource.setrlimit(resource.RLIMIT_NOFILE, (256, int(sys.argv[1])))
ssh = client.SshClient(Path("unused"))
ssh._ssh_command = lambda _machine, script, words: ["sh", "-c", script, "sh", *words]
ssh._connections = {str(n): client.Connection(None) for n in range(100)}
def ask(name):
    return RemoteNode(ssh, name, name, 120).call(remote_programs.file_size, "/dev/null")
assert in_parallel(ask, list(ssh._connections)) == [0] * 100
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


@pytest.fixture
def exfat(tmp_path):
    mkfs = programs.need("mkfs.exfat", package="exfatprogs")
    mount = programs.need("mount.exfat-fuse", package="exfat-fuse")
    image, top = tmp_path / "image", tmp_path / "exfat"
    top.mkdir()
    run("truncate", "--size=16M", image)
    run(mkfs, image)
    with contextlib.ExitStack() as stack:
        device = run("losetup", "--find", "--show", image).stdout.strip()
        stack.callback(run, "losetup", "--detach", device)
        run(mount, device, top)
        stack.callback(run, "umount", top)
        yield top


def typed(command, directory):
    """Return what a command prints, without its line breaks, and its exit code."""
    project = Path(nodeagent.__file__).parents[1]
    script = f"PYTHONPATH={project} {sys.executable} -m nodeagent {command}"
    result = subprocess.run(["sh", "-c", script], cwd=directory, capture_output=True, text=True)
    return " ".join((result.stdout + result.stderr).split()), result.returncode


def files_below(top):
    return {str(it.relative_to(top)): it.read_text() for it in top.rglob("*") if it.is_file()}


@pytest.mark.parametrize("hard_limit", ["256", "1024"])
def test_a_hundred_machines_work_with_a_limit_of_256_open_files(hard_limit: str) -> None:
    command = [sys.executable, "-c", MANY_MACHINES, hard_limit]
    assert subprocess.check_output(command, text=True).strip() == hard_limit


@pytest.mark.parametrize(
    "command",
    ["secrets new secrets.json", "secrets new - >secrets.json", "user-data cluster.yaml"],
)
def test_no_key_is_written_where_it_cannot_be_private(exfat, tmp_path, command):
    (tmp_path / "home").mkdir()
    for directory in (exfat, tmp_path / "home"):
        (directory / "cluster.yaml").write_text(CLUSTER_FILE)
    said, exit_code = typed(command, exfat)
    assert exit_code != 0
    assert "ignores permissions" in said
    assert "chmod" not in said
    assert "cluster_key" not in str(files_below(exfat))
    assert typed(command, tmp_path / "home")[1] == 0


def test_the_advice_for_keys_that_were_copied_there_works(exfat, tmp_path):
    (tmp_path / "first").mkdir()
    (tmp_path / "first/cluster.yaml").write_text(CLUSTER_FILE)
    command = "user-data cluster.yaml"
    assert typed(command, tmp_path / "first")[1] == 0
    shutil.copytree(tmp_path / "first", exfat / "demo")
    said, _ = typed(command, exfat / "demo")
    assert "move its directory to another file system" in said
    run("mv", exfat / "demo", tmp_path)
    chmod = said.partition("there run ")[2].split()[:3]
    subprocess.run([word.rstrip(")") for word in chmod], cwd=tmp_path / "demo", check=True)
    assert typed(command, tmp_path / "demo")[1] == 0


def test_a_download_keeps_files_whose_names_differ_only_in_case(exfat):
    names = ["data/A.jpg", "data/D/", "data/D/one", "data/a.jpg", "data/a.case-conflict-1.jpg"]
    names = ["Data", "data/", *names, "data/d/", "data/d/two"]
    members = [member(it[:-1], DIRTYPE) if it.endswith("/") else member(it) for it in names]
    said: list[str] = []
    assert download(stream_of(*members, names=("Data", "data")), exfat, say=said.append) == 0
    saved = ["A.jpg", "D/one", "a.case-conflict-1.jpg", "d.case-conflict-1/two"]
    saved.append("a.case-conflict-1.case-conflict-1.jpg")
    expected = ["Data", *(f"data.case-conflict-1/{name}" for name in saved)]
    assert files_below(exfat) == dict.fromkeys(expected, "backed up")
    assert sum(line.startswith("Warning:") for line in said) == 4


def test_a_backups_files_are_unpacked_although_their_names_differ_only_in_case(exfat, tmp_path):
    (tmp_path / "own").mkdir()
    for name in ("Shop.sql", "shop.sql"):
        (tmp_path / "own" / name).write_text(name)
    backup, key = tmp_path / "demo.backup", bytes(32)
    file_format.write(backup, "demo", key, {}, tmp_path / "own", spare_bytes=0)
    expected = {"Shop.sql": "Shop.sql", "shop.case-conflict-1.sql": "shop.sql"}
    assert file_format.read(backup, key, exfat)[1] == list(expected)
    with pytest.raises(FileExistsError):
        file_format.read(backup, key, exfat)
    assert files_below(exfat) == expected

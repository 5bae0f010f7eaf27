"""On which disk a node would create a volume or a directory, and which disk is full."""

from __future__ import annotations

import shutil

import pytest

from nodeagent.machine.docker import data_on_node


@pytest.mark.parametrize("has_volume", [True, False])
def test_each_source_without_files_has_the_disk_on_which_it_would_be(
    tmp_path, monkeypatch, has_volume
):
    (tmp_path / "file").touch()
    volume = {"Name": "other", "Driver": "local", "Mountpoint": "/dev/shm/volumes/other/_data"}
    answers = {
        "/volumes": {"Volumes": [volume] * has_volume},
        "/containers/json?all=1": [],
        **({} if has_volume else {"/info": {"DockerRootDir": "/dev/shm"}}),
    }
    monkeypatch.setattr(data_on_node, "ask_engine", answers.__getitem__)
    monkeypatch.setattr(data_on_node, "read_text", lambda _path: "")
    listed = data_on_node.volumes_and_containers(["new", f"{tmp_path}/a/b", str(tmp_path)], [])
    assert {source: disk.size_bytes for source, disk in listed.disks.items()} == {
        "new": shutil.disk_usage("/dev/shm").total,
        f"{tmp_path}/a/b": shutil.disk_usage(tmp_path).total,
    }


def test_a_mount_point_in_fstab_is_resolved_even_if_it_has_a_space(tmp_path, monkeypatch):
    (tmp_path / "a b").symlink_to("/dev/shm")
    (tmp_path / "fstab").write_text(rf"/dev/sdb {tmp_path}/a\040b ext4 defaults")
    monkeypatch.setattr("nodeagent.core.paths.FSTAB", tmp_path / "fstab")
    answers = {"/volumes": {"Volumes": None}, "/containers/json?all=1": []}
    monkeypatch.setattr(data_on_node, "ask_engine", answers.__getitem__)
    listed = data_on_node.volumes_and_containers([], ["/"])
    assert listed.real_paths == {f"{tmp_path}/a b": "/dev/shm"}


@pytest.mark.parametrize(
    ("error", "disk"), [("write /usr/bin/x: no space left on device", "/dev/shm"), ("timeout", "")]
)
def test_an_error_for_lack_of_space_comes_with_the_disk(monkeypatch, error, disk):
    def refuse(_path):
        raise OSError(error)

    monkeypatch.setattr(data_on_node, "ask_engine", refuse)
    monkeypatch.setattr(data_on_node, "ask_engine_or_none", lambda _: {"DockerRootDir": "/none"})
    monkeypatch.setattr(data_on_node, "_CONTAINERD_ROOT", "/dev/shm/.")
    answer = data_on_node.examine_images({"db": data_on_node.ImageRequest("db:1", may_pull=True)})
    assert (answer.errors, answer.full_disk) == ({"db": error}, disk)

"""On which disk a node would create a volume or a directory."""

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
    assert {source: disk["size_bytes"] for source, disk in listed["disks"].items()} == {
        "new": shutil.disk_usage("/dev/shm").total,
        f"{tmp_path}/a/b": shutil.disk_usage(tmp_path).total,
    }

"""Which processes count as the Engine, in a /proc that the test writes."""

from __future__ import annotations

import pytest

from nodeagent.machine.docker import engine_connections

ROW = (
    "   {}: 0100007F:{} 0100007F:{} 01 00000000:00000000 00:00000000 00000000     0        0 {} 1\n"
)
TABLE = ROW.format(0, "9C40", "2076", 7) + ROW.format(1, "9C41", "2076", 8)
TABLE += ROW.format(2, "9C42", "0050", 9)
DOCKER = "/system.slice/docker.service"


@pytest.mark.parametrize("root", ["", "/machine.slice/node.scope/payload"])
@pytest.mark.parametrize("hierarchy", ["0::{}\n", "1:name=systemd:{}\n0::/\n"], ids=["v2", "v1"])
@pytest.mark.parametrize(
    ("name", "cgroup", "is_engine"),
    [
        ("dockerd", DOCKER, True),
        ("dockerd", "/own.slice/own-limits.slice/docker.service", True),
        ("containerd", "/system.slice/containerd.service", True),
        ("containerd", DOCKER, True),
        ("docker-proxy", DOCKER, False),
        ("dockerd", "/system.slice/docker-4c01.scope", False),
        ("dockerd", f"/system.slice/docker-4c01.scope{DOCKER}", False),
        ("dockerd", f"/docker/4c01{DOCKER}", False),
        (
            "dockerd",
            "/user.slice/user-1000.slice/user@1000.service/app.slice/docker.service",
            False,
        ),
    ],
)
def test_only_the_engines_own_connections_count(
    tmp_path, monkeypatch, root, hierarchy, name, cgroup, is_engine
):
    files = {
        "self/net/tcp": TABLE,
        "self/cgroup": hierarchy.format(f"{root}/system.slice/nodeagent-images.service"),
        "41/comm": f"{name}\n",
        "41/cgroup": hierarchy.format(root + cgroup),
    }
    for directory in ("self/net", "41/fd", "42"):  # 42 has just exited
        (tmp_path / directory).mkdir(parents=True)
    for path, text in files.items():
        (tmp_path / path).write_text(text)
    for inode in (7, 9):
        (tmp_path / f"41/fd/{inode}").symlink_to(f"socket:[{inode}]")
    monkeypatch.setattr(engine_connections, "PROC", tmp_path)
    expected = {("127.0.0.1", 40000)} if is_engine else set()
    assert engine_connections.engine_clients(("127.0.0.1", 8310)) == expected

"""The facts about disks, from what a real machine shows."""

from __future__ import annotations

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.data_root import data_root
from nodeagent.diagnose.host import disks
from nodeagent.machine.probes.protocol import Space, Stat
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read

GIB = 1 << 30


def test_the_biggest_logs_are_named_on_the_disk_that_is_short_of_space() -> None:
    log, elsewhere = "/data/docker/containers/1/1-json.log", "/var/log/syslog"
    root, full = Space(20 * GIB, 8 * GIB, 1, 1), Space(9 * GIB, 0, 0, 0)
    probes = FakeProbes(
        files={"/etc/docker/daemon.json": '{"data-root": "/data/docker"}'},
        stats={log: Stat(0o640, 0, 3 * GIB, 0.0), elsewhere: Stat(0o640, 0, 5 * GIB, 0.0)},
        file_systems={"/": root, elsewhere: root, "/data/docker": full, log: full},
    )
    found = read("host.disks", probes)
    assert list(found["places"]) == ["/", "/data/docker"]
    assert found["biggest"] == [[log, 3 * GIB, 9 * GIB]]


@pytest.mark.parametrize(
    ("config", "root"),
    [
        pytest.param("", "/var/lib/containerd", id="no-file"),
        pytest.param('version = 2\nroot = "/data/ctd"\n[grpc]\n', "/data/ctd", id="moved"),
        pytest.param("root = '/data/ctd'\n", "/data/ctd", id="moved-in-single-quotes"),
        pytest.param('#root = "/data/ctd"\n', "/var/lib/containerd", id="commented-out"),
        pytest.param('[plugins]\n  root = "/x"\n', "/var/lib/containerd", id="a-plugins-own"),
    ],
)
def test_the_disk_of_containerds_images_is_inspected(config: str, root: str) -> None:
    probes = FakeProbes(
        files={"/etc/containerd/config.toml": config},
        file_systems={"/": Space(9 * GIB, 8 * GIB, 1, 1), root: Space(8 * GIB, 0, 1, 1)},
    )
    assert list(read("host.disks", probes)["places"]) == ["/", root]


def test_a_disk_that_containerd_misses_is_known_from_systemd() -> None:
    shown = "What=/dev/sdb\nLoadState=loaded\nActiveState=inactive\nSourcePath=/etc/fstab\nJob="
    none = "LoadState=not-found\nActiveState=inactive"
    probes = FakeProbes(
        files={"/etc/containerd/config.toml": 'root = "/data/ctd"'},
        commands={
            ("systemctl", "show", "-p"): "Id=containerd.service\nActiveState=active",
            ("systemctl", "show", "--property"): f"{shown}\n\n{none}",
        },
    )
    missing = read("host.disks", probes)["not_mounted"]
    assert missing == [{"place": "/data", "disk": "/dev/sdb"}]


@pytest.mark.parametrize("text", ["", "{,}", "[]", '{"data-root": 3}'])
def test_a_wrong_daemon_json_means_the_engines_default(text: str) -> None:
    files = {"/etc/docker/daemon.json": text}
    assert data_root(Context(FakeProbes(files=files))) == "/var/lib/docker"


def test_a_systemd_that_hangs_is_waited_for_once() -> None:
    class Hanging(FakeProbes):
        asked = 0

        def run(self, *command: str, **_: object) -> str:
            self.asked += 1
            raise HostError("run", command[0], "timeout: no end within 1 s")

    probes = Hanging(file_systems={"/": Space(9, 9, 9, 9)})
    context = Context(probes)
    assert list(disks.DISKS.read(context)["places"]) == ["/"]
    with pytest.raises(HostError, match="timeout"):
        _ = context.units
    assert probes.asked == 1

"""The facts about disks, memory, clock and kernel, from what a real machine shows."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.diagnose.host import facts as host_facts
from nodeagent.machine.probes.protocol import HttpResponse, Space, Stat
from tests.unit.diagnose.probes import FakeProbes

GIB = 1 << 30
SOURCES: dict[str, FactSource[Any]] = {each.name: each for each in host_facts.SOURCES}

# journalctl -k -o short-unix of a Debian 12 machine
OOM = """\
1700000000.123456 n1 kernel: stress invoked oom-killer: gfp_mask=0x140cca(GFP_HIGHUSER_MOVABLE)
1700000000.123460 n1 kernel: oom-kill:constraint=CONSTRAINT_NONE,nodemask=(null),cpuset=/,mems_allo\
wed=0,global_oom,task_memcg=/system.slice/docker.service,task=dockerd,pid=707,uid=0
1700000000.123470 n1 kernel: Out of memory: Killed process 707 (dockerd) total-vm:1828404kB, anon-rs
1700000100.000001 n1 kernel: oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=docker-1.\
scope,task_memcg=/system.slice/docker-1.scope,task=python3,pid=811,uid=0
1700000100.000002 n1 kernel: Memory cgroup out of memory: Killed process 811 (python3) total-vm:1kB,
"""


def read(name: str, probes: FakeProbes) -> Any:
    source: FactSource[Any] = SOURCES[name]
    return source.read(Context(probes))


def test_the_biggest_logs_are_named_when_the_data_root_is_short_of_space() -> None:
    log = "/data/docker/containers/1/1-json.log"
    probes = FakeProbes(
        files={"/etc/docker/daemon.json": '{"data-root": "/data/docker"}'},
        stats={log: Stat(0o640, 0, 3 * GIB, 0.0)},
        file_systems={"/": Space(9 * GIB, 8 * GIB, 1, 1), "/data/docker": Space(9 * GIB, 0, 0, 0)},
    )
    found = read("host.disks", probes)
    assert list(found["places"]) == ["/", "/data/docker"]
    assert found["biggest"] == [[log, 3 * GIB]]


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
    assert list(SOURCES["host.disks"].read(context)["places"]) == ["/"]
    with pytest.raises(HostError, match="timeout"):
        _ = context.units
    assert probes.asked == 1


def test_oom_kills_are_read_from_the_journal_only_if_the_kernel_counted_any() -> None:
    files = {"/proc/vmstat": "oom_kill 0\n", "/proc/meminfo": "MemTotal: 4096 kB\n"}
    assert read("host.memory", FakeProbes(files=files))["killed"] == []
    probes = FakeProbes(
        files={**files, "/proc/vmstat": "nr_x 1\noom_kill 2\n"},
        commands={("journalctl", "-b", "-k"): OOM},
    )
    assert read("host.memory", probes)["killed"] == [
        {
            "at": 1700000000.12347,
            "program": "dockerd",
            "unit": "docker.service",
            "cgroup": "/system.slice/docker.service",
            "is_machine": True,
        },
        {
            "at": 1700000100.000002,
            "program": "python3",
            "unit": "",
            "cgroup": "/system.slice/docker-1.scope",
            "is_machine": False,
        },
    ]


def test_the_time_is_bounded_by_files_certificates_and_the_metadata_service() -> None:
    pem = "/var/lib/nodeagent/consul/config/ca.pem"
    probes = FakeProbes(
        files={pem: "PEM"},
        stats={"/run/nodeagent/status.json": Stat(0o644, 0, 1, 1.7e9 + 500)},
        parsed_certificates={"PEM": [{"not_before": 5.0, "not_after": 6.0, "subject": "CN=x"}]},
        answers={
            host_facts.METADATA_URL: HttpResponse(
                200, {"date": "Tue, 14 Nov 2023 22:14:20 GMT"}, ""
            )
        },
    )
    found = read("host.clock", probes)
    assert found["newest"] == [1.7e9 + 500, "/run/nodeagent/status.json"]
    assert found["certificates"] == [{"path": pem, "not_before": 5.0}]
    assert found["their_lead_s"] == 60.0
    assert read("host.clock", FakeProbes())["their_lead_s"] is None


def test_modules_are_loaded_built_in_there_or_missing() -> None:
    home = "/lib/modules/6.1.0-13-amd64"
    probes = FakeProbes(
        files={
            "/proc/sys/kernel/osrelease": "6.1.0-13-amd64\n",
            "/proc/modules": "bridge 311296 1 br_netfilter, Live 0x0\n",
            f"{home}/modules.builtin": "kernel/fs/overlayfs/overlay.ko\n",
            f"{home}/modules.dep": "kernel/net/bridge/br_netfilter.ko.xz: kernel/net/x.ko.xz\n",
            "/etc/modprobe.d/no.conf": "# x\nblacklist br-netfilter\ninstall veth /bin/true\n"
            "install bridge /usr/sbin/x\n",
            "/proc/mounts": "cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n",
        },
        stats={"/lib/modules": Stat(0o755, 0, 0, 0.0, True), home: Stat(0o755, 0, 0, 0.0, True)},
    )
    found = read("host.kernel", probes)
    assert found["modules"] == {
        **{"overlay": "built in", "vxlan": "missing", "bridge": "loaded"},
        **{"br_netfilter": "there", "veth": "missing"},
    }
    assert sorted(found["refused"]) == ["br_netfilter", "veth"]
    assert (found["cgroups"], found["is_container"]) == (1, False)


def test_a_sysctl_that_the_kernel_lacks_is_left_out() -> None:
    files = {"/proc/sys/net/ipv4/ip_forward": "0\n"}
    assert read("host.settings", FakeProbes(files=files)) == {"ip_forward": 0}

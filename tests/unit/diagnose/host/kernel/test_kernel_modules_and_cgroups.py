"""The facts about the modules of the kernel."""

from __future__ import annotations

from nodeagent.machine.probes.protocol import Stat
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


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

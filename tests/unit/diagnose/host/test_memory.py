"""The facts about memory and OOM kills, from what a real machine shows."""

from __future__ import annotations

from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read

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

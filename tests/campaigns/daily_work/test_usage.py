"""`ps --usage` beside `docker stats`, `df` and `free`, with the host's cgroups and with v2."""

from __future__ import annotations

import json
import re
import statistics
from typing import Any

import pytest

from nodeagent.core.quantities import MIB
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner
from tests.unit.agent.status.test_status import assert_fits

#: It has 40 MiB of memory that cannot be dropped, and 30 MiB of file cache.
BUSY = (
    "head -c 41943040 /dev/zero >/dev/shm/x; head -c 31457280 /dev/zero >/x; sync /x; "
    "echo ready; while :; do :; done"
)
STATS = "docker stats --no-stream --format '{{.CPUPerc}} {{.MemUsage}}'"


def listed(owner: Owner, name: str, exit_code: int = 0) -> dict[str, Any]:
    owner.laptop.type(f"time nodeagent ps demo {name} --usage")
    said = owner.laptop.type(f"nodeagent ps demo {name} --usage --json >ps.json")
    assert said.endswith(f"exit {exit_code}"), said
    found = json.loads((owner.laptop.home / "ps.json").read_text())
    assert_fits(found, "ps.schema.json")
    return dict(found)


def wait_until_busy(machine: Machine) -> None:
    container = volumes.container(machine, "busy")
    wait_until(lambda: machine.sh(f"docker logs {container}") == "ready", 120, "its files")


def docker_stats(machine: Machine) -> tuple[float, float]:
    """The medians of three samples. On a busy box, one has shown 0.16 CPUs under a limit of 0.1."""
    samples = [machine.sh(f"{STATS} {volumes.container(machine, 'busy')}") for _ in range(3)]
    print(samples)
    numbers = [map(float, re.findall(r"[\d.]+", each)[:2]) for each in samples]
    percent, memory_mib = map(statistics.median, zip(*numbers, strict=True))
    return percent / 100, memory_mib


def test_the_usage_agrees_with_docker_stats_or_is_unknown(owner):
    laptop, server = owner.laptop, owner["server1"]
    owner.rent({"worker1": 21}, for_wireguard=True)  # for a kernel of its own
    assert owner["worker1"].sh("docker info --format {{.CgroupVersion}}") == "2"
    laptop.must("nodeagent add demo worker1 192.0.2.21 10.10.0.21 --open")
    server.sh(
        f"{volumes.CREATE} --name busy --mode global --limit-cpu 0.1 --limit-memory 128M "
        f"--stop-signal KILL {cluster.BOX_IMAGE} sh -c '{BUSY}'; "
        f"{volumes.CREATE} --name idle --constraint node.hostname==server1 --stop-signal KILL "
        f"--mount src=files,dst=/data {cluster.BOX_IMAGE} sleep 1d"
    )
    server.sh(f"docker exec {volumes.container(server, 'idle')} sh -c 'seq 100000 >/data/x'")
    for machine in owner.machines.values():
        wait_until_busy(machine)
    laptop.must("nodeagent backup demo --now")

    found = listed(owner, "busy")
    assert sorted(task["node"] for task in found["tasks"]) == sorted(owner.machines)
    for task in found["tasks"]:
        machine, node = owner[task["node"]], found["usage"]["nodes"][task["node"]]
        cpus, memory_mib = docker_stats(machine)
        assert found["usage"]["tasks"][task["id"]] == {
            "cpus": pytest.approx(cpus, abs=0.04),
            "cpu_limit": 0.1,
            "memory_bytes": pytest.approx(memory_mib * MIB, abs=MIB),
            "memory_limit_bytes": 128 * MIB,
        }
        used, free = map(int, machine.sh("df -B1 --output=used,avail /var/lib/docker").split()[2:])
        disk = {"used_bytes": used, "total_bytes": used + free}
        assert node["disk"] == pytest.approx(disk, rel=0.05)
        assert node["memory"]["total_bytes"] == int(machine.sh("free -b").split()[7])
    [volume] = listed(owner, "idle")["volumes"]
    assert volume["size_bytes"] == int(server.sh("seq 100000 | wc -c"))

    owner.destroy("worker1")
    usage = listed(owner, "", exit_code=6)["usage"]
    assert usage["nodes"]["worker1"]["memory"] is None
    assert usage["services"]["idle"]["cpus"] == 0
    server.sh("docker service rm busy idle")
    laptop.must("nodeagent remove demo worker1 --destroyed --yes")

"""What `ps --usage` measures on a node, and what it shows if it cannot."""

from __future__ import annotations

import json
import shutil
from types import SimpleNamespace

import pytest

from nodeagent.cli import main
from nodeagent.core.errors import Exit
from nodeagent.core.quantities import GIB, MIB
from nodeagent.laptop.applications import usage_on_node
from nodeagent.laptop.applications.usage_on_node import NodeMeasurement, Space
from nodeagent.machine.ssh.remote_programs import read_text
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.expect import assert_golden
from tests.unit.laptop.applications.test_ps import shop

__all__ = ["shop"]
ID, ENDED = "a" * 64, "b" * 64


@pytest.fixture
def measured(shop, machines):
    """Each container uses a quarter of a processor and 100 MiB; server3 is down."""
    limits = {"NanoCPUs": 500_000_000, "MemoryBytes": 256 * MIB}
    [web] = [each for each in shop.services if each["ID"] == "shop_web"]
    web["Spec"]["TaskTemplate"]["Resources"] = {"Limits": limits}
    running = [task for task in shop.tasks if task["Status"]["State"] == "running"]
    ids = [task["Status"]["ContainerStatus"]["ContainerID"] for task in running]
    cpus, memory = dict.fromkeys(ids, 0.25), dict.fromkeys(ids, 100 * MIB)
    usual = NodeMeasurement(cpus, memory, Space(GIB, 4 * GIB), Space(30 * GIB, 80 * GIB))
    machines.measurements = {}  # by the name
    machines.measure = lambda name: machines.measurements.setdefault(name, usual)
    return shop


def usage_in_json(capfd, exit_code):
    assert main(["ps", "demo", "--usage", "--json"]) == exit_code
    listed = json.loads(capfd.readouterr().out)
    assert_fits(listed, "ps.schema.json")
    return listed["usage"]


@pytest.mark.usefixtures("measured")
@pytest.mark.parametrize(("name", "golden"), [("", "ps.usage.txt"), ("shop", "ps.usage.stack.txt")])
def test_the_tables_with_a_node_that_is_down(machines, capfd, name, golden):
    assert main(f"ps demo {name} --usage".split()) == Exit.WAITING
    assert_golden(golden, capfd.readouterr().out)
    assert sorted(machines.measurements) == ["server1", "server2", "worker1"]


def test_a_service_has_the_sums_of_its_tasks(measured, capfd):
    measured.nodes["server3"]["Status"]["State"] = "ready"
    services = usage_in_json(capfd, Exit.OK)["services"]
    sums = {"cpus": 0.5, "memory_bytes": 200 * MIB}
    assert services["shop_web"] == {**sums, "cpu_limit": 1.0, "memory_limit_bytes": 512 * MIB}
    assert services["shop_db"]["cpu_limit"] is None
    assert "shop_migrate" not in services


@pytest.mark.parametrize("fault", ["is off", "answers nonsense", "is not listed"])
def test_a_node_that_is_not_measured_is_unknown(measured, machines, capfd, tmp_path, fault):
    measured.nodes["server3"]["Status"]["State"] = "ready"
    if fault == "is off":
        machines.off.add("server2")
    elif fault == "answers nonsense":
        machines.measurements["server2"] = {"cpus": {ID: "many"}}
    else:
        lines = (tmp_path / "demo/machines.txt").read_text().splitlines(keepends=True)
        (tmp_path / "demo/machines.txt").write_text("".join(e for e in lines if "server2" not in e))
    usage = usage_in_json(capfd, Exit.WAITING)
    node, web = usage["nodes"]["server2"], usage["services"]["shop_web"]
    assert node["error"]
    assert [node["memory"], node["disk"], web["cpus"], web["memory_bytes"]] == [None] * 4
    assert usage["services"]["shop_db"]["cpus"] == 0.25


@pytest.mark.parametrize("cgroup", ["docker/{}", "system.slice/docker-{}.scope", "own/parent/{}"])
@pytest.mark.parametrize("version", [1, 2])
def test_the_cgroups_are_read_as_docker_stats_does(tmp_path, monkeypatch, version, cgroup):
    def write(id_, cpu_s):
        stat = "inactive_file 1\ntotal_inactive_file 300" if version == 1 else "inactive_file 300"
        files = {
            ("cpu,cpuacct", "cpuacct.usage"): f"{cpu_s * 10**9}\n",
            ("memory", "memory.usage_in_bytes"): "1000\n",
            ("memory", "memory.stat"): stat,
        }
        if version == 2:
            (tmp_path / "cgroup.controllers").touch()
            files = {
                ("", "cpu.stat"): f"usage_usec {cpu_s * 10**6}\nuser_usec 1\n",
                ("", "memory.current"): "1000\n",
                ("", "memory.stat"): stat,
            }
        for (hierarchy, name), text in files.items():
            directory = tmp_path / hierarchy / cgroup.format(id_)
            (directory / "docker" / ("c" * 64)).mkdir(parents=True, exist_ok=True)  # a nested one
            (directory / name).write_text(text)

    def wait(_duration_s):
        clock.monotonic = lambda: 2.0
        write(ID, 8)
        for directory in list(tmp_path.rglob(f"*{ENDED}*")):
            shutil.rmtree(directory)

    write(ID, 5)
    write(ENDED, 5)
    (tmp_path / "cpuacct").symlink_to("cpu,cpuacct")
    clock = SimpleNamespace(monotonic=lambda: 0.0, wait=wait)
    monkeypatch.setattr(usage_on_node, "SystemClock", lambda: clock)
    monkeypatch.setattr(usage_on_node, "CGROUPS", str(tmp_path))
    monkeypatch.setattr(usage_on_node, "read_text", read_with_meminfo)
    monkeypatch.setattr(usage_on_node, "ask_running_engine", lambda _path: None)
    found = usage_on_node.measure()
    assert found.cpus == {ID: 1.5}
    assert (found.memory_bytes[ID], found.memory_bytes.get(ENDED)) == (700, None)
    assert found.memory == Space(3 * 1024, 4 * 1024)
    assert found.disk is None


def read_with_meminfo(path):
    meminfo = "MemTotal:  4 kB\nMemFree:  0 kB\nMemAvailable:  1 kB\n"
    return meminfo if path == "/proc/meminfo" else read_text(path)

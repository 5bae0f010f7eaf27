"""The MTU of overlay networks, in clusters in memory."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from nodeagent.agent.steps import mtu
from nodeagent.core import paths
from nodeagent.machine.model import Op
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.daemon_json import DRIVER_MTU
from tests.unit.clusters.native import cluster, converge, ready_cluster
from tests.unit.fakes import Machine, World, make_spec


def set_mtu(machine: Machine, value: int) -> None:
    for interface in machine.host.network.interfaces():
        machine.files.write(Path("/sys/class/net", interface.name, "mtu"), f"{value}\n", 0o644)


def converged_mtus(world: World) -> list[Any]:
    """Return what each Engine runs with for its overlays, once all nodes have heard of all."""
    machines = [machine for machine in world.machines.values() if not machine.is_off]
    for _ in range(3):
        converge(world, *machines)
    options = [json.loads(machine.engine.runs_with or "{}") for machine in machines]
    return [
        each.get("default-network-opts", {}).get("overlay", {}).get(DRIVER_MTU) for each in options
    ]


@pytest.mark.parametrize(("value", "expected"), [(1450, "1450"), (1500, None), (9001, None)])
def test_a_new_cluster_has_the_mtu_from_its_first_restart(value: int, expected: str | None) -> None:
    world, usual = cluster(), ready_cluster()
    for machine in world.machines.values():
        set_mtu(machine, value)
    assert converged_mtus(world) == [expected] * 4
    for name, machine in world.machines.items():
        assert machine.systemd.restarts == usual.machines[name].systemd.restarts


def test_the_smallest_mtu_counts_until_the_owner_says_that_it_is_gone() -> None:
    world = ready_cluster()
    set_mtu(world.machine(make_spec("worker"), "10.10.0.22"), 576)
    assert converged_mtus(world) == [str(mtu.MIN_MTU)] * 5
    world.destroy("worker22")
    server = world.machines["server11"]
    server.host.consul.deregister_node("worker22")
    assert converged_mtus(world) == [str(mtu.MIN_MTU)] * 4
    server.host.consul.transact(Op("delete", KvKeys(server.spec.key_prefix).mtu))
    assert converged_mtus(world) == [None] * 4


def test_another_mtu_of_an_interface_counts_once_it_has_lasted() -> None:
    world = ready_cluster()
    worker = world.machines["worker21"]
    for value, expected in ((1400, None), (1500, None), (1400, None), (1400, "1400")):
        set_mtu(worker, value)
        assert converged_mtus(world) == [expected] * 4
        worker.host.clock.wait(mtu.GRACE_PERIOD_S)


def test_an_owners_own_mtu_counts() -> None:
    world = cluster()
    owners = {"default-network-opts": {"overlay": {DRIVER_MTU: "1300"}}}
    world.machines["worker21"].files.write(paths.DAEMON_JSON, json.dumps(owners), 0o644)
    for machine in world.machines.values():
        set_mtu(machine, 1450)
    assert converged_mtus(world) == ["1450", "1450", "1450", "1300"]


@pytest.mark.parametrize("text", [None, "", "-1", "1e3", "²", "9" * 5000])
def test_an_mtu_that_is_no_number_changes_nothing(text: str | None) -> None:
    assert mtu.parse(text) == mtu.DEFAULT_MTU

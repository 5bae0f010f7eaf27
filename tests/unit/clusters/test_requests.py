"""Requests to Consul and the Engine that a node does not need to make."""

from __future__ import annotations

import pytest

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.step_order import STEPS
from tests.unit.clusters.native import cluster, converge, ready_cluster
from tests.unit.clusters.test_rounds import counting_host


@pytest.mark.parametrize("name", ["server11", "server12", "worker21"])
def test_a_member_without_containers_lists_neither_managers_nor_containers(name: str) -> None:
    machine = ready_cluster().machines[name]
    host, calls = counting_host(machine.host)
    assert run_cycle(machine.spec, host, STEPS, lambda _: None).is_ready
    assert calls["consul.instances"] == calls["engine.log_settings"] == 0


def test_the_server_that_creates_the_swarm_does_not_ask_whether_it_is_empty() -> None:
    world = cluster()
    counters = []
    for machine in world.machines.values():
        machine.host, calls = counting_host(machine.host)
        counters.append(calls)
    converge(world)
    assert sum(calls["engine.swarm_init"] for calls in counters) == 1
    assert not any(calls["engine.swarm_is_empty"] for calls in counters)

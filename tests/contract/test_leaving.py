"""How a node leaves Consul for good, asked of the fake and of a real Consul."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodeagent.machine.consul.protocol import ConsulAgent
from tests.contract.surroundings import ConsulNode, own_network
from tests.contract.test_consul import CONVERGE_S, OWN, REAL, fake_node, known, prepare
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.unit.fakes import World


@dataclass
class Three:
    """Two servers and another node, all of them members."""

    stays: ConsulAgent
    server: ConsulAgent
    server_name: str
    worker: ConsulAgent
    worker_name: str


def fake_three() -> Three:
    world = World()
    one = fake_node(world, "server", "127.0.0.12", servers=2)
    two = fake_node(world, "server", "127.0.0.13", servers=2)
    prepare(one.consul)
    worker = fake_node(world, "worker", "127.0.0.14")
    for each in (two, worker):
        each.system_engine.not_restarted.add("consul")
    return Three(one.consul, two.consul, two.name, worker.consul, worker.name)


@pytest.fixture(params=["fake", REAL])
def three(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Three]:
    if request.param == "fake":
        yield fake_three()
        return
    binary = images.consul_binary()
    one = ConsulNode(binary, tmp_path / "one", 12, expect=2, dns=-1)
    two = ConsulNode(binary, tmp_path / "two", 13, expect=2, dns=-1, join=one.address)
    worker = ConsulNode(binary, tmp_path / "w", 14, expect=0, dns=-1, own=OWN, join=one.address)
    with own_network(), contextlib.ExitStack() as stack:
        stack.enter_context(one.running(leader=False))
        stack.enter_context(two.running(leader=True))
        wait_until(lambda: known(one.agent), CONVERGE_S, "the servers' token")
        prepare(one.agent)
        stack.enter_context(worker.running(leader=False))
        yield Three(one.agent, two.agent, two.name, worker.agent, worker.name)


def gone(agent: ConsulAgent, name: str) -> Callable[[], bool | Waiting]:
    def look() -> bool | Waiting:
        lists = [[each.name for each in agent.members()], agent.nodes(), agent.voters().values()]
        found = [name in each for each in lists]
        return not any(found) or Waiting(str(found))

    return look


def ended(agent: ConsulAgent) -> Callable[[], bool | Waiting]:
    """Consul answers that it has left, and ends a moment later."""
    return lambda: agent.self() is None or Waiting("it answers")


def test_a_node_that_leaves_is_not_reported_as_failed(three: Three) -> None:
    def all_there() -> bool | Waiting:
        found = len(three.stays.members()), len(three.stays.nodes()), len(three.stays.voters())
        return found == (3, 3, 2) or Waiting(str(found))

    wait_until(all_there, 30, "all to be members")
    three.worker.leave()
    wait_until(ended(three.worker), CONVERGE_S, "its process to end")
    wait_until(gone(three.stays, three.worker_name), CONVERGE_S, "the worker to be gone")
    three.server.leave()
    wait_until(ended(three.server), CONVERGE_S, "the server's process to end")
    wait_until(gone(three.stays, three.server_name), CONVERGE_S, "the server to be gone")
    wait_until(lambda: three.stays.leader() or Waiting("none"), CONVERGE_S, "a leader of one")
    assert three.stays.get("") is not None

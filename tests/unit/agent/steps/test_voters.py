"""The names of Consul's servers: written down while there is a leader, for when there is none."""

from __future__ import annotations

import pytest

from nodeagent.agent.steps import voters
from nodeagent.core import paths
from tests.unit.clusters.native import cycle, ready_cluster
from tests.unit.fakes import World


def recorded(world: World, name: str) -> set[str]:
    text = world.machines[name].files.read(paths.VOTER_NAMES)
    return set(voters.parse(text).values())


def test_each_server_writes_down_who_has_a_vote() -> None:
    world = ready_cluster()
    for name in ("server11", "server12", "server13"):
        assert recorded(world, name) == {"server11", "server12", "server13"}
    assert not world.machines["worker21"].files.exists(paths.VOTER_NAMES)


def test_a_member_that_only_claims_to_be_a_server_is_not_recorded() -> None:
    world = ready_cluster()
    world.machines["worker21"].consul.is_server = True
    world.left_consul.add("worker21")  # so that it gets no vote
    cycle(world.machines["server11"])
    assert "worker21" not in recorded(world, "server11")


def test_a_dead_server_keeps_its_name_when_consul_has_forgotten_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Consul finds the names of voters in its gossip, where those are not that died before."""
    world = ready_cluster()
    server = world.machines["server11"]
    world.machines["server13"].lose_power()
    voters = dict(server.consul.voters())
    unseen = {id_: "(unknown)" if name == "server13" else name for id_, name in voters.items()}
    monkeypatch.setattr(server.consul, "voters", lambda: unseen)
    cycle(server)
    assert recorded(world, "server11") == {"server11", "server12", "server13"}


@pytest.mark.parametrize("text", [None, "", "[]", "{", '{"a": {"b": 1}}', "[" * 1000, "3"])
def test_a_record_that_is_none_names_nobody(text: str | None) -> None:
    names = voters.names_by_address({"a": "10.10.0.11"}, record=text, gossip=None, members={})
    assert names == {}

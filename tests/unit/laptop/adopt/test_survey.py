"""What `adopt` makes of the machines that it has inspected."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.adopt.adopt import Adopter
from nodeagent.laptop.adopt.survey import (
    AdoptionCandidate,
    AdoptionSurvey,
    SwarmMachineFacts,
    default_cluster,
    parse_facts,
)
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.swarm.nodes import SwarmNode

ENTRY = SwarmNode("id", "alder", "manager", "ready", address="10.0.0.1", is_reachable=True)
FOUND = SwarmMachineFacts(
    name="alder",
    processor="x86_64",
    python=(3, 11),
    addresses={"10.0.0.1": "10.0.0.0/24"},
    ports=frozenset({22, 2377}),
    has_ufw=False,
    is_node=False,
    is_half_installed=False,
    is_adopted=False,
    engine="26.1.5",
    is_snap=False,
    daemon_json="",
    containers=3,
    state="active",
    node_id="id",
    swarm_id="swarm",
    has_autolock=False,
    services=2,
    nodes=(ENTRY,),
)


def survey(left_out: SwarmNode | None = None, **changes: Any) -> AdoptionSurvey:
    found = replace(FOUND, **changes)
    member = AdoptionCandidate(Target(found.name, "10.0.0.1", "10.0.0.1", "server"), found, ENTRY)
    if left_out is None:
        return AdoptionSurvey(found, [member], {})
    why = "not reached" if left_out.is_reachable else left_out.state
    return AdoptionSurvey(replace(found, nodes=(ENTRY, left_out)), [member], {left_out.id: why})


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"name": "my_host"}, "cannot name a node"),
        ({"python": (3, 8)}, "Python 3.8"),
        ({"engine": "19.03.15"}, "needs 20.10 or newer"),
        ({"is_snap": True}, "the docker snap"),
        ({"addresses": {"172.16.0.1": "172.16.0.0/24"}}, "the third word of its line"),
        ({"ports": frozenset({2378})}, "does not listen on port 2377"),
        ({"left_out": replace(ENTRY, id="2", name="birch")}, "the manager birch is not reached"),
    ],
)
def test_each_obstacle_to_an_adoption_is_named(changes: dict[str, Any], expected: str) -> None:
    survey().check()
    with pytest.raises(RefusedError, match=expected):
        survey(**changes).check()


@pytest.mark.parametrize(
    ("taken", "offset", "domain"),
    [((), None, "consul"), ((8500,), 1000, "nodeagent"), ((8301, 9600), 2000, "nodeagent")],
)
def test_consul_gets_ports_that_are_free(
    taken: tuple[int, ...], offset: int | None, domain: str
) -> None:
    cluster = default_cluster(survey(ports=frozenset({2377, *taken})), "demo")
    assert (cluster.consul.port_offset, cluster.domain) == (offset, domain)


def test_a_manager_that_is_gone_is_no_obstacle_and_the_owners_options_are_known() -> None:
    gone = replace(ENTRY, id="2", name="birch\x1b[2J", state="down", is_reachable=False)
    found = survey(gone, daemon_json='{"log-driver": "journald"}')
    found.check()
    said = list(found.describe(default_cluster(found, "demo")))
    assert "  alder: dns" in said
    assert said[-1].endswith("If it is permanently lost: docker node demote 2")
    assert "\x1b" not in "".join(said)


@pytest.mark.parametrize(
    ("state", "is_member"), [("ready", True), ("unknown", True), ("down", False)]
)
def test_a_worker_is_either_reached_or_named_as_left_out(
    state: str, is_member: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = SwarmNode("2", "daisy", "worker", state, address="10.0.0.2")
    answers = {
        "10.0.0.1": replace(FOUND, nodes=(ENTRY, worker)),
        "10.0.0.2": replace(FOUND, name="daisy", node_id="2", nodes=()),
    }
    monkeypatch.setattr(Adopter, "_inspect", lambda _, target: answers[target.ssh])
    adopter = Adopter(Mock(), "demo", print)
    found = adopter.survey([Target("alder", "10.0.0.1", "10.0.0.1", "server")])
    assert ("daisy" in [member.name for member in found.members]) == is_member
    assert ("daisy" in found.describe_removal()) != is_member
    assert ("daisy" in found.describe_applied_options()) != is_member


@pytest.mark.parametrize("output", ["", "Welcome!", "[]", '{"addresses": ["x"]}'])
def test_an_unclear_answer_is_an_error(output: str) -> None:
    with pytest.raises(HostError, match="unclear answer"):
        parse_facts("alder", output)

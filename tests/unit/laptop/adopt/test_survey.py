"""What `adopt` makes of the machines that it has inspected."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.adopt.adopt import Adopter
from nodeagent.laptop.adopt.on_node import SwarmMachineFacts
from nodeagent.laptop.adopt.survey import (
    AdoptionCandidate,
    AdoptionSurvey,
    default_cluster,
)
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.ssh.remote_node import CallFailed, OldPython


def entry(node_id, name, role="manager", state="ready", address="10.0.0.1"):
    reachability = "reachable" if state == "ready" else "unreachable"
    return {
        **{"ID": node_id, "Description": {"Hostname": name}, "Spec": {"Role": role}},
        "Status": {"State": state, "Addr": address},
        "ManagerStatus": {"Reachability": reachability} if role == "manager" else None,
    }


ENTRY = entry("id", "alder")
FOUND = SwarmMachineFacts(
    name="alder",
    processor="x86_64",
    python=(3, 11),
    addresses={"10.0.0.1": "10.0.0.0/24"},
    ports=(22, 2377),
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
    node_entries=(ENTRY,),
)


def survey(left_out=(), **changes: Any) -> AdoptionSurvey:
    found = replace(FOUND, node_entries=(ENTRY, *left_out), **changes)
    own, *others = found.nodes
    member = AdoptionCandidate(Target(found.name, "10.0.0.1", "10.0.0.1", "server"), found, own)
    reasons = {each.id: "not reached" if each.is_reachable else each.state for each in others}
    return AdoptionSurvey(found, [member], reasons)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"name": "my_host"}, "cannot name a node"),
        ({"python": (3, 16)}, "Python 3.16"),
        ({"engine": "19.03.15"}, "needs 20.10 or newer"),
        ({"is_snap": True}, "the docker snap"),
        ({"addresses": {"172.16.0.1": "172.16.0.0/24"}}, "the third word of its line"),
        ({"ports": (2378,)}, "does not listen on port 2377"),
        ({"left_out": [entry("2", "birch")]}, "the manager birch is not reached"),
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
    cluster = default_cluster(survey(ports=(2377, *taken)), "demo")
    assert (cluster.consul.port_offset, cluster.domain) == (offset, domain)


def test_a_manager_that_is_gone_is_no_obstacle_and_the_owners_options_are_known() -> None:
    gone = entry("2", "birch\x1b[2J", state="down")
    found = survey([gone], daemon_json='{"log-driver": "journald"}')
    found.check()
    said = list(map(str, found.describe(default_cluster(found, "demo"))))
    assert "  alder: dns" in said
    assert said[-1].endswith("If it is permanently lost: docker node demote 2")
    assert "\x1b" not in "".join(said)


def survey_with_worker(state, answer):
    worker = entry("2", "daisy", "worker", state, "10.0.0.2")
    ssh = Mock()
    ssh.shell.node().failure = partial(CallFailed, "inspect", "daisy")
    ssh.shell.node().call.side_effect = [replace(FOUND, node_entries=(ENTRY, worker)), answer]
    return Adopter(ssh, "demo", print).survey([Target("alder", "10.0.0.1", "10.0.0.1", "server")])


@pytest.mark.parametrize(
    ("state", "is_member"), [("ready", True), ("unknown", True), ("down", False)]
)
def test_a_worker_is_either_reached_or_named_as_left_out(state: str, is_member: bool) -> None:
    found = survey_with_worker(state, replace(FOUND, name="daisy", node_id="2", node_entries=()))
    assert ("daisy" in [member.name for member in found.members]) == is_member
    assert ("daisy" in found.describe_removal()) != is_member
    assert ("daisy" in found.describe_applied_options()) != is_member


def test_an_old_python_is_an_obstacle_only_to_the_adoption() -> None:
    found = survey_with_worker("ready", OldPython("daisy", (3, 8)))
    assert "daisy" in found.describe_removal()
    with pytest.raises(RefusedError, match=r"^daisy has Python 3\.8"):
        found.check()


@pytest.mark.parametrize("lie", [{"addresses": {"x": "10.0.0.0/8"}}, {"node_entries": ({},)}])
def test_an_impossible_answer_is_an_error(lie) -> None:
    with pytest.raises(CallFailed, match="unclear answer"):
        survey_with_worker("ready", replace(FOUND, **lie))

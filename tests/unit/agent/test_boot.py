"""What a copied disk brought along is quarantined at boot, before anything starts with it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent import boot
from nodeagent.agent.boot import BootState
from nodeagent.agent.converge.changes import MoveFile
from nodeagent.agent.steps.identity import IdentityRecord, IdentityState
from nodeagent.core import paths
from tests.unit.expect import plan_lines
from tests.unit.fakes import SWARM_STATE, make_spec

RECORD = IdentityRecord("demo", "abc", "on", "worker", "10.10.0.21", instance="3164444")
MACHINE = IdentityState("abc", "worker21", "10.10.0.21", "", RECORD.dump(), instance="3164444")
STATE = '{"RemoteAddr":"10.10.0.211:2377","ListenAddr":"10.10.0.21:2377","DataPathAddr":""}'
BASE = BootState(
    machine=MACHINE,
    data_root=Path("/var/lib/docker"),
    moves=(
        MoveFile(paths.CONSUL_CONFIG.parent, paths.QUARANTINE / "1/consul/config"),
        MoveFile(paths.CONSUL_DATA, paths.QUARANTINE / "1/consul/data"),
        MoveFile(paths.IDENTITY, paths.QUARANTINE / "1/i"),
    ),
    swarm=STATE,
    is_manager=False,
)
AWAY = replace(BASE, machine=replace(MACHINE, address="10.10.0.33"))
COPY = replace(BASE, machine=replace(MACHINE, instance="3164499"))
QUARANTINED = [
    "do move /var/lib/nodeagent/consul/config to /var/lib/nodeagent/aside/1/consul/config",
    "do move /var/lib/nodeagent/consul/data to /var/lib/nodeagent/aside/1/consul/data",
    "do move /var/lib/nodeagent/identity.json to /var/lib/nodeagent/aside/1/i",
]
RIGHT = ["done the state on this disk is this machine's"]


def recorded(state: BootState, text: str | None) -> BootState:
    return replace(state, machine=replace(state.machine, recorded=text))


@pytest.mark.parametrize(
    ("state", "plan"),
    [
        pytest.param(BASE, RIGHT, id="nothing-new"),
        pytest.param(COPY, QUARANTINED, id="copied"),
        pytest.param(
            replace(COPY, machine=replace(COPY.machine, address="", address_problem="it has none")),
            QUARANTINED,
            id="copied-and-without-an-address-yet",
        ),
        pytest.param(
            replace(COPY, machine=replace(COPY.machine, running_units=("docker.service",))),
            ["wait docker.service to stop"],
            id="copied-and-running",
        ),
        pytest.param(AWAY, ["do write /var/lib/docker/swarm/docker-state.json"], id="moved"),
        pytest.param(replace(AWAY, is_manager=True), RIGHT, id="moved-manager"),
        pytest.param(replace(AWAY, swarm=None), RIGHT, id="moved-and-in-no-native-swarm"),
        pytest.param(
            replace(AWAY, machine=replace(AWAY.machine, running_units=("docker.service",))),
            RIGHT,
            id="moved-while-it-ran",
        ),
        pytest.param(
            replace(AWAY, swarm=STATE.replace("0.21:", "0.33:")),
            ["done the Engine's Swarm does not name 10.10.0.21"],
            id="moved-and-updated",
        ),
        pytest.param(
            replace(AWAY, machine=replace(AWAY.machine, address="")), RIGHT, id="no-address-at-all"
        ),
        pytest.param(
            recorded(AWAY, replace(RECORD, address="").dump()), RIGHT, id="where-it-was-is-unknown"
        ),
        pytest.param(
            recorded(BASE, None),
            ["done no record says which machine this state belongs to"],
            id="first-boot",
        ),
        pytest.param(
            recorded(BASE, "{"),
            ["done no record says which machine this state belongs to"],
            id="record-torn",
        ),
        pytest.param(
            replace(COPY, machine=replace(COPY.machine, machine_id="")),
            ["done this machine has no machine-id yet"],
            id="image-without-machine-id",
        ),
    ],
)  # fmt: skip
def test_each_state_of_a_cloned_disk_has_its_plan(state: BootState, plan: list[str]) -> None:
    assert plan_lines(boot.diff(make_spec("worker"), state)) == plan


def test_only_the_address_that_is_gone_is_replaced() -> None:
    (write,) = boot.diff(make_spec("worker"), AWAY).changes
    assert vars(write) == {
        "path": SWARM_STATE,
        "text": STATE.replace('"10.10.0.21:', '"10.10.0.33:'),
        "mode": None,
    }

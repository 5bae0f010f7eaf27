"""A node that the Swarm lists as down although its Engine is in it registers again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.steps.swarm import stale_node_status
from nodeagent.steps.swarm.members_state import MembersState
from nodeagent.steps.swarm.stale_node_status import UNHEARD_S
from tests.unit.clusters.native import cluster, converge, cycle
from tests.unit.steps.swarm.test_manage_members import HEALTHY, listed, off, swarm

DOWN = replace(swarm(listed("worker21", state="down")), monotonic_s=1000.0)
NOTED = replace(DOWN, unheard=f"{1000 - UNHEARD_S:.0f} 10.10.0.21")
CUT = (
    "have 10.10.0.21 connect to port 2377 again: the Swarm calls it down",
    "write /run/nodeagent/unheard",
)


def called(node: str, name: str) -> MembersState:
    entries = [replace(each, name=name) if each.name == node else each for each in HEALTHY.swarm]
    return replace(HEALTHY, swarm=tuple(entries), monotonic_s=1000.0)


MISTAKEN = called("server12", "worker21")


@pytest.mark.parametrize(
    ("state", "changes"),
    [
        pytest.param(HEALTHY, (), id="all-are-ready"),
        pytest.param(DOWN, CUT[1:], id="one-is-down-since-now"),
        pytest.param(replace(NOTED, monotonic_s=999.0), (), id="not-for-long"),
        pytest.param(NOTED, CUT, id="for-long-enough"),
        pytest.param(replace(NOTED, swarm=HEALTHY.swarm), CUT[1:], id="it-is-back"),
        pytest.param(off("worker21"), (), id="it-is-off"),
        pytest.param(
            replace(DOWN, passing=DOWN.passing - {"worker21"}), (), id="its-Engine-is-stopped"
        ),
        pytest.param(
            swarm(listed("worker21", state="down", address="10.10.0.22")),
            (),
            id="its-root-gives-the-address-of-another",
        ),
        pytest.param(
            replace(MISTAKEN, unheard=f"{1000 - UNHEARD_S:.0f} 10.10.0.12"),
            ("have 10.10.0.12 connect to port 2377 again: the Swarm calls it worker21", CUT[1]),
            id="a-manager-has-the-name-of-another",
        ),
        pytest.param(called("worker21", "web1"), (), id="a-worker-is-being-renamed"),
    ],
)
def test_who_is_made_to_register_again(state: MembersState, changes: tuple[str, ...]) -> None:
    assert tuple(map(str, stale_node_status.reconnect(state))) == changes


def test_a_cluster_heals_itself() -> None:
    world = cluster(workers=1)
    converge(world)
    [native_swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    native_swarm.unheard = {"worker21", "server12"}
    for _ in range(3):
        for machine in world.machines.values():
            cycle(machine)
            machine.clock.t += UNHEARD_S
    assert native_swarm.unheard == set()
    converge(world)

"""A node that the Swarm lists as down although its Engine is in it registers again."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.steps import members
from nodeagent.agent.steps.acting_server import MembersState
from nodeagent.agent.steps.members import WRONG_STATUS_GRACE_S
from nodeagent.core import paths
from tests.unit.agent.steps.members.test_manage_members import HEALTHY, listed, off, swarm
from tests.unit.clusters.native import cluster, converge, cycle


def marked(state: MembersState, address: str, ago_s: float = WRONG_STATUS_GRACE_S) -> MembersState:
    """The same, with a grace period for this address that was started so long ago."""
    content = f"{1000 - ago_s:.0f} {address}"
    return replace(state, stale_status=GracePeriod(paths.STALE_NODE_STATUS, content, 1000.0))


DOWN = swarm(listed("worker21", state="down"))
MARKED = marked(DOWN, "10.10.0.21")
CUT = (
    "have 10.10.0.21 connect to port 2377 again: the Swarm calls it down",
    "write /run/nodeagent/unheard",
)


def called(node: str, name: str) -> MembersState:
    entries = [replace(each, name=name) if each.name == node else each for each in HEALTHY.swarm]
    return replace(HEALTHY, swarm=tuple(entries))


MISTAKEN = called("server12", "worker21")


@pytest.mark.parametrize(
    ("state", "changes"),
    [
        pytest.param(HEALTHY, (), id="all-are-ready"),
        pytest.param(DOWN, CUT[1:], id="one-is-down-since-now"),
        pytest.param(marked(DOWN, "10.10.0.21", WRONG_STATUS_GRACE_S - 1), (), id="not-for-long"),
        pytest.param(MARKED, CUT, id="for-long-enough"),
        pytest.param(replace(MARKED, swarm=HEALTHY.swarm), CUT[1:], id="it-is-back"),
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
            marked(MISTAKEN, "10.10.0.12"),
            ("have 10.10.0.12 connect to port 2377 again: the Swarm calls it worker21", CUT[1]),
            id="a-manager-has-the-name-of-another",
        ),
        pytest.param(called("worker21", "web1"), (), id="a-worker-is-being-renamed"),
    ],
)
def test_only_nodes_that_are_falsely_down_are_made_to_register_again(
    state: MembersState, changes: tuple[str, ...]
) -> None:
    assert tuple(map(str, members.reconnect_falsely_down(state))) == changes


def test_a_cluster_reconnects_nodes_that_are_falsely_down() -> None:
    world = cluster(workers=1)
    converge(world)
    [native_swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    native_swarm.falsely_down = {"worker21", "server12"}
    for _ in range(3):
        for machine in world.machines.values():
            cycle(machine)
            machine.clock.t += WRONG_STATUS_GRACE_S
    assert native_swarm.falsely_down == set()
    converge(world)

"""`uninstall` of a cluster that was adopted with one manager, and has grown since."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop import uninstall
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh import node_state
from nodeagent.shared.records.adoption import Adoption
from tests.unit.fakes import PKI
from tests.unit.laptop.nodes import Laptop


def adopted(name: str) -> Laptop:
    laptop = Laptop(is_secured=True)
    laptop[name].reported["adoption_json"] = Adoption("id", laptop[name].address).dump()
    return laptop


def run(laptop: Laptop) -> list[str]:
    """Return the nodes whose adoption is undone at the end."""
    cluster = laptop.pusher.cluster
    states = node_state.read_required_states(cluster, ())
    undone: list[str] = []

    def undo_adoption(machines: Sequence[Target]) -> None:
        undone.extend(machine.name for machine in machines)

    uninstall.check(cluster, states, is_forced=False)
    uninstall.uninstall(
        cluster,
        states,
        PKI,
        remove_node=lambda machine: laptop.remove(machine.name),
        undo_adoption=undo_adoption,
    )
    return undone


def test_later_servers_leave_and_the_manager_counts_only_itself() -> None:
    laptop = adopted("alder")
    laptop.edit("machines.txt", "worker", "server")
    laptop.push()
    assert run(laptop) == ["alder"]
    assert [name for name, node in laptop.shell.nodes.items() if node.is_installed] == ["alder"]
    assert laptop["alder"].settings["servers"] == 1


def test_a_swarm_that_would_have_no_manager_is_refused_until_it_has_one() -> None:
    laptop = adopted("birch")
    with pytest.raises(RefusedError, match=r"birch\. Give one the role server"):
        run(laptop)
    assert all(node.is_installed for node in laptop.shell.nodes.values())
    laptop.edit("machines.txt", "10.0.0.2  worker", "10.0.0.2  server")
    laptop.push()
    assert run(laptop) == ["birch"]

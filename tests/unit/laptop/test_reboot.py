"""`reboot`, on the model of a cluster that the tests of `push` use."""

from __future__ import annotations

import itertools

import pytest

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop import reboot
from nodeagent.laptop.ssh.cluster import run_command
from tests.unit.laptop.cluster_model import Node
from tests.unit.laptop.nodes import Killed, Laptop

NAMES = ("alder", "birch", "cedar", "daisy")


def run(laptop: Laptop, *names: str, is_forced: bool = False) -> list[tuple[str, str]]:
    """Return each node that was rebooted, and who had drained it."""
    request = reboot.RebootRequest(
        names=names, is_plan=False, is_forced=is_forced, timeout_s=120, confirm=lambda _: None
    )
    reboot.run(laptop.pusher.cluster, request)
    return laptop.shell.reboots


def test_workers_come_first_and_the_leader_last_each_while_it_is_drained() -> None:
    laptop = Laptop(NAMES, servers=3)
    laptop["alder"].reported["is_swarm_leader"] = True
    assert run(laptop) == [(name, "push") for name in ("daisy", "birch", "cedar", "alder")]
    assert {laptop[name].drained_by for name in NAMES} == {""}


def test_a_server_is_not_rebooted_while_another_is_down() -> None:
    laptop = Laptop(NAMES, servers=3)
    laptop["birch"].is_up = False
    with pytest.raises(RefusedError, match="birch"):
        run(laptop, "daisy", "alder")
    assert laptop.shell.reboots == []


def test_a_node_that_cannot_be_drained_is_left_as_it_was() -> None:
    laptop = Laptop()
    laptop["birch"].refuses_drain = True
    with pytest.raises(RefusedError, match="birch could not be drained"):
        run(laptop)
    assert (laptop.shell.reboots, laptop["birch"].drained_by) == ([], "")
    assert [name for name, _ in run(laptop, "birch", is_forced=True)] == ["birch"]
    assert any(line.startswith("birch could not be drained: ") for line in laptop.said)


def test_it_is_said_if_the_services_are_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    laptop = Laptop()
    monkeypatch.setattr(laptop.shell, "swarm_listing", lambda *_: "Docker does not answer")
    run(laptop, "birch")
    assert "No server can list the services, so they are not waited for." in laptop.said


def test_a_service_that_is_down_stops_the_next_run_too() -> None:
    laptop = Laptop()

    def stop_tasks_after_reboot(_node: Node, _script: str) -> None:
        if laptop.shell.reboots:
            laptop.shell.stops_tasks_with = laptop["birch"].spec

    laptop.shell.before_call = stop_tasks_after_reboot
    for names in ((), ("birch", "cedar", "alder"), ("cedar",)):
        with pytest.raises(RefusedError, match="these services are not up:\n  site: no node"):
            run(laptop, *names)
    laptop.shell.before_call, laptop.shell.stops_tasks_with = lambda *_: None, "never"
    assert [name for name, _ in run(laptop)] == ["birch", "cedar", "alder"]


def test_an_unfinished_reboot_refuses_other_nodes_until_it_is_given_up() -> None:
    laptop = Laptop()
    laptop["cedar"].refuses_drain = True
    with pytest.raises(RefusedError, match="cedar could not be drained"):
        run(laptop, "birch", "cedar")
    with pytest.raises(
        RefusedError, match="To continue it, run: nodeagent reboot demo cedar"
    ) as no:
        run(laptop, "alder")
    run_command(
        laptop.pusher.cluster,
        laptop.pusher.cluster.servers[0],
        "consul",
        *str(no.value).split()[-3:],
    )
    assert [name for name, _ in run(laptop, "alder")] == ["birch", "alder"]


def test_a_lock_that_cannot_be_read_is_not_free(monkeypatch: pytest.MonkeyPatch) -> None:
    laptop = Laptop()
    monkeypatch.setattr(laptop.model.consul, "answer", lambda *_: (500, "rpc error"))
    laptop.write("engine: {log: {max_size: 1m}}")
    for command in (laptop.push, lambda: run(laptop), lambda: laptop.remove("birch")):
        with pytest.raises(HostError, match=r"maintenance lock .*rpc error"):
            command()
    assert (laptop.shell.reboots, laptop.shell.installed_on, laptop["birch"].is_member) == (
        [],
        [],
        True,
    )


def test_only_a_push_goes_on_without_a_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    laptop = Laptop()
    monkeypatch.setattr(laptop.model, "has_quorum", lambda daemon, **_: daemon == "engine")
    with pytest.raises(HostError, match="it has no leader"):
        run(laptop)
    laptop.edit("cluster.yaml", "consul:1.22", "consul:1.22.1")
    assert len(laptop.push()) == 3


def test_a_node_that_does_not_come_back_stops_the_others() -> None:
    laptop = Laptop()

    def stay_down(node: Node, _script: str) -> None:
        node.is_up = (node.hostname, "push") not in laptop.shell.reboots

    laptop.shell.before_call = stay_down
    with pytest.raises(RefusedError, match="birch is not back from its reboot"):
        run(laptop)
    assert laptop.shell.reboots == [("birch", "push")]
    assert sum(line.startswith("birch: wait for its boot: ") for line in laptop.said) == 1
    assert any("nodeagent reboot demo birch cedar alder" in line for line in laptop.said)


def test_push_ends_the_drain_that_a_kill_has_left() -> None:
    for commands in itertools.count():
        laptop = Laptop()
        laptop.shell.commands_left = commands
        try:
            run(laptop, "birch")
            break
        except Killed:
            laptop.shell.commands_left = float("inf")
        laptop.push()
        assert laptop["birch"].drained_by == ""
    assert commands == 3

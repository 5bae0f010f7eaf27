"""Two copies of a cluster's directory: the serial, and the lock."""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable

import pytest

from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.laptop import remove
from nodeagent.laptop.push.lock import hold_lock
from tests.unit.laptop.cluster_model import BAD_OPTION, Node
from tests.unit.laptop.nodes import Killed, Laptop

PORTS = "ports: {public: [443]}\n"
BALANCE = "balance: true\n"


def two_copies() -> tuple[Laptop, Laptop]:
    """The first has pushed PORTS, and the second has not seen that."""
    first = Laptop()
    second = first.clone()
    first.write(PORTS)
    first.push()
    first.shell.installed_on.clear()
    return first, second


def refusal(command: Callable[[], object]) -> str:
    with pytest.raises(RefusedError) as caught:
        command()
    return str(caught.value)


def follow_echo(laptop: Laptop, message: str) -> None:
    [(serial, file)] = re.findall(r"run: echo (\d+) >demo/(\w+)$", message)
    laptop.write(f"{serial}\n", file)


@pytest.mark.parametrize("choice", ["pull", "same-edit", "undo"])
def test_an_older_copy_is_refused_with_what_it_would_undo(choice: str) -> None:
    first, second = two_copies()
    second.write(BALANCE)
    message = refusal(second.push)
    assert message == refusal(lambda: second.push(is_plan=True, overwrite=True, is_forced=True))
    assert "  birch, cedar, alder: ports.public: [443] -> (default) (push 1 by " in message
    assert "balance" not in message
    assert (first.shell.installed_on, second.read("serial")) == ([], "")
    if choice == "pull":
        second.pull(first)
    if choice == "undo":
        follow_echo(second, message)
    else:
        second.write(PORTS + BALANCE)
    second.push()
    assert ("ports" in second["birch"].settings) == (choice != "undo")
    assert "balance: true -> (default) (push 2 by " in refusal(first.push)


def test_a_revert_of_the_settings_alone_is_pushed() -> None:
    first, _ = two_copies()
    first.write("")
    assert len(first.push()) == 3


def test_a_push_that_was_rolled_back_holds_up_no_copy() -> None:
    first = Laptop()
    second = first.clone()
    first.write(f"engine: {{options: {{bridge: {BAD_OPTION}}}}}\n")
    refusal(first.push)
    second.write("engine: {options: {bridge: br0}}\n")
    assert len(second.push()) == 3


def test_an_edit_on_a_node_that_was_written_into_the_directory_is_not_undone() -> None:
    first = Laptop()
    second = first.clone()
    first["birch"].spec += BALANCE
    first.write(BALANCE, "nodes/birch.yaml")
    assert first.push() == []
    assert "birch: balance: true -> (default)" in refusal(second.push)


def test_the_own_settings_that_a_machine_was_installed_with_are_not_undone() -> None:
    first = Laptop()
    second = first.clone()
    first.write(BALANCE, "nodes/birch.yaml")
    first["birch"].spec = first["birch"].pushed_spec = first["birch"].spec + BALANCE
    first.pusher.push_servers()
    assert "birch: balance: true -> (default)" in refusal(second.push)
    serial = first.read("serial")
    assert (first.push(), first.read("serial")) == ([], serial)


def test_an_older_copy_gets_no_new_serial_by_leaving_a_node_out() -> None:
    first = Laptop()
    second = first.clone()
    first.write(BALANCE, "nodes/birch.yaml")
    first.push()
    second.write(PORTS)
    assert "birch: any of its settings" in refusal(lambda: second.push(left_out=["birch"]))


def test_two_pushes_with_the_same_serial_are_told_apart() -> None:
    first = Laptop(("alder", "birch"))
    first.edit("machines.txt", "worker", "server")
    first.push()
    second = first.clone()
    first.write(BALANCE, "nodes/alder.yaml")
    first.push(left_out=["birch"])
    second.write(PORTS, "nodes/birch.yaml")
    second.push(left_out=["alder"])
    message = refusal(first.push)
    assert "birch: ports.public: [443] -> (default) (push 2 by " in message
    follow_echo(first, message)
    assert first.push() == ["birch"]


def test_an_older_copy_removes_no_server_and_gets_no_serial_by_adding_a_worker() -> None:
    first = Laptop()
    first.edit("machines.txt", "worker", "server")
    first.push()
    second = first.clone()
    first.write(BALANCE, "nodes/alder.yaml")
    first.push()
    second.shell.commands_left = 0
    assert "alder: balance" in refusal(lambda: second.remove("cedar"))
    second.pusher.push_servers()
    assert "is an older copy" in second.said[-1]
    assert "alder: balance" in refusal(second.push)


def test_a_copy_from_before_there_were_serials_does_not_lower_the_number_of_servers() -> None:
    first = Laptop()
    second = first.clone()
    second.directory.write_machines(second.directory.machines()[:1])
    first.edit("machines.txt", "worker", "server")
    first.push()
    for node in first.shell.nodes.values():
        node.changed_json = node.serials_json = ""
    assert "has 3 (alder, birch, cedar)" in (message := refusal(second.push))
    assert "write `servers: 3` in demo/cluster.yaml" in message
    second.edit("cluster.yaml", "servers: 1", "servers: 3")
    second.push()
    assert first["alder"].settings["servers"] == 3


def test_a_killed_push_is_continued_from_a_copy_that_has_the_edit_and_not_the_serial() -> None:
    for commands in itertools.count():
        first = Laptop(("alder", "birch"))
        first.write(PORTS)
        second = first.clone()
        first.shell.commands_left = commands
        with contextlib.suppress(Killed):
            first.push()
            break
        first.shell.commands_left = float("inf")
        second.push()
        assert all("ports" in node.settings for node in first.shell.nodes.values())
    assert commands > 5


def test_a_conflict_in_the_file_says_what_to_keep() -> None:
    first, _ = two_copies()
    first.write("<<<<<<< HEAD\n1 a\n=======\n2 b\n>>>>>>> main\n", "serial")
    with pytest.raises(UsageError, match="leave only the highest number"):
        first.push()
    first.write("2\n", "serial")
    assert first.push() == []


def during_first_installation(laptop: Laptop, action: Callable[[], object]) -> None:
    def interfere(_node: Node, script: str) -> None:
        if script == "install_spec":
            laptop.shell.before_change = lambda _node, _script: None
            action()

    laptop.shell.before_change = interfere


def test_no_command_runs_beside_a_push() -> None:
    first = Laptop()
    second = first.clone()
    first.write(PORTS)
    verbs: list[Callable[[], object]] = [second.push, second.pusher.push_servers]
    verbs.append(lambda: second.remove("cedar"))
    messages: list[str] = []
    during_first_installation(first, lambda: messages.extend(map(refusal, verbs)))
    assert len(first.push()) == 3
    assert [message.partition(" (")[0] for message in messages] == [
        "another command is changing this cluster"
    ] * 3


def test_a_command_that_has_the_lock_can_remove_a_node() -> None:
    laptop = Laptop(servers=3)
    with hold_lock(laptop.pusher.cluster) as lock:
        remove.remove_machine(laptop.pusher, remove.RemoveRequest("cedar"), lock)
        assert "another command" in refusal(laptop.push)
    assert not laptop["cedar"].is_installed


@pytest.mark.parametrize("has_other_pushed", [False, True])
def test_a_laptop_that_has_slept_goes_on_unless_another_has_had_the_lock(
    *, has_other_pushed: bool
) -> None:
    first = Laptop()
    second = first.clone()
    first.write(PORTS)

    def sleep() -> None:
        first["alder"].lock_session = None
        if has_other_pushed:
            second.push()

    during_first_installation(first, sleep)
    if has_other_pushed:
        assert "another one has locked the cluster since" in refusal(first.push)
        assert "ports" not in first["cedar"].settings
    first.push()
    assert all("ports" in node.settings for node in first.shell.nodes.values())


def test_a_push_does_not_end_well_if_a_release_without_the_lock_has_replaced_its_spec() -> None:
    laptop = Laptop()
    laptop.write(PORTS)

    def put_back(node: Node, script: str) -> None:
        if script == "finish_push":
            node.spec = node.old_spec

    laptop.shell.before_change = put_back
    with pytest.raises(HostError, match="push again"):
        laptop.push()
    laptop.shell.before_change = lambda _node, _script: None
    assert len(laptop.push()) == 3

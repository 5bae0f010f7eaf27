"""`add --replace` and `remove --destroyed`, typed on the command line, for simulated machines."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path

import pytest

from nodeagent.core import json_records
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.laptop import disruption
from nodeagent.laptop.bootstrap.next_steps import print_next_steps
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.lock import hold_lock
from nodeagent.laptop.ssh import installer
from nodeagent.machine.model import Entry, Op
from nodeagent.shared.disruption import Disruption
from nodeagent.shared.records.volume_records import Location, LocationHistory
from tests.unit.laptop.cluster_model import KEYS, Node, Service
from tests.unit.laptop.nodes import Killed, Laptop
from tests.unit.laptop.sequences import run_command, use_simulated_adapters

CONTEXT_HOST = "nodeagent.machine.docker.context.context_host"
MakeLaptop = Callable[[], Laptop]


@pytest.fixture
def make_laptop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MakeLaptop:
    """For the servers alder, birch and cedar and the worker elm; the verbs use the last one."""
    use_simulated_adapters(monkeypatch, tmp_path)
    monkeypatch.setattr(CONTEXT_HOST, lambda _name: "ssh://root@birch")

    def make() -> Laptop:
        laptop = Laptop(("alder", "birch", "cedar", "elm"), servers=3, is_secured=True)
        monkeypatch.setattr("nodeagent.machine.ssh.client.SshClient", lambda _file: laptop.shell)
        files = laptop.directory.files
        monkeypatch.setattr("nodeagent.machine.linux.files.LocalFiles", lambda: files)
        return laptop

    return make


@pytest.fixture
def laptop(make_laptop: MakeLaptop) -> Laptop:
    return make_laptop()


def rebuild(laptop: Laptop, name: str, login: str = "", address: str = "") -> Node:
    """Destroy a machine, and create one with its name; by default also with its addresses."""
    old = laptop[name]
    old.is_up = False
    new = Node(name, address or old.address, is_installed=False, is_member=False)
    new.has_other_host_key, new.has_token = not login, not old.is_server
    laptop.shell.rebuilt[login or name] = new
    return new


def typed(command: str, exit_code: int = Exit.OK) -> str:
    verb, *words = command.split()
    said, actual = run_command(verb, words)
    assert actual == exit_code, said
    return said


@pytest.mark.parametrize("name", ["birch", "elm"], ids=["a-server", "a-worker"])
def test_a_rebuilt_machine_takes_one_command_and_no_other_gets_a_spec(
    laptop: Laptop, name: str
) -> None:
    role, listed = laptop[name].settings["role"], laptop.read("machines.txt")
    new = rebuild(laptop, name)
    assert "add --replace" in typed(f"add {name} {name}", Exit.WAITING)
    assert "Nothing was changed" in typed(f"add {name} {name} --replace --plan")
    assert new.has_other_host_key
    said = typed(f"add {name} {name} --replace")
    assert f"{name}: trusted by its new key" in said
    assert "docker context" not in said
    assert (laptop[name], new.settings["role"], new.settings["servers"]) == (new, role, 3)
    assert laptop.shell.installed_on == []
    assert laptop.read("machines.txt") == listed
    assert "/known_hosts.old" in laptop.read(".gitignore")


def test_a_server_with_a_new_address_is_in_every_join_and_in_dockers_context(
    laptop: Laptop,
) -> None:
    rebuild(laptop, "birch", "new-birch", "10.0.0.9")
    assert "add --replace" in typed("add birch new-birch", Exit.USAGE)
    said = typed("add birch new-birch --replace")
    assert said.endswith("  docker context update demo --docker host=ssh://root@new-birch\n")
    for node in laptop.model.members:
        assert node.settings["servers"] == 3
        assert sorted(node.settings["join"]) == ["10.0.0.1", "10.0.0.3", "10.0.0.9"]
        assert node.restarts == []


@pytest.mark.parametrize(
    ("name", "login", "address"),
    [
        ("birch", "", ""),
        ("elm", "", ""),
        pytest.param("birch", "new", "10.0.0.9", marks=pytest.mark.full),
    ],
)
def test_after_a_kill_at_each_command_it_is_typed_again(
    make_laptop: MakeLaptop, name: str, login: str, address: str
) -> None:
    command = f"add {name} {login or name} --replace"
    for calls in itertools.count():
        laptop = make_laptop()
        new = rebuild(laptop, name, login, address)
        counter = itertools.count(calls, -1)

        def kill_if_due(_node: Node, _script: str, left: itertools.count[int] = counter) -> None:
            if next(left) <= 0:
                raise Killed

        laptop.shell.before_change = kill_if_due
        _, exit_code = run_command("add", command.split()[1:])
        laptop.shell.before_change = lambda _node, _script: None
        typed(command)
        assert laptop[name] is new
        assert laptop.push() == []
        if exit_code == Exit.OK:
            break
    assert calls > 0


@pytest.mark.parametrize(
    ("case", "words", "exit_code", "reason"),
    [
        ("is-up", "birch birch", Exit.BLOCKED, "the cluster says that birch is running"),
        ("no-quorum", "birch birch", Exit.BLOCKED, "cannot confirm that birch is down"),
        ("locked", "birch birch", Exit.BLOCKED, "another command is changing this cluster"),
        ("older-copy", "birch birch", Exit.BLOCKED, "is an older copy"),
        ("as-a-worker", "birch birch --role worker", Exit.USAGE, "birch is a server"),
        ("another-login", "elm birch", Exit.USAGE, "is the login of birch"),
        ("old-one-answers", "elm fir", Exit.BLOCKED, "elm answers at elm, and is a node"),
    ],
)
def test_a_changed_host_key_is_not_trusted(
    laptop: Laptop, case: str, words: str, exit_code: int, reason: str
) -> None:
    if case == "older-copy":
        colleague = laptop.clone()
        colleague.write("balance: true\n", "nodes/birch.yaml")
        colleague.push()
    new = rebuild(laptop, "birch")
    laptop["birch"].is_up = case == "is-up"
    laptop["cedar"].is_up = case != "no-quorum"
    with hold_lock(laptop.pusher.cluster, is_plan=case != "locked"):
        assert reason in typed(f"add {words} --replace", exit_code)
    assert new.has_other_host_key
    assert not new.spec


def test_the_old_workers_tokens_stay_if_the_new_machine_is_refused(laptop: Laptop) -> None:
    new = rebuild(laptop, "elm")
    assert "10.9.9.9" in typed("add elm elm 10.9.9.9 --replace", Exit.BLOCKED)
    assert new.has_token


def test_the_lock_is_held_while_the_machine_is_installed(laptop: Laptop) -> None:
    rebuild(laptop, "elm")
    is_locked = {}

    def note_lock(_node: Node, script: str) -> None:
        is_locked[script] = laptop["alder"].lock_session is not None

    laptop.shell.before_change = note_lock
    typed("add elm elm --replace")
    assert is_locked[installer.INSTALL_SCRIPT]


def test_a_machine_with_another_host_name_is_renamed_first(laptop: Laptop) -> None:
    new = rebuild(laptop, "elm", "new")
    new.hostname = "debian"
    assert "hostnamectl set-hostname elm" in typed("add elm new --replace", Exit.BLOCKED)
    assert new.has_token
    new.hostname = "elm"
    typed("add elm new --replace")


def test_the_services_that_had_data_there_are_named_before_and_after(laptop: Laptop) -> None:
    laptop.model.services += [
        Service("db", "elm", is_pinned=True),
        Service("web", "elm", has_data=False),
        Service("queue", "alder"),
    ]
    rebuild(laptop, "elm")
    for part in typed("add elm elm --replace").split("install nodeagent"):
        assert [line for line in part.splitlines() if " had data " in line] == [
            "db had data on elm, in db."
        ]
        assert "no backup of the volumes of elm" in part


def test_a_removed_machine_loses_its_host_key_and_can_still_be_replaced(laptop: Laptop) -> None:
    rebuild(laptop, "elm")
    typed("remove elm --destroyed")
    assert laptop.shell.forgotten_keys == ["elm"]
    typed("add elm elm --replace")
    assert "elm" in laptop.read("machines.txt")


def test_the_host_key_of_a_node_that_the_cluster_still_sees_is_kept(laptop: Laptop) -> None:
    rebuild(laptop, "elm")
    laptop["elm"].is_up = True
    assert "elm is off the list, but is still a member" in typed("remove elm --destroyed")
    assert laptop.shell.forgotten_keys == []


@pytest.mark.parametrize("name", ["birch", "elm"], ids=["a-server", "a-worker"])
def test_one_run_removes_a_destroyed_node_and_names_its_lost_volumes(
    laptop: Laptop, name: str
) -> None:
    laptop.model.services.append(Service("db", name))
    history = LocationHistory({"db": Location(name, name)}, ())
    laptop.model.consul.transact(Op("set", KEYS.volume_locations, json_records.dump(history)))
    laptop[name].is_up = False
    said = typed(f"remove {name} --destroyed")
    assert (laptop[name].is_member, name in laptop.read("machines.txt")) == (False, False)
    assert "nodeagent restore demo db --empty" in " ".join(said.split())


def test_a_node_is_reported_as_removed_once_its_name_is_free(laptop: Laptop) -> None:
    laptop.model.removal_delay = 20
    assert "elm is removed." in typed("remove elm")
    assert laptop.model.departed == []


@pytest.mark.parametrize("removal_delay", [0, 20])
def test_remove_fails_if_a_service_has_needed_the_node(laptop: Laptop, removal_delay: int) -> None:
    laptop.model.removal_delay = removal_delay
    laptop.model.services.append(Service("cache", "elm", has_data=False, is_pinned=True))
    said = typed("remove elm --force", Exit.BLOCKED)
    assert "elm is removed, but these services are not up:" in said


def test_remove_fails_if_the_servers_keep_the_node(laptop: Laptop) -> None:
    laptop.model.removal_delay = 1000
    assert "the servers have not removed it yet" in typed("remove elm", Exit.WAITING)


def test_a_node_that_only_the_swarm_has_is_removed_once_it_is_down(laptop: Laptop) -> None:
    laptop.directory.write_machines(laptop.directory.machines()[:3])
    assert "has no fir" in typed("remove fir --destroyed", Exit.USAGE)
    assert "elm is running" in typed("remove elm --destroyed", Exit.BLOCKED)
    laptop["elm"].is_up = False
    typed("remove elm --destroyed --plan")
    assert laptop["elm"].is_member
    typed("remove elm --destroyed")
    assert not laptop["elm"].is_member


def test_a_new_cluster_is_used_without_a_docker_context(capsys: pytest.CaptureFixture[str]) -> None:
    print_next_steps(Laptop().directory, print)
    assert capsys.readouterr().out.endswith(" nodeagent deploy demo\n")


@pytest.mark.parametrize(
    "command", ["add birch birch --replace", "add fir fir --role server", "push"]
)
def test_no_server_is_added_while_an_engine_cannot_send_the_state(
    laptop: Laptop, command: str
) -> None:
    new = laptop["elm"]
    if command == "push":
        laptop.edit("machines.txt", "worker", "server")
    elif "birch" in command:
        new = rebuild(laptop, "birch")
    else:
        new = laptop.shell.rebuilt["fir"] = Node(
            "fir", "10.0.0.9", is_installed=False, is_member=False
        )
    before = new.spec, new.has_other_host_key, laptop.read("cluster.yaml")
    laptop.model.consul.kv[KEYS.unsendable_state("cedar")] = Entry("29.1.3", 1)
    said = typed(command, Exit.BLOCKED)
    assert "Docker 29.1.3 on cedar cannot send" in said
    assert "set engine.packages to docker" in said
    assert (new.spec, new.has_other_host_key, laptop.read("cluster.yaml")) == before
    laptop.model.consul.kv[KEYS.unsendable_state("gone")] = laptop.model.consul.kv.pop(
        KEYS.unsendable_state("cedar")
    )
    typed(command)
    assert new.settings["role"] == "server"


def test_the_advice_for_a_lost_server_lets_the_engines_restart_for_their_upgrade(
    laptop: Laptop,
) -> None:
    new = rebuild(laptop, "birch")
    key = KEYS.unsendable_state("cedar")
    laptop.model.consul.kv[key] = Entry("29.1.3", 1)
    said = typed("add birch birch --replace", Exit.BLOCKED)
    restarts: list[tuple[Target, Disruption]] = [
        (laptop.pusher.cluster.machine("cedar"), "restart-engine")
    ]
    with pytest.raises(RefusedError, match="quorum"):
        disruption.check(laptop.pusher.cluster, restarts, is_forced=False)
    assert "  nodeagent remove demo birch --destroyed\n" in said
    typed("remove birch --destroyed")
    disruption.check(laptop.pusher.cluster, restarts, is_forced=False)
    del laptop.model.consul.kv[key]
    typed("add birch birch --replace --role server")
    assert new.settings["role"] == "server"

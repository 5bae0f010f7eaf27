"""What a push changes, in which order, what it keeps, and what an interruption leaves."""

from __future__ import annotations

import contextlib
import itertools
import re
import signal
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core.errors import NodeagentError, RefusedError
from nodeagent.laptop.services import ServicesDown
from nodeagent.laptop.volumes import restic_credentials
from tests.unit.laptop.cluster_model import (
    BAD_OPTION,
    NEW_DIGEST,
    OLD_DIGEST,
    TOO_OLD_DIGEST,
    Node,
    Service,
)
from tests.unit.laptop.nodes import NEW_RELEASE, Killed, Laptop

OPTION = "engine: {options: {shutdown-timeout: 17}}\n"
BAD = f"engine: {{options: {{bridge: {BAD_OPTION}}}}}\n"
BACKUPS = "backups: {every: 15m}\n"
UPGRADE: dict[str, Any] = {"find_release": lambda _processor: NEW_RELEASE}


def test_an_option_reaches_workers_first_and_each_is_drained_for_its_restart() -> None:
    laptop = Laptop()
    laptop["cedar"].drained_by = "owner"
    laptop.write(OPTION)
    assert laptop.push(is_plan=True) == ["birch", "cedar", "alder"]
    assert laptop.said == [
        "birch, cedar, alder:",
        "  engine.options.shutdown-timeout: (default) -> 17",
        "  it is drained: its tasks move to other nodes",
        "  its Docker Engine restarts",
    ]
    assert laptop.shell.installed_on == []
    assert laptop.push() == laptop.shell.installed_on == ["birch", "cedar", "alder"]
    nodes = laptop.shell.nodes.values()
    assert [node.restarts for node in nodes] == [["push"], ["push"], ["owner"]]
    assert [node.drained_by for node in nodes] == ["", "", "owner"]
    assert "shutdown-timeout: 17" in (laptop.directory.files.read(Path("demo/worker.yaml")) or "")
    assert laptop.push() == []


def test_the_engine_of_the_swarms_leader_restarts_last() -> None:
    laptop = Laptop(("alder", "birch", "cedar", "elm"), servers=3)
    laptop["alder"].reported["is_swarm_leader"] = True
    laptop.write(OPTION)
    assert laptop.push() == laptop.shell.installed_on == ["elm", "birch", "cedar", "alder"]


def test_a_push_without_work_fetches_only_the_user_data_that_may_be_outdated() -> None:
    laptop = Laptop()
    laptop.push()
    laptop.shell.user_data_from.clear()
    laptop.push()
    assert len(laptop.shell.user_data_from) == 1
    laptop.write("#cloud-config\npackages: [htop]\n", "cloud-config.yaml")
    laptop.push()
    assert "htop" in laptop.read("worker.yaml")
    laptop.directory.files.remove(Path("demo/worker.yaml"))
    laptop.push()
    assert "htop" in laptop.read("worker.yaml")


def test_a_push_logs_in_everywhere_first_and_waits_only_once_for_a_worker_that_is_off() -> None:
    laptop = Laptop()
    laptop["cedar"].is_up = False
    calls: list[tuple[str, str]] = []
    laptop.shell.before_call = lambda node, script: calls.append((node.hostname, script))
    with pytest.raises(RefusedError, match=r"cedar: Connection timed out\n.*--without cedar"):
        laptop.push()
    assert set(calls[:3]) == {(name, "identity") for name in ("alder", "birch", "cedar")}
    assert [name for name, _ in calls].count("cedar") == 1


@pytest.mark.parametrize("down", ["alder birch cedar", "alder"])
def test_a_push_does_not_advise_leaving_out_all_servers(down: str) -> None:
    laptop = Laptop()
    for name in down.split():
        laptop[name].is_up = False
    with pytest.raises(RefusedError) as caught:
        laptop.push()
    _, *lines, advice = str(caught.value).splitlines()
    assert lines == [f"  {name}: Connection timed out" for name in down.split()]
    assert advice == "Fix that, and run this again."


def test_a_drain_is_looked_up_by_the_host_name_and_not_by_the_name_in_the_list() -> None:
    laptop = Laptop()
    laptop["cedar"].drained_by = "owner"
    laptop.edit("machines.txt", "\ncedar", "\nCedar")
    laptop.write(OPTION)
    laptop.push()
    assert laptop["cedar"].restarts == ["owner"]


def test_an_option_that_a_reload_applies_drains_nobody() -> None:
    laptop = Laptop()
    laptop["cedar"].reported["engine_version"] = "29.1.0"  # which loses DNS servers in a reload
    laptop.write("engine: {options: {debug: true}}\n")
    laptop.push()
    assert [node.restarts for node in laptop.shell.nodes.values()] == [[""], [""], ["push"]]


def test_a_setting_of_the_agent_reaches_one_server_and_then_all_others_at_once() -> None:
    laptop = Laptop()
    laptop.write(BACKUPS)
    both_workers = threading.Barrier(2, timeout=10)

    def meet(node: Node, script: str) -> None:
        if script == "install_spec" and not node.is_server:
            assert (laptop.shell.installed_on[0], laptop["alder"].old_spec) == ("alder", "")
            both_workers.wait()

    laptop.shell.before_change = meet
    assert laptop.push() == ["alder", "birch", "cedar"]
    assert laptop.push() == []


@pytest.mark.parametrize("other", ["ports: {public: [443]}\n", "labels: {disk: ssd}\n", OPTION])
def test_with_any_other_setting_the_nodes_take_turns(other: str) -> None:
    laptop = Laptop()
    laptop.write(BACKUPS)
    laptop.write(other, "nodes/cedar.yaml")
    laptop["birch"].breaks_with = "15m"
    with pytest.raises(RefusedError, match="stopped at birch"):
        laptop.push()
    assert set(laptop.shell.installed_on) == {"birch"}


@pytest.mark.parametrize(
    ("failing", "changed"),
    [(["alder"], []), (["birch"], ["alder", "cedar"]), (["birch", "cedar"], ["alder"])],
)
def test_each_node_that_fails_with_a_setting_of_the_agent_is_rolled_back_and_named(
    failing: list[str], changed: list[str]
) -> None:
    laptop = Laptop()
    laptop.write(BACKUPS)
    both_workers = threading.Barrier(2, timeout=10)

    def meet(node: Node, script: str) -> None:
        if script == "begin_push" and not node.is_server:
            both_workers.wait()

    laptop.shell.before_change = meet
    for name in failing:
        laptop[name].breaks_with = "15m"
    with pytest.raises(RefusedError) as caught:
        laptop.push()
    said = "\n".join([*laptop.said, str(caught.value)])
    assert sorted(re.findall(r"stopped at (\w+): .* back and is ready", said)) == failing
    assert [name for name, node in laptop.shell.nodes.items() if "15m" in node.spec] == changed
    assert not any(node.old_spec for node in laptop.shell.nodes.values())


def test_ctrl_c_ends_the_wait_for_nodes_that_are_changed_at_once() -> None:
    laptop = Laptop(("alder", "birch"))
    laptop.write(BACKUPS)

    def interrupt(node: Node) -> str:
        if not node.is_server and node.is_running:
            node.is_running = False
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        return node.status

    laptop.shell.node_status = interrupt
    with pytest.raises(KeyboardInterrupt):
        laptop.push(timeout_s=10**9)
    assert "Not done: birch." in laptop.said[-1]
    assert laptop.shell.installed_on == ["alder", "birch"]


def test_consul_is_upgraded_on_servers_first_and_its_old_digest_goes() -> None:
    laptop = Laptop()
    worker = laptop["birch"]  # as a server's user-data has it
    worker.spec = worker.pushed_spec = worker.spec.replace('22"}', f'22", sha256: "{"a" * 64}"}}')
    assert laptop.push() == []
    laptop.edit("cluster.yaml", "1.22", "2.0")
    assert laptop.push() == ["alder", "birch", "cedar"]
    assert worker.settings["consul"] == {"image": "hashicorp/consul:2.0"}


def test_a_cluster_file_without_an_image_does_not_upgrade_consul() -> None:
    laptop = Laptop()
    laptop.edit("cluster.yaml", 'consul: {image: "hashicorp/consul:1.22"}\n', "")
    assert laptop.push() == []


def test_a_nodes_own_edits_and_comments_stay_through_later_pushes() -> None:
    laptop = Laptop()
    laptop["birch"].spec += "# For the database.\ndisk: {keep_free: 30%}\n"
    for text in ("balance: true\n", ""):
        laptop.write(text)
        laptop.push()
        assert "# For the database.\ndisk: {keep_free: 30%}\n" in laptop["birch"].spec
        assert ("balance" in laptop["birch"].settings) == bool(text)
    assert "  disk.keep_free: keeps its own 30% (the directory has (default))" in laptop.said


def test_a_nodes_file_gives_it_labels_that_the_servers_allow_and_no_user_data_has() -> None:
    laptop = Laptop()
    laptop.write("labels: {disk: ssd}\n", "nodes/birch.yaml")
    laptop.write("balance: true\n", "nodes/alder.yaml")
    laptop.push()
    assert [node.settings.get("labels") for node in laptop.shell.nodes.values()] == [
        *(None, {"disk": "ssd"}, None)
    ]
    assert laptop["alder"].settings["worker_labels"] == ["disk=ssd", "disk=ssd:on:birch"]
    assert "balance" not in (laptop.directory.files.read(Path("demo/server.yaml")) or "balance")


@pytest.mark.parametrize("file", ["cluster.yaml", "nodes/birch.yaml"])
def test_a_rollback_names_the_edited_file(file: str) -> None:
    laptop = Laptop()
    laptop.write(BAD, file)
    with pytest.raises(
        RefusedError, match=f"blocked with demo/{file}. .* settings in demo/{file},"
    ):
        laptop.push()


@pytest.mark.parametrize("fault", ["blocked", "no-tasks", "release"])
def test_the_first_node_that_fails_is_rolled_back_and_no_other_is_touched(fault: str) -> None:
    laptop = Laptop()
    before = laptop["birch"].spec
    laptop.write(BAD if fault == "blocked" else OPTION)
    if fault == "no-tasks":
        laptop.shell.stops_tasks_with = "shutdown-timeout"
    if fault == "release":
        laptop["birch"].breaks_with = NEW_DIGEST
    with pytest.raises(RefusedError, match=r"stopped at birch: .* back and is ready"):
        laptop.push(**UPGRADE)
    node = laptop["birch"]
    assert (node.spec, node.release, node.drained_by, node.old_spec) == (before, OLD_DIGEST, "", "")
    assert node.restarts == ["push", "push"]
    assert set(laptop.shell.installed_on) == {"birch"}


@pytest.mark.parametrize(("first", "then"), [(OPTION, OPTION), (OPTION, ""), (BAD, OPTION)])
def test_after_a_kill_at_each_change_the_next_push_ends_as_the_directory_says(
    first: str, then: str
) -> None:
    for commands in itertools.count():
        laptop = Laptop()
        laptop.edit("machines.txt", "cedar", "# cedar")
        laptop.write(first)
        laptop.shell.commands_left = commands
        with contextlib.suppress(Killed, RefusedError):
            laptop.push(**UPGRADE)
        if laptop.shell.commands_left >= 0:
            break
        laptop.shell.commands_left = float("inf")
        laptop.write(then)
        laptop.push(**UPGRADE)
        for node in (laptop["alder"], laptop["birch"]):
            assert ("engine" in node.settings) == bool(then), commands
            assert (node.release, node.drained_by, node.old_spec) == (NEW_DIGEST, "", "")
            assert BAD_OPTION not in node.spec
            assert set(node.restarts) <= {"push"}
    assert commands > 5


def promote(laptop: Laptop) -> None:
    laptop.edit("machines.txt", "worker", "server")


def test_workers_become_servers_before_the_first_server_counts_on_them() -> None:
    laptop = Laptop()
    promote(laptop)
    assert laptop.push() == ["birch", "cedar", "alder"]
    for node in laptop.shell.nodes.values():
        assert (node.settings["role"], node.settings["servers"]) == ("server", 3)
    assert "join: [10.0.0.1, 10.0.0.2, 10.0.0.3]\nsecurity" in laptop.directory.cluster_yaml().text
    laptop.edit("machines.txt", "3  server", "3  worker")
    assert laptop.push() == ["alder", "birch", "cedar"]
    assert laptop["alder"].settings["servers"] == 2


@pytest.mark.parametrize("claims_it_was_pushed", [False, True])
def test_a_worker_that_claims_to_be_a_server_gets_no_key_and_writes_no_user_data(
    *, claims_it_was_pushed: bool
) -> None:
    laptop = Laptop(is_secured=True)
    laptop.edit("machines.txt", "2  worker", "2  server")
    laptop.push()
    for name in ("alder", "birch"):
        laptop[name].spec += "balance: true\ndisk: {keep_free: 30%}\n"
    liar = laptop["cedar"]
    liar.spec = liar.spec.replace("worker", "server")
    if claims_it_was_pushed:  # so it is demoted, fails, and is rolled back to a server
        liar.pushed_spec, liar.breaks_with = liar.spec, "role: worker"
    with contextlib.suppress(RefusedError):
        laptop.push()
    assert laptop.shell.keys_sent_to == ["birch"]
    assert set(laptop.shell.user_data_from) <= {"alder", "birch"}


def test_a_server_is_removed_whenever_the_command_is_killed() -> None:
    for commands in itertools.count():
        laptop = Laptop()
        promote(laptop)
        laptop.push()
        laptop.write("balance: true\n", "nodes/birch.yaml")  # which is not pushed yet
        laptop.shell.commands_left = commands
        with contextlib.suppress(Killed):
            laptop.remove("cedar")
            break
        laptop.shell.commands_left = float("inf")
        laptop.remove("cedar")
        assert [machine.name for machine in laptop.directory.machines()] == ["alder", "birch"]
        assert not laptop["cedar"].is_installed
        for node in (laptop["alder"], laptop["birch"]):
            assert (node.settings["servers"], "balance" in node.settings) == (2, False), commands
    assert commands > 5
    laptop.shell.commands_left = float("inf")
    assert laptop.push() == ["birch"]


def test_after_a_new_machine_the_nodes_that_lack_other_settings_are_named() -> None:
    laptop = Laptop()
    laptop.write("balance: true\n")
    laptop.push()
    laptop.write("")
    laptop.write("balance: true\n", "nodes/alder.yaml")
    laptop.pusher.push_servers()
    assert laptop.said[-1].startswith("birch, cedar: may lack settings of demo")
    assert laptop.push() == ["birch", "cedar"]


def test_two_destroyed_servers_are_removed_although_the_last_is_not_ready_in_between() -> None:
    laptop = Laptop()
    promote(laptop)
    laptop.push()
    laptop["birch"].is_up = laptop["cedar"].is_up = False
    for name, count in (("birch", 3), ("cedar", 2)):
        laptop["alder"].breaks_with = f"servers: {count}"
        with pytest.raises(RefusedError, match="add --destroyed"):
            laptop.remove(name)
        laptop.remove(name, is_destroyed=True)
    assert (laptop["alder"].settings["servers"], laptop["alder"].settings["join"]) == (
        *(1, ["10.0.0.1"]),
    )


def test_the_only_server_is_removed_once_there_is_another() -> None:
    laptop = Laptop()
    with pytest.raises(RefusedError, match="first add another one"):
        laptop.remove("alder")
    laptop.edit("machines.txt", "2  worker", "2  server")
    laptop.push()
    laptop.remove("alder")
    assert laptop["birch"].settings["join"] == ["10.0.0.2"]


@pytest.mark.parametrize("edit", ["consul", "engine", "role"])
def test_while_a_server_is_down_no_other_one_is_restarted(edit: str) -> None:
    laptop = Laptop(servers=3)
    laptop["cedar"].is_up = False
    laptop.write("balance: true\n", "nodes/alder.yaml")
    assert laptop.push(left_out=["cedar"]) == ["alder"]
    if edit == "consul":
        laptop.edit("cluster.yaml", "1.22", "2.0")
    elif edit == "engine":
        laptop.write(OPTION, "nodes/birch.yaml")
    else:
        laptop.edit("machines.txt", "2  server", "2  worker")
    for is_plan in (True, False):
        with pytest.raises(RefusedError, match=r"quorum.*start one that is down"):
            laptop.push(left_out=["cedar"], is_plan=is_plan, is_forced=True)
    assert laptop.shell.installed_on == ["alder"]
    laptop["cedar"].is_up = True
    assert "birch" in laptop.push()


def test_a_server_that_fails_during_a_push_stops_it_before_the_next_restart() -> None:
    laptop = Laptop(servers=3)
    laptop.edit("cluster.yaml", "1.22", "2.0")

    def fail(_node: Node, script: str) -> None:
        if script == "finish_push":
            laptop["cedar"].is_up = False

    laptop.shell.before_change = fail
    with pytest.raises(RefusedError, match="cedar does not answer"):
        laptop.push()
    assert laptop.shell.installed_on == ["alder"]


@pytest.mark.parametrize(
    ("verb", "choice"), [("push", "pin"), ("push", "force"), ("remove", "force")]
)
def test_a_node_with_data_is_left_alone_until_the_owner_decides(verb: str, choice: str) -> None:
    laptop = Laptop()
    laptop.model.services.append(database := Service("db", "cedar"))
    laptop.write(OPTION)
    run: Callable[..., object] = laptop.push if verb == "push" else partial(laptop.remove, "cedar")
    laptop.shell.commands_left = 0
    # A pin would not keep the data of a node that is removed.
    advice = "==cedar --replicas-max-per-node=1 db" if verb == "push" else "move demo db birch"
    for is_plan in (True, False):
        with pytest.raises(RefusedError, match=f"(?s){advice}.*add --force"):
            run(is_plan=is_plan)
    laptop.shell.commands_left = float("inf")
    database.is_pinned = choice == "pin"
    with contextlib.suppress(ServicesDown):  # if its node is removed
        run(is_forced=choice == "force")
    assert (database.node == "cedar") == database.is_pinned
    assert ("cedar" in laptop.shell.forced_drains) == (choice == "force")


def test_no_node_is_removed_while_the_list_names_no_server_that_knows_its_data() -> None:
    laptop = Laptop()
    laptop.model.services.append(Service("db", "cedar"))
    laptop.edit("machines.txt", "1  server", "1  worker")
    laptop.edit("machines.txt", "2  worker", "2  server")
    with pytest.raises(RefusedError, match="correct its line"):
        laptop.remove("cedar")


def test_force_also_drains_a_node_that_is_not_ready() -> None:
    laptop = Laptop()
    laptop["cedar"].reported["status_json"] = '{"state": "waiting", "is_running": true}'
    laptop.write(OPTION, "nodes/cedar.yaml")
    laptop.push(is_forced=True)
    assert (laptop.shell.forced_drains, laptop["cedar"].drained_by) == (["cedar"], "")


@pytest.mark.parametrize("refusal", ["quorum", "paused", "answer", "on-node"])
def test_a_refused_removal_of_a_server_leaves_the_number_of_servers(refusal: str) -> None:
    laptop = Laptop(servers=3)
    before = laptop.read("cluster.yaml")
    laptop["cedar"].is_up = refusal != "quorum"
    laptop["birch"].reported["is_paused"] = refusal == "paused"
    laptop["birch"].refuses_leave = refusal == "on-node"

    def confirm(_question: str) -> None:
        if refusal == "answer":
            raise RefusedError("no")

    with pytest.raises(RefusedError):
        laptop.remove("birch", confirm=confirm, is_forced=True)
    assert laptop.read("cluster.yaml") == before
    for node in laptop.shell.nodes.values():
        assert (node.settings["servers"], len(node.settings["join"]), node.drained_by) == (3, 3, "")
    assert bool(laptop.shell.installed_on) == (refusal == "on-node")


def test_push_raises_the_number_of_servers_to_that_in_the_list() -> None:
    laptop = Laptop(servers=3)
    laptop.edit("cluster.yaml", "servers: 3", "servers: 2")
    laptop.edit("cluster.yaml", ", 10.0.0.3", "")
    laptop["alder"].spec = laptop["alder"].spec.replace("servers: 3", "servers: 2")
    assert laptop.push() == ["alder"]
    assert "servers: 3" in laptop.read("cluster.yaml")
    assert laptop["alder"].settings["servers"] == 3


@pytest.mark.parametrize("edited", ["2", "3"])
def test_remove_counts_the_servers_that_run_whatever_role_the_list_has(edited: str) -> None:
    laptop = Laptop(servers=3)
    laptop.edit("machines.txt", f"{edited}  server", f"{edited}  worker")
    laptop.remove("cedar")
    assert (laptop["alder"].settings["servers"], laptop["birch"].is_server) == (2, True)
    assert any(line.startswith("Warning: with two servers") for line in laptop.said)


def interrupt_at(laptop: Laptop, last_script: str, error: type[BaseException]) -> None:
    """Have the next command end before it runs this script on a drained node."""

    def interrupt(node: Node, script: str) -> None:
        if script == last_script and node.drained_by:
            laptop.shell.before_change = lambda _node, _script: None
            raise error

    laptop.shell.before_change = interrupt


def test_ctrl_c_during_a_push_says_what_is_left() -> None:
    laptop = Laptop()
    laptop.write(OPTION)
    interrupt_at(laptop, "install_spec", KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        laptop.push()
    assert laptop.said[-2].startswith("birch: may be drained, and keeps the maintenance lock")
    assert laptop.said[-1] == "Not done: birch, cedar, alder."


def test_a_directory_without_keys_knows_its_cluster_after_a_killed_push() -> None:
    original = Laptop(is_secured=True)
    clone = original.clone()
    assert not clone.directory.fingerprints()
    clone.write(OPTION)
    interrupt_at(clone, "install_spec", Killed)
    with pytest.raises(Killed):
        clone.push()
    assert clone.directory.fingerprints() == original.directory.fingerprints()


@pytest.mark.parametrize("next_verb", ["push", "add", "push-after-old-release"])
def test_the_next_verb_names_a_drained_node_and_ends_the_drain(next_verb: str) -> None:
    laptop = Laptop()
    laptop.write(OPTION)
    interrupt_at(laptop, "undrain", Killed)
    with pytest.raises(Killed):
        laptop.push()
    laptop.said.clear()
    if next_verb == "push-after-old-release":  # whose `add` has ended the push, but not the drain
        birch = laptop["birch"]
        birch.spec, birch.old_spec = birch.old_spec, ""
        laptop.write("")
    if next_verb == "add":
        laptop.pusher.push_servers()
    else:
        laptop.push()
    assert laptop.said[0].startswith("birch: is drained")
    assert (laptop["birch"].drained_by, laptop["birch"].old_spec) == ("", "")


def test_many_workers_become_servers_in_two_pushes() -> None:
    laptop = Laptop(("alder", "birch", "cedar", "elm", "fir"))
    promote(laptop)
    with pytest.raises(RefusedError, match="make at most 2 more machines servers"):
        laptop.push()
    for number in (4, 5):
        laptop.edit("machines.txt", f"{number}  server", f"{number}  worker")
    laptop.push()
    promote(laptop)
    laptop.push()
    assert {node.settings["servers"] for node in laptop.shell.nodes.values()} == {5}


def test_an_older_release_is_installed_only_if_it_is_named() -> None:
    laptop = Laptop()
    laptop["birch"].reported["version_line"] = "nodeagent 9.0.0"
    with pytest.raises(RefusedError, match="--program"):
        laptop.push(**UPGRADE)
    assert "birch" in laptop.push(**UPGRADE, may_downgrade=True)


@pytest.mark.parametrize(
    ("old", "request_values"),
    [
        ("alder", {}),
        ("birch", {}),
        ("birch", UPGRADE),
        ("birch", UPGRADE | {"left_out": ["birch"]}),
    ],
    ids=["server", "worker", "upgrade", "left-out"],
)
def test_nothing_is_pushed_beside_an_agent_that_is_too_old(
    old: str, request_values: dict[str, Any]
) -> None:
    laptop = Laptop()
    laptop[old].release = TOO_OLD_DIGEST
    laptop.write(BACKUPS)
    with pytest.raises(RefusedError, match=rf"{old} has nodeagent 0\.6\.0.* install 0\.7\.0 on"):
        laptop.push(**request_values)
    assert laptop.shell.installed_on == []


def test_a_downgrade_does_not_skip_the_oldest_release() -> None:
    release = replace(NEW_RELEASE, version="0.6.0")
    with pytest.raises(RefusedError, match=r"first go back to 0\.7\.0"):
        Laptop().push(find_release=lambda _processor: release, may_downgrade=True)


def test_a_node_that_lacks_nftables_gets_it_with_the_first_filtered_port() -> None:
    laptop = Laptop()
    laptop["birch"].reported["lacks_nft"] = True
    laptop.write("balance: true\n")
    laptop.push()
    assert laptop["birch"].reported["lacks_nft"]
    laptop.write("ports: {public: [443]}\n")
    laptop.push()
    assert not laptop["birch"].reported["lacks_nft"]


Action = Callable[[Laptop], object]


def setting(node: str, **values: object) -> Action:
    return lambda laptop: vars(laptop[node]).update(values)


def conflict(laptop: Laptop) -> None:
    laptop["birch"].spec += "engine: {options: {shutdown-timeout: 5}}\n"


def shrink_backups(laptop: Laptop) -> None:
    laptop["birch"].reported["backup_bytes"] = 300 << 20
    laptop.write(f"{OPTION}backups: {{size: 20m}}\n")


def nothing(_laptop: Laptop) -> None:
    pass


#: The fault, words of the advice, and following it: what is done, and the options of the push.
REFUSALS: dict[str, tuple[Action, str, Action, dict[str, Any]]] = {
    "conflict-kept": (
        conflict,
        "write it into demo/nodes/birch.yaml",
        lambda laptop: laptop.write(OPTION.replace("17", "5"), "nodes/birch.yaml"),
        {},
    ),
    "conflict-replaced": (conflict, "add --overwrite", nothing, {"overwrite": True}),
    "invalid-on-node": (
        setting("birch", spec="cluster: demo\nrol: worker\n"),
        "add --overwrite",
        nothing,
        {"overwrite": True},
    ),
    "down": (setting("birch", is_up=False), "--without birch", nothing, {"left_out": ["birch"]}),
    "paused": (
        setting("birch", reported={"is_paused": True}),
        "ssh root@birch nodeagent resume",
        setting("birch", reported={}),
        {},
    ),
    "autolock": (
        setting("alder", reported={"has_autolock": True}),
        "docker swarm update --autolock=false",
        setting("alder", reported={}),
        {},
    ),
    "spec-too-new": (
        setting("birch", unknown_key="shutdown-timeout"),
        "add --upgrade",
        nothing,
        UPGRADE,
    ),
    "fixed-key": (
        lambda laptop: laptop.write(f"{OPTION}domain: other\n"),
        "cannot change domain",
        lambda laptop: laptop.write(OPTION),
        {},
    ),
    "no-drain": (
        setting("birch", refuses_drain=True),
        "nodeagent drain demo birch --force",
        setting("birch", refuses_drain=False, drained_by="owner"),
        {},
    ),
    "older-consul": (
        lambda laptop: laptop.edit("cluster.yaml", "1.22", "1.21"),
        "set consul.image to hashicorp/consul:1.22 again",
        lambda laptop: laptop.edit("cluster.yaml", "1.21", "1.22"),
        {},
    ),
    "backups-kept": (
        shrink_backups,
        "write 1g again in demo/cluster.yaml",
        lambda laptop: laptop.edit("cluster.yaml", "20m", "1g"),
        {},
    ),
    "backups-deleted": (shrink_backups, "add --force", nothing, {"is_forced": True}),
    "file-of-no-node": (
        lambda laptop: laptop.write("balance: true", "nodes/birch.yml"),
        "call it NAME.yaml",
        lambda laptop: laptop.directory.files.remove(Path("demo/nodes/birch.yml")),
        {},
    ),
    "another-cluster": (
        lambda laptop: laptop.edit("cluster.yaml", "demo", "other"),
        "or `cluster` in demo/cluster.yaml",
        lambda laptop: laptop.write(OPTION),
        {},
    ),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_a_refusal_changes_nothing_and_its_advice_helps(case: str) -> None:
    fault, advice, follow, options = REFUSALS[case]
    laptop = Laptop()
    laptop.write(OPTION)
    fault(laptop)
    with pytest.raises(NodeagentError) as caught:
        laptop.push()
    assert advice in str(caught.value)
    assert (laptop.shell.installed_on, laptop["birch"].drained_by) == ([], "")
    follow(laptop)
    laptop.push(**options)
    assert laptop["alder"].settings["engine"] == {"options": {"shutdown-timeout": 17}}


@pytest.mark.parametrize("is_plan", [True, False])
@pytest.mark.parametrize(
    ("address", "is_warned"),
    [
        pytest.param("rest:https://me:hunter22@new.example/demo", True, id="another-host"),
        pytest.param("", True, id="removed"),
        pytest.param("rest:https://me:hunter23@old.example/demo/", False, id="another-password"),
    ],
)
def test_a_push_warns_that_a_new_storage_address_hides_the_old_backups(
    address: str, is_warned: bool, is_plan: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restic_credentials, "try_storage", lambda *_: None)
    laptop = Laptop(is_secured=True)
    setting = "backups:\n  volumes:\n    repository: "
    laptop.write(f"{setting}rest:https://me:hunter22@old.example/demo\n")
    laptop.push()
    assert not any(line.startswith("Warning") for line in laptop.said)
    laptop.write(f"{setting}{address}\n" if address else "")
    laptop.push(is_plan=is_plan)
    warnings = [line for line in laptop.said if line.startswith("Warning")]
    assert ["old.example/demo" in line for line in warnings] == [True] * is_warned
    assert "hunter2" not in "".join(laptop.said)

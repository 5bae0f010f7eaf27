"""Moves, stray copies, undone restores and old stack files, with kills.

`MovingCluster` fails whenever a task starts on a copy that lacks an acknowledged row, unless that
copy is a stray; the tests check that those are reported. `SEEDS=17` repeats one history.
"""

from __future__ import annotations

import itertools
import os
import random
import re

import pytest

from nodeagent.agent.features.volumes.backup import backup_command
from nodeagent.agent.features.volumes.location import identity
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.machine.volumes.listings import ListedContainer
from nodeagent.shared.reports.backup_list import BackupListing
from tests.unit.agent.operations.restore.history import NAMES, service
from tests.unit.agent.operations.restore.moving_cluster import NODES, MovingCluster
from tests.unit.branches import Killed

_FIRST, _, _LAST = os.environ.get("SEEDS", "0-59").partition("-")
SEEDS = range(int(_FIRST), int(_LAST or _FIRST) + 1)
QUICK_SEEDS = 1
MOVE = "nodeagent move demo db worker22"
RESTORE = "nodeagent restore demo db"


def commands_in(text):
    return re.findall(r"^ +((?:nodeagent|docker) .*)$", text, re.MULTILINE)


def advice_after(cluster, command):
    """Type a command; if it fails, return the commands that it prints."""
    try:
        cluster.type(command)
    except RefusedError as error:
        return commands_in(str(error)) or [str(error)]
    return []


def assert_settled_on(cluster, node):
    cluster.rounds()
    assert (cluster.task_node, cluster.is_on_live_copy) == (node, True)
    assert cluster.recorded_nodes == [node] * len(NAMES)
    assert "nodeagent.volumes" not in str(cluster.service.spec)


def restore_and_undo(cluster, options=""):
    before, home = list(cluster.rows), cluster.task_node
    cluster.said.clear()
    cluster.may_go_back = True
    cluster.type(f"{RESTORE} {options}")
    assert not set(before) <= set(cluster.rows), "nothing was restored"
    undo = commands_in("\n".join(cluster.said))[0]
    cluster.type(undo)
    cluster.may_go_back = False
    assert set(before) <= set(cluster.rows), "the undo has lost rows"
    assert_settled_on(cluster, home)


def at_nth(number, accident):
    """Return a callback that has the accident at that call, and a list that says if it has."""
    calls, happened = itertools.count(), []

    def callback():
        if next(calls) == number:
            happened.append(number)
            accident()

    return callback, happened


def kill():
    raise Killed("here")


def play_each(tmp_path, monkeypatch, stride, play):
    """Call `play` with a new cluster for each number, until it returns that nothing happened."""
    for number in itertools.count(0, stride):
        print(f"at {number}")
        with monkeypatch.context() as patch:
            cluster = MovingCluster(tmp_path / str(number), patch)
            has_happened = play(cluster, number)
            cluster.stop_task()
        if not has_happened:
            assert number
            return


STRIDES = [17, pytest.param(1, marks=pytest.mark.full)]


@pytest.mark.parametrize("stride", STRIDES)
@pytest.mark.parametrize("version", [(0, 11), (0, 18)])
def test_a_move_survives_a_kill_at_each_change(version, stride, tmp_path, monkeypatch):
    def play(cluster, number):
        cluster.restic_version = version
        cluster.changed, happened = at_nth(number, kill)
        cluster.type(MOVE)
        assert_settled_on(cluster, "worker22")
        assert cluster.problems == []
        return happened

    play_each(tmp_path, monkeypatch, stride, play)


@pytest.mark.parametrize("stride", [41, STRIDES[1]])
def test_a_restore_and_its_undo_survive_a_kill_at_each_change(stride, tmp_path, monkeypatch):
    def play(cluster, number):
        cluster.back_up()
        cluster.changed, happened = at_nth(number, kill)
        restore_and_undo(cluster)
        return happened

    play_each(tmp_path, monkeypatch, stride, play)


def test_a_move_whose_storage_fails_in_any_round_ends_on_one_of_its_nodes(tmp_path, monkeypatch):
    outcomes = set()

    def play(cluster, number):
        def fail():
            cluster.is_storage_down = True

        cluster.before_round, _ = at_nth(number, fail)
        if advice := advice_after(cluster, MOVE):
            assert advice == [MOVE]
            outcomes.update(["returned"] * any("putting back" in line for line in cluster.said))
            assert_settled_on(cluster, "worker21")
            assert cluster.problems == []
            return True
        assert_settled_on(cluster, "worker22")
        return False

    play_each(tmp_path, monkeypatch, 1, play)
    assert outcomes == {"returned"}


@pytest.mark.parametrize(("node", "phase"), [("worker21", "downloading"), ("worker22", "stopped")])
def test_an_agent_that_stops_working_does_not_keep_the_service_stopped(cluster, node, phase):
    def pause():
        phases = [*cluster.said, "running" if cluster.task_node else "stopped"]
        if "putting back" in str(phases):
            cluster.idle_nodes = []
        elif phase in str(phases):
            cluster.idle_nodes = [node]

    cluster.before_round = pause
    assert advice_after(cluster, MOVE) == [MOVE]
    assert (
        f"The move has failed: the agent of {node} does not respond, or is paused" in cluster.said
    )
    assert_settled_on(cluster, "worker21")


def test_a_task_on_a_stray_copy_is_one_fault_and_its_backups_are_not_restored(cluster):
    cluster.back_up()
    cluster.deploy("node.hostname==worker22")
    cluster.back_up()
    [problem] = cluster.problems
    assert problem.message == (
        "service db uses a stray copy of log and tables on worker22; its data is on worker21"
    )
    cluster.type(problem.fix[0].command)
    assert_settled_on(cluster, "worker21")
    assert [(each.kind, each.fix[0].place) for each in cluster.problems] == [
        ("stray", "worker22")
    ] * len(NAMES)
    restore_and_undo(cluster)


def test_a_second_restore_does_not_take_what_the_first_has_replaced(cluster):
    cluster.back_up()
    cluster.may_go_back, unwanted = True, cluster.rows[-1]
    for _ in range(2):
        cluster.type(RESTORE)
        assert unwanted not in cluster.rows


@pytest.mark.parametrize("is_restored", [True, False])
def test_a_volume_whose_node_is_lost_stays_lost_until_the_owner_decides(cluster, is_restored):
    cluster.back_up()
    lost = cluster.nodes["worker21"]
    cluster.world.machines["worker21"].lose_power()
    cluster.server.engine.swarm_remove_node(lost.id)
    cluster.deploy()
    cluster.rounds()
    [problem] = cluster.problems
    assert problem.message.endswith("worker21, which is lost, and runs on another copy on server11")
    assert cluster.recorded_nodes == []
    cluster.may_go_back = True
    cluster.type(problem.fix[0].command if is_restored else problem.notes[0].partition(": ")[2])
    cluster.rounds()
    assert (cluster.is_on_live_copy, cluster.problems) == (is_restored, [])
    assert cluster.recorded_nodes == ["server11"] * len(NAMES)


def test_a_label_that_is_set_in_advance_stays_and_that_of_a_removed_volume_goes(cluster):
    worker = cluster.nodes["worker21"]
    cluster.server.engine.swarm_update_node(worker.id, labels={"nodeagent.data.next": "true"})
    cluster.service = service("db")
    cluster.stop_task()
    cluster.rounds()
    assert cluster.recorded_nodes == ["worker21"] * len(NAMES)
    for name in NAMES:
        cluster.engines["worker21"].remove_volume(name)
    cluster.rounds()
    assert list(cluster.nodes["worker21"].labels) == ["nodeagent.data.next"]


def test_a_move_is_cancelled_by_naming_its_old_node_and_no_other_begins(cluster):
    def interrupt():
        if cluster.task_node == "":
            raise KeyboardInterrupt

    cluster.before_round = interrupt
    with pytest.raises(KeyboardInterrupt):
        cluster.type(MOVE)
    cluster.before_round = lambda: None
    cancel = "nodeagent move demo db worker21"
    for other in ("nodeagent move demo db server11", f"{RESTORE} --empty"):
        assert advice_after(cluster, other) == [MOVE, cancel]
    cluster.type(cancel)
    assert_settled_on(cluster, "worker21")


def test_a_volume_is_moved_with_its_service_which_gets_a_limit(cluster):
    cluster.type("nodeagent move demo volume/log worker22")
    assert_settled_on(cluster, "worker22")
    assert cluster.service.template.max_replicas_per_node == 1


def test_a_pinned_reader_with_replicas_moves_along_and_gets_no_limit(cluster):
    def interrupt():
        if cluster.task_node == "worker22":
            raise KeyboardInterrupt

    reader = service("web", "log", mode={"Replicated": {"Replicas": 3}}, ReadOnly=True)
    spec = with_constraints(reader, ["node.labels.nodeagent.data.log==true"])
    cluster.others["web"] = SwarmService({"ID": "web", "Spec": spec})
    cluster.before_round = interrupt
    with pytest.raises(KeyboardInterrupt):
        cluster.type(MOVE)
    assert "copied: db, web." in str(cluster.said)
    assert cluster.others["web"].template.max_replicas_per_node == 0


def test_the_volumes_of_a_removed_service_are_moved_together(cluster):
    cluster.back_up()
    cluster.service = service("db")
    cluster.stop_task()
    for name in NAMES:
        cluster.type(f"nodeagent move demo volume/{name} worker22")
        assert cluster.recorded_nodes == ["worker22"] * len(NAMES)
    assert cluster.said[-1] == "volume/tables is on worker22 already."
    cluster.service = service("db", *NAMES)
    cluster.deploy("node.hostname==worker22")
    assert_settled_on(cluster, "worker22")


@pytest.mark.parametrize(
    ("stray", "nodes"),
    [("worker22", ["worker22"]), ("", ["worker22", "worker21"])],
    ids=["onto a node with a stray copy", "there and back"],
)
def test_a_restore_takes_the_last_backup_of_a_move(cluster, stray, nodes):
    if stray:
        cluster.deploy(f"node.hostname=={stray}")
        cluster.rounds(2)
        cluster.back_up()
        cluster.deploy("node.hostname==worker21")
    for node in nodes:
        cluster.round()
        before = list(cluster.rows)
        cluster.type(f"nodeagent move demo db {node}")
    cluster.may_go_back = True
    cluster.type(RESTORE)
    assert (cluster.is_on_live_copy, set(before) <= set(cluster.rows)) == (True, True)


def test_the_target_pulls_the_image_while_the_service_runs(cluster):
    def pull(image, _login):
        pulls.append((image, cluster.task_node))
        raise HostError("pull", image, "access denied")

    pulls: list[tuple[str, str]] = []
    cluster.service.spec["TaskTemplate"]["ContainerSpec"]["Image"] = "postgres:17"
    cluster.engines["worker22"].pull_if_missing = pull
    cluster.type(MOVE)
    assert pulls == [("postgres:17", "worker21")]
    assert "worker22: log has arrived from worker21" in cluster.said


class Play:
    """One history. After each event, the owner follows what is reported."""

    def __init__(self, cluster, generator):
        self.cluster, self.random = cluster, generator
        cluster.pick = generator.choice
        cluster.restic_version = generator.choice([(0, 11), (0, 18)])
        cluster.changed = lambda: kill() if generator.random() < 0.04 else None

    def move(self):
        node = self.random.choice(NODES)
        advice = advice_after(self.cluster, f"nodeagent move demo db {node}")
        self.cluster.before_round = lambda: None
        for command in advice:  # an old stack file has been deployed meanwhile
            if command != "nodeagent diagnose demo db":  # `follow_advice` stands for that
                self.cluster.type(command)
        self.cluster.rounds(8)  # a server that was killed moves the labels later
        assert self.cluster.recorded_nodes == [node] * len(NAMES), advice

    def move_beside_a_deployment(self):
        self.cluster.before_round, _ = at_nth(self.random.randrange(10), self.deploy_old_file)
        self.move()

    def deploy_old_file(self):
        self.cluster.deploy("node.hostname==worker21")

    def deploy_elsewhere(self):
        self.cluster.deploy(f"node.hostname=={self.random.choice(NODES)}")

    def restart_unpinned(self):
        self.cluster.deploy()
        self.cluster.stop_task()

    def restore(self):
        """Its backup is not killed, since the next attempt would come minutes later."""
        may_kill, self.cluster.changed = self.cluster.changed, lambda: None
        self.cluster.back_up()
        self.cluster.changed = may_kill
        restore_and_undo(
            self.cluster, self.random.choice(["", f"--node {self.random.choice(NODES)}"])
        )

    def follow_advice(self):
        cluster = self.cluster
        cluster.rounds(8)
        [home] = set(cluster.recorded_nodes)
        faults = [each for each in cluster.problems if each.is_fault]
        if cluster.task_node and not cluster.is_on_live_copy:
            assert faults, "it runs on a stray copy, and nothing says so"
        for fault in faults:
            cluster.type(fault.fix[0].command)
        cluster.rounds(8)
        if cluster.task_node != home:  # without a constraint, it may have started on a stray since
            return self.follow_advice()
        assert_settled_on(cluster, home)
        strays = {n for n in NODES if n != home and cluster.engines[n].place(NAMES[0]).exists()}
        assert {each.fix[0].place for each in cluster.problems} >= strays
        return None


@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=[pytest.mark.full] * (n - SEEDS[0] >= QUICK_SEEDS)) for n in SEEDS],
)
def test_no_history_starts_a_task_on_a_replaced_copy(cluster, seed):
    play = Play(cluster, random.Random(seed))
    events = [play.move, play.move_beside_a_deployment, play.deploy_old_file, play.restore]
    events += [play.deploy_elsewhere, play.restart_unpinned, cluster.back_up]
    for event in play.random.choices(events, k=8):
        print(event.__name__)
        event()
        play.follow_advice()


def test_a_move_onto_the_volume_of_a_stopped_container_changes_nothing(cluster, monkeypatch):
    engine, before = cluster.engines["worker22"], cluster.service
    engine.create_volume(NAMES[0])
    mounts = [{"Type": "volume", "Name": NAMES[0], "RW": True}]
    stopped = ListedContainer({"Names": ["/old"], "State": "exited", "Mounts": mounts})
    monkeypatch.setattr(engine, "containers", lambda: [stopped])
    cluster.rounds()
    with pytest.raises(RefusedError, match=f"container old uses {NAMES[0]}"):
        cluster.type("nodeagent move demo db worker22")
    assert (cluster.service, cluster.task_node) == (before, "worker21")


def listed_as_lost_without(cluster, node):
    """Remove a node, and return the volumes that `backup` then lists as lost."""
    node_id = cluster.nodes[node].id
    cluster.world.machines[node].lose_power()
    cluster.server.engine.swarm_remove_node(node_id)
    cluster.rounds()
    empty = BackupListing("", [], [], {})
    listing = backup_command.add_to(empty, cluster.server.spec, cluster.hosts[NODES[0]])
    return [each.name for each in listing.stored_volumes if each.is_lost]


@pytest.mark.parametrize(
    ("has_service", "lost"), [(False, NAMES[1:]), (True, NAMES)], ids=["on purpose", "by mistake"]
)
def test_a_deleted_volume_is_lost_only_after_a_mistake(cluster, monkeypatch, has_service, lost):
    monkeypatch.setattr(identity, "read", lambda *_: "1.1")
    cluster.back_up()
    if has_service:
        spec = with_constraints(cluster.service, ["node.hostname==none"])
        cluster.service = SwarmService(cluster.service.data | {"Spec": spec})
    else:
        cluster.service = service("db")
    cluster.stop_task()
    cluster.engines["worker21"].remove_volume(NAMES[0])
    cluster.rounds()
    assert listed_as_lost_without(cluster, "worker21") == list(lost)


def test_a_removed_nodes_copy_is_not_listed_if_the_live_one_is_elsewhere(cluster):
    cluster.back_up()
    cluster.service = service("db")
    cluster.stop_task()
    cluster.rounds()
    labels = cluster.nodes["worker21"].labels
    cluster.server.engine.swarm_update_node(cluster.nodes["worker22"].id, labels=labels)
    cluster.server.engine.swarm_update_node(cluster.nodes["worker21"].id, labels={})
    cluster.rounds()
    assert listed_as_lost_without(cluster, "worker21") == []

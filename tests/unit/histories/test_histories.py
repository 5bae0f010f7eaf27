"""No command of ours starts a second writer or loses a row, and other harm is reported.

`Cluster` fails when a container starts beside another writer, or without an acknowledged row.
After each event, the operators follow only the printed commands, and all services must then run.
`SEEDS=17` repeats one history, and `-s` shows it.
"""

from __future__ import annotations

import copy
import itertools
import math
import os
import random
from typing import Any

import pytest

from nodeagent.agent.features.volumes.transfer import restore_coordinator
from nodeagent.agent.operations.restore import recording, together
from nodeagent.agent.operations.restore.restore import RestoreOperation
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner
from nodeagent.machine.swarm.services import with_constraints
from nodeagent.shared.backups import holds
from nodeagent.shared.volumes.locks import DataLock
from tests.unit.agent.operations.restore.moving_cluster import NODES
from tests.unit.branches import Killed
from tests.unit.histories.cluster import Cluster
from tests.unit.histories.operators import Operator, play, run_docker
from tests.unit.histories.swarm import BROKEN_IMAGE
from tests.unit.laptop.deploy.stacks import stack_of

_FIRST, _, _LAST = os.environ.get("SEEDS", "0-39").partition("-")
SEEDS = range(int(_FIRST), int(_LAST or _FIRST) + 1)
EVENTS_PER_HISTORY = 6
IMAGE = "postgres:17"
DEPLOY_SHOP, DEPLOY_BLOG = "nodeagent deploy demo shop.yaml", "nodeagent deploy demo blog.yaml"
ROLLBACK = "nodeagent rollback demo shop"
SHOP_VOLUMES = ("shop_log", "shop_tables", "shop_jobs")


def entry(*volumes, image=IMAGE):
    mounts = [{"type": "volume", "source": name, "target": f"/{name}"} for name in volumes]
    return {"image": image, "volumes": mounts}


class History:
    """The stack `shop` has a database with two volumes, and two services that share a third."""

    def __init__(self, cluster: Cluster, generator: random.Random) -> None:
        self.cluster, self.random = cluster, generator
        self.kill_rate = 0.0  # of commands and agents, at each of their changes
        self.changes_until_kill = math.inf  # of a command
        shop = {"db": entry("log", "tables"), "queue": entry("jobs", image="queue")}
        shop["cron"] = entry("jobs", image="cron")
        self.files = {"shop": {"services": shop}, "blog": {"services": {"db": entry("posts")}}}
        self.database = "db"
        cluster.may_share = lambda *two: (
            {each.service for each in two} == {"shop_queue", "shop_cron"}
        )
        cluster.changed = self._kill_an_agent
        self.must(DEPLOY_SHOP, DEPLOY_BLOG)
        cluster.back_up()

    def _kill_an_agent(self) -> None:
        if self.random.random() < self.kill_rate:
            raise Killed("here")

    def _is_command_killed(self) -> bool:
        self.changes_until_kill -= 1
        return self.changes_until_kill == 0 or self.random.random() < self.kill_rate

    @property
    def service(self) -> str:
        return f"shop_{self.database}"

    @property
    def services(self):
        return self.files["shop"]["services"]

    # -- Typing

    def type(self, *commands: str) -> list[Operator]:
        operators = [
            Operator(self.cluster, self.files, c, self._is_command_killed) for c in commands
        ]
        play(self.cluster, self.random, operators)
        return operators

    def must(self, *commands: str) -> list[Operator]:
        operators = self.type(*commands)
        assert [each.error for each in operators] == [None] * len(commands)
        return operators

    def follow(self, command: str) -> None:
        command = command.partition(" -- ")[2] if command.startswith("nodeagent ssh") else command
        if command.startswith("docker"):
            for part in command.split(" && "):
                run_docker(self.cluster, part)
        elif command.startswith("while"):
            self.cluster.rounds(3)
        else:
            self.insist(self.type(command)[0])

    def insist(self, operator: Operator, attempts: int = 3) -> None:
        """Follow what a refusal prints: all its steps, or the first of its alternatives."""
        if operator.error:
            commands = operator.printed_commands
            assert commands, f"no way out of: {operator.error}"
            assert attempts, f"the advice goes in circles: {operator.error}"
            for command in commands if "Run instead:" in str(operator.error) else commands[:1]:
                self.insist(self.type(command)[0], attempts - 1)

    def other_node(self, volume: str = "shop_log") -> str:
        return self.random.choice([n for n in NODES if n != self.cluster.node_of(volume)])

    def check_all_works(self) -> None:
        """Each service of the files runs once, with every acknowledged row, and nothing else."""
        cluster = self.cluster
        cluster.rounds(6)
        assert cluster.faults == []
        names = [f"{name}_{key}" for name, file in self.files.items() for key in file["services"]]
        assert sorted(each.service for each in cluster.swarm.containers) == sorted(names)
        assert not any(map(holds.is_held, cluster.swarm.list_services()))
        for container in cluster.swarm.containers:
            for volume in container.directories:
                assert cluster.node_of(volume) == container.node
                assert cluster.rows_on(container.node, volume) == cluster.rows[volume]
        cluster.is_meddled_with = cluster.may_go_back = False

    # -- Our commands

    def edit_name(self) -> None:
        name = "postgres" if self.database == "db" else "db"
        self.services[name], self.database = self.services.pop(self.database), name

    def rename(self) -> None:
        self.edit_name()
        refused, _ = self.type(DEPLOY_SHOP, DEPLOY_BLOG)
        assert refused.printed_commands == [f"{DEPLOY_SHOP} --prune"]
        self.insist(refused)

    def rename_during_a_move(self) -> None:
        move = f"nodeagent move demo {self.service} {self.other_node()}"
        self.edit_name()
        _, deployment = self.type(move, f"{DEPLOY_SHOP} --prune")
        self.insist(deployment)

    def remove_and_deploy_at_once(self) -> None:
        run_docker(self.cluster, f"docker service rm {self.service}")
        self.must(DEPLOY_SHOP)

    def two_stacks_want_one_volume(self) -> None:
        """Both files get a new service for the same volume, and exactly one is deployed."""
        name = f"common{next(self.cluster.numbers)}"
        for file in self.files.values():
            file["services"][name] = entry(name)
            file.setdefault("volumes", {})[name] = {"name": name}
        operators = self.type(DEPLOY_SHOP, DEPLOY_BLOG)
        assert sorted(each.error is None for each in operators) == [False, True]
        for file in self.files.values():
            del file["services"][name]
        self.must(f"{DEPLOY_SHOP} --prune", f"{DEPLOY_BLOG} --prune")

    def two_moves(self) -> None:
        home = self.cluster.node_of("shop_log")
        moves = [f"nodeagent move demo {self.service} {n}" for n in NODES if n != home]
        operators = self.type(*moves)
        assert any(each.error is None for each in operators)
        for operator in operators:
            self.insist(operator)

    def move_that_is_stuck(self) -> None:
        """Its command was killed, and its worker is paused. `deploy` says how to cancel it."""
        cluster = self.cluster
        if cluster.node_of("shop_log") == NODES[0]:
            self.must(f"nodeagent move demo {self.service} {NODES[1]}")
            cluster.rounds(3)
        cluster.paused = cluster.node_of("shop_log")

        def has_begun():
            return any(each.is_running for each in cluster.locations.restores)

        move = f"nodeagent move demo {self.service} {self.other_node()}"
        play(cluster, self.random, [Operator(cluster, {}, move, has_begun, is_repeated=False)])
        [refused] = self.type(f"{DEPLOY_SHOP} --timeout 30")
        self.must(refused.printed_commands[-1])
        self.must(DEPLOY_SHOP)
        cluster.paused = ""

    def restore_and_undo(self, command: str, *others: str) -> None:
        """The restore replaces the rows of all its volumes, and its undo brings them all back."""
        cluster = self.cluster
        before = {volume: list(cluster.rows[volume]) for volume in SHOP_VOLUMES}
        kept = command.partition("--keep ")[2]
        volumes = SHOP_VOLUMES if command.split()[3] == "shop" else SHOP_VOLUMES[:2]
        cluster.may_go_back = True
        restore, *_ = self.type(command, *others)
        if restore.error:
            assert len(set(map(cluster.node_of, SHOP_VOLUMES[:2]))) == 1, "the volumes are apart"
            self.insist(restore)
            return
        cluster.rounds(2)
        for volume in () if others else volumes:  # a move takes a newer backup
            is_replaced = not set(before[volume]) <= set(cluster.rows[volume])
            assert is_replaced == (volume != kept), f"the restore of {volume}"
        for undo in restore.printed_commands:
            self.follow(undo)
        cluster.rounds(2)
        for volume in SHOP_VOLUMES:
            assert set(before[volume]) <= set(cluster.rows[volume]), f"the undo of {volume}"

    def restore_the_stack(self) -> None:
        self.cluster.back_up()
        self.restore_and_undo("nodeagent restore demo shop")

    def restore_one_volume_elsewhere(self) -> None:
        self.cluster.back_up()
        options = f"--node {self.other_node()} --keep shop_log"
        self.restore_and_undo(f"nodeagent restore demo {self.service} {options}")

    def restore_elsewhere(self) -> None:
        self.cluster.back_up()
        self.restore_and_undo(f"nodeagent restore demo {self.service} --node {self.other_node()}")

    def restore_during_a_move(self) -> None:
        self.cluster.back_up()
        move = f"nodeagent move demo {self.service} {self.other_node()}"
        self.restore_and_undo(f"nodeagent restore demo {self.service}", move)

    def release_that_never_starts(self) -> None:
        self.cluster.back_up()
        self.services[self.database]["image"] = BROKEN_IMAGE
        assert self.type(DEPLOY_SHOP)[0].error
        self.cluster.may_go_back = True
        move = f"nodeagent move demo {self.service} {self.other_node()}"
        [operator] = self.type(self.random.choice([f"nodeagent restore demo {self.service}", move]))
        assert operator.error
        self.services[self.database]["image"] = IMAGE
        self.must(DEPLOY_SHOP)

    def task_crashes(self) -> None:
        self.cluster.swarm.end(self.random.choice(self.cluster.swarm.containers))

    # -- Docker's client

    def meddle(self) -> None:
        self.cluster.is_meddled_with = True

    def expect_report(self, kind: str) -> None:
        """Whatever harm there is has to be reported, and the printed fixes have to end it."""
        cluster = self.cluster
        cluster.rounds(6)
        assert kind in [each.kind for each in cluster.faults]
        for _ in range(3):
            if cluster.second_writers():
                assert "two-writers" in [each.kind for each in cluster.faults]
            for fix in cluster.faults[0].fix if cluster.faults else ():
                self.follow(fix.command)
            cluster.rounds(6)
        assert not cluster.second_writers()

    def plain_container(self) -> None:
        self.meddle()
        self.cluster.swarm.run("by-hand", self.cluster.node_of("shop_log"), ["shop_log"])
        self.expect_report("two-writers")

    def plain_container_in_the_way(self) -> None:
        cluster = self.cluster
        run_docker(cluster, "docker service rm blog_db")
        cluster.rounds(3)
        cluster.swarm.run("compose", cluster.node_of("blog_posts"), ["blog_posts"])
        [refused] = self.type(DEPLOY_BLOG)
        assert refused.error
        for command in refused.printed_commands:
            self.follow(command)
        self.must(DEPLOY_BLOG)

    def rename_with_dockers_client(self) -> None:
        self.meddle()
        self.edit_name()
        home = self.cluster.node_of("shop_log")
        for each in stack_of("shop", self.files["shop"]).services:
            node = home if each.key == self.database else self.cluster.node_of("shop_jobs")
            self.cluster.swarm.put(with_constraints(each.service, [f"node.hostname=={node}"]))
        self.expect_report("two-writers")
        self.must(f"{DEPLOY_SHOP} --prune")

    def scale(self) -> None:
        run_docker(self.cluster, f"docker service scale {self.service}=2")
        self.cluster.rounds(3)
        self.must(DEPLOY_SHOP)

    def scale_without_the_pin(self) -> None:
        self.meddle()
        [database] = stack_of("blog", self.files["blog"]).services
        self.cluster.swarm.put(database.spec | {"Mode": {"Replicated": {"Replicas": 3}}})
        self.cluster.rounds(3)
        self.expect_report("two-writers" if self.cluster.second_writers() else "wrong-copy")
        self.must(DEPLOY_BLOG)

    def delete_a_volume(self) -> None:
        cluster = self.cluster
        cluster.back_up()
        run_docker(cluster, "docker service scale blog_db=0")
        cluster.rounds(3)
        self.meddle()
        cluster.engines[cluster.node_of("blog_posts")].remove_volume("blog_posts")
        run_docker(cluster, "docker service scale blog_db=1")
        cluster.back_up()
        first_row = cluster.rows["blog_posts"][0]
        assert self.type(DEPLOY_BLOG)[0].error
        cluster.is_meddled_with, cluster.may_go_back = False, True
        self.expect_report("deleted")
        assert cluster.rows["blog_posts"][0] == first_row

    def start_over_on_purpose(self) -> None:
        cluster = self.cluster
        node = cluster.node_of("blog_posts")
        run_docker(cluster, "docker service rm blog_db")
        while any("blog_posts" in each.directories for each in cluster.swarm.containers):
            cluster.swarm.tick()
        cluster.engines[node].remove_volume("blog_posts")
        cluster.rows["blog_posts"] = []
        self.must(DEPLOY_BLOG)

    # -- Rollbacks and removals

    def new_release(self) -> None:
        self.services["cron"]["command"] = f"release {next(self.cluster.numbers)}"
        self.must(DEPLOY_SHOP)

    def roll_back(self, meanwhile) -> None:
        """A release with a renamed database is rolled back, after something else has happened."""
        self.new_release()
        before, name = copy.deepcopy(self.files["shop"]), self.database
        self.edit_name()
        self.must(f"{DEPLOY_SHOP} --prune")
        meanwhile()
        self.must(ROLLBACK)
        self.files["shop"], self.database = before, name
        self.cluster.back_up()

    def rollback_after_a_move(self) -> None:
        self.roll_back(lambda: self.must(f"nodeagent move demo {self.service} {self.other_node()}"))

    def rollback_after_a_restore(self) -> None:
        self.roll_back(self.restore_elsewhere)

    def rollback_after_dockers_client(self) -> None:
        def meddle():
            run_docker(self.cluster, f"docker service scale {self.service}=2")
            run_docker(self.cluster, "docker service rm shop_queue")
            self.cluster.rounds(3)

        self.roll_back(meddle)

    def rollback_of_a_failed_release(self) -> None:
        self.new_release()
        good = self.cluster.swarm.releases.numbers("shop")[-1]
        self.services[self.database]["image"] = BROKEN_IMAGE
        [failed] = self.type(DEPLOY_SHOP)
        self.services[self.database]["image"] = IMAGE
        assert failed.printed_commands == [f"{ROLLBACK} --to {good}"]
        self.insist(failed)

    def rollback_to_a_removed_volume(self) -> None:
        self.services["files"] = entry("uploads", image="files")
        self.new_release()
        self.cluster.back_up()
        node = self.cluster.node_of("shop_uploads")
        files = self.services.pop("files")
        self.must(f"{DEPLOY_SHOP} --prune")
        self.cluster.rounds(3)
        self.cluster.back_up()
        self.cluster.engines[node].remove_volume("shop_uploads")
        self.cluster.rounds(3)
        [refused] = self.type(ROLLBACK)
        assert refused.printed_commands == ["nodeagent restore demo volume/shop_uploads"]
        self.insist(refused)
        self.must(ROLLBACK)
        self.services["files"] = files

    def undeploy_and_restore(self) -> None:
        """The volume comes back with every row, including those of the last moment."""
        cluster, swarm = self.cluster, self.cluster.swarm
        self.must(f"nodeagent move demo blog_db {self.other_node('blog_posts')}")
        cluster.rounds(3)
        [removal] = self.type("nodeagent undeploy demo blog --volumes")
        if "has a stray copy" in str(removal.error):
            assert "blog_db" in swarm.services
            for command in removal.printed_commands:
                cluster.engines[command.split()[3]].remove_volume("blog_posts")
            [removal] = self.type(removal.command)
        assert removal.error is None or "has no stack blog" in str(removal.error)
        assert ("blog_db" in swarm.services, swarm.releases.of("blog")) == (False, [])
        assert not any(
            each.place("blog_posts").parent.exists() for each in cluster.engines.values()
        )
        cluster.rounds(3)
        assert cluster.faults == []
        self.insist(self.type("nodeagent restore demo volume/blog_posts")[0])
        self.must(DEPLOY_BLOG)


EVENTS = (
    *("rename", "rename_during_a_move", "remove_and_deploy_at_once", "two_stacks_want_one_volume"),
    *("two_moves", "restore_the_stack", "restore_one_volume_elsewhere", "restore_during_a_move"),
    *("release_that_never_starts", "task_crashes", "plain_container", "plain_container_in_the_way"),
    *("rename_with_dockers_client", "scale", "scale_without_the_pin", "delete_a_volume"),
    *("start_over_on_purpose", "restore_elsewhere", "move_that_is_stuck"),
    *("rollback_after_a_move", "rollback_after_a_restore", "rollback_after_dockers_client"),
    *("rollback_of_a_failed_release", "rollback_to_a_removed_volume", "undeploy_and_restore"),
)


def play_history(top, seed, events=None, *, kill_rate=0.0, kill_at=math.inf) -> History:
    generator = random.Random(seed)
    with pytest.MonkeyPatch.context() as monkeypatch:
        cluster = Cluster(top / str(seed), monkeypatch, generator)
        try:
            history = History(cluster, generator)
            history.kill_rate, history.changes_until_kill = kill_rate, kill_at
            for event in events or generator.choices(EVENTS, k=EVENTS_PER_HISTORY):
                print(f"-- {event}, with the seed {seed}")
                getattr(history, event)()
                history.check_all_works()
        finally:
            for container in list(cluster.swarm.containers):
                cluster.swarm.end(container)
    return history


def play_with_a_kill_at_each_change(top, event) -> None:
    """The seed changes too, and with it the order in which two commands take their turns."""
    for change in itertools.count(1):
        if play_history(top, change, [event], kill_at=change).changes_until_kill > 0:
            return


def test_a_rename_and_a_deleted_volume_lose_no_row(tmp_path):
    play_history(tmp_path, 0, ["rename", "delete_a_volume"])


@pytest.mark.full
@pytest.mark.parametrize("event", EVENTS)
def test_each_event_survives_a_kill_at_each_change_of_its_commands(event, tmp_path):
    play_with_a_kill_at_each_change(tmp_path, event)


@pytest.mark.full
@pytest.mark.parametrize("seed", SEEDS)
def test_each_history_survives_kills_of_commands_and_agents(seed, tmp_path):
    play_history(tmp_path, seed, kill_rate=0.03)


def one_record_at_a_time(records, restores, whole=recording.transactions):
    return [[op] for ops in whole(records, restores) for op in ops]


def any_restore_blocks(planner):
    return [each for each in planner.locations.restores if each.state != "ended"]


#: The event that needs a safeguard, and what takes the safeguard's place to behave like 0.5.0.
SAFEGUARDS: dict[str, Any] = {
    "the lock": ("two_stacks_want_one_volume", [(DataLock, "_rival", lambda *_: "")]),
    "the second plan": (
        "restore_during_a_move",
        [(RestoreOperation, "_plan_again", lambda _, plan, __: plan)],
    ),
    "one transaction": (
        "restore_the_stack",
        [
            (recording, "transactions", one_record_at_a_time),
            (recording, "fits_one_transaction", lambda *_: True),
        ],
    ),
    "an end for a release that never starts": (
        "release_that_never_starts",
        [
            (restore_coordinator, "START_PATIENCE_S", float("inf")),
            (StackVolumePlanner, "restores", property(any_restore_blocks)),
        ],
    ),
    "volumes that stay together": (
        "restore_one_volume_elsewhere",
        [(together, "checked", lambda _, restores: list(restores))],
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
def test_an_event_fails_without(safeguard, tmp_path, monkeypatch):
    event, replacements = SAFEGUARDS[safeguard]
    for replacement in replacements:
        monkeypatch.setattr(*replacement)
    with pytest.raises(AssertionError) as raised:
        play_with_a_kill_at_each_change(tmp_path, event)
    print(f"found: {raised.value}")

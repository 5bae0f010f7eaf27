"""No restore leaves the volumes of one service on different nodes."""

from __future__ import annotations

import pytest

from tests.unit.agent.operations.restore.history import NAMES, service
from tests.unit.agent.operations.restore.test_moves import MOVE, RESTORE, advice_after, commands_in

ZERO = {"Replicated": {"Replicas": 0}}


@pytest.fixture
def stopped(cluster):
    """The database has no task, which would object to volumes from two times."""
    cluster.back_up()
    cluster.service = service("db")
    cluster.stop_task()
    cluster.others["app"] = service("app", *NAMES, mode=ZERO)
    return cluster


def follow(cluster, commands):
    for command in commands:
        cluster.type(command)
        cluster.rounds(2)
        assert len(set(cluster.recorded_nodes)) == 1


def rows(cluster, node, volume):
    return (cluster.engines[node].place(volume) / "rows").read_text()


@pytest.mark.parametrize(
    "what", ["app --keep log", "volume/tables --keep log", "volume/log --as tables --at 2030-01-01"]
)
def test_a_volume_that_is_not_restored_is_moved_by_the_printed_commands(stopped, what):
    (stopped.engines["worker21"].place("log") / "rows").write_text("newer")
    commands = advice_after(stopped, f"nodeagent restore demo {what} --node worker22")
    assert commands[1:] == [MOVE.replace("db", "app")]
    follow(stopped, commands)
    assert stopped.recorded_nodes == ["worker22"] * len(NAMES)
    assert rows(stopped, "worker22", "log") == "newer"


def test_the_undo_takes_along_a_volume_that_was_empty(stopped):
    (stopped.engines["worker21"].place("log") / "rows").unlink()
    (stopped.engines["worker21"].place("tables") / "rows").write_text("newer")
    stopped.type("nodeagent restore demo app --node worker22")
    follow(stopped, commands_in("\n".join(stopped.said)))
    assert stopped.recorded_nodes == ["worker21"] * len(NAMES)
    assert rows(stopped, "worker21", "tables") == "newer"


def test_a_kept_volume_of_a_lost_node_starts_empty_beside_the_restored_one(stopped):
    lost = stopped.nodes["worker21"]
    stopped.world.machines["worker21"].lose_power()
    stopped.server.engine.swarm_remove_node(lost.id)
    follow(stopped, [f"{RESTORE.replace('db', 'app')} --keep log --node worker22"])
    assert stopped.recorded_nodes == ["worker22"] * len(NAMES)
    assert "log is given up, because its node is lost or down. It starts empty." in stopped.said

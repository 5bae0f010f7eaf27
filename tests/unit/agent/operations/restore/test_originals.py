"""`restore --as` never takes older data than the original's without saying so."""

from __future__ import annotations

import pytest

from tests.unit.agent.operations.restore.history import service
from tests.unit.agent.operations.restore.test_endings import skip
from tests.unit.agent.operations.restore.test_moves import advice_after, commands_in

COPY = "nodeagent restore demo volume/log --as copy"


@pytest.fixture
def renamed(cluster):
    cluster.back_up()
    cluster.round()
    cluster.service = service("db")
    cluster.stop_task()
    return cluster


def copied_rows(cluster):
    return (cluster.engines["worker21"].place("copy") / "rows").read_text().split()


def test_the_user_chooses_if_the_original_is_not_in_use(renamed, monkeypatch):
    monkeypatch.setattr("tests.unit.agent.operations.restore.moving_cluster.NAMES", ("log", "copy"))
    current, older = advice_after(renamed, COPY)
    renamed.type(older)
    assert copied_rows(renamed) != renamed.rows
    renamed.type(current)
    assert copied_rows(renamed) == renamed.rows


def test_a_new_backup_that_fails_is_not_replaced_by_the_last_one(renamed):
    current, _ = advice_after(renamed, COPY)
    renamed.idle_nodes = ["worker21"]
    renamed.before_round = lambda: skip(renamed, 60)
    assert advice_after(renamed, current) == [current]


def test_the_copy_of_an_original_in_use_is_planned_with_a_remark(cluster):
    def refuse(_question):
        raise KeyboardInterrupt

    cluster.back_up()
    cluster.confirm = refuse
    with pytest.raises(KeyboardInterrupt):
        cluster.type(COPY)
    commands = commands_in("\n".join(cluster.said))
    assert commands == ["docker service scale db=0", f"{COPY} --backup-first"]

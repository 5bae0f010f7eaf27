"""`move` and `restore` beside another operator's command."""

from __future__ import annotations

import contextlib

import pytest

from nodeagent.shared.volumes.locks import Claim, DataLock, claims_in
from tests.unit.agent.operations.restore.history import NAMES
from tests.unit.agent.operations.restore.moving_cluster import KEYS
from tests.unit.agent.operations.restore.test_moves import (
    MOVE,
    RESTORE,
    advice_after,
    assert_settled_on,
)


def others_lock(cluster):
    host = cluster.server.host
    return DataLock(host.consul, KEYS, host.clock, Claim("deploy", "bob", ("db",))).held(print)


def records(cluster):
    return cluster.server.host.consul.get(KEYS.volume_restore(""))


def interrupt_once_recorded(cluster, command):
    def interrupt():
        if records(cluster):
            cluster.before_round = lambda: None
            raise KeyboardInterrupt

    cluster.before_round = interrupt
    with pytest.raises(KeyboardInterrupt):
        cluster.type(command)


@pytest.mark.parametrize("command", [MOVE, f"{RESTORE} --node worker22"])
def test_a_command_waits_for_a_lock_taken_during_its_question_and_keeps_its_own(cluster, command):
    def watch():
        [claim] = claims_in(KEYS, cluster.server.host.consul.get(KEYS.data_locks))
        if claim.owner == "bob":
            assert cluster.said[-1] == "Waiting, because `deploy` (bob) has locked stack db."
            assert not records(cluster)
            other.close()
            return
        assert (claim.stacks, claim.volumes) == (("db",), NAMES)
        assert claim.nodes == ("server11", "worker21", "worker22")
        raise KeyboardInterrupt

    cluster.back_up()
    other = contextlib.ExitStack()
    cluster.confirm = lambda _question: other.enter_context(others_lock(cluster))
    cluster.before_round = watch
    with pytest.raises(KeyboardInterrupt):
        cluster.type(command)
    assert claims_in(KEYS, cluster.server.host.consul.get(KEYS.data_locks)) == []


@pytest.mark.parametrize("command", [MOVE, RESTORE])
def test_nothing_is_changed_if_the_data_has_moved_during_the_question(cluster, command):
    def move_meanwhile(_question):
        cluster.confirm = lambda _question: None
        cluster.type("nodeagent move demo db server11")

    cluster.back_up()
    cluster.confirm = move_meanwhile
    assert advice_after(cluster, command) == [command]
    assert len(records(cluster)) == 1


@pytest.mark.parametrize(
    ("first", "second", "node"),
    [
        (MOVE, MOVE, "worker22"),
        (MOVE, "nodeagent move demo db worker21", "worker21"),
        (RESTORE, RESTORE, "worker21"),
    ],
    ids=["a move is followed", "a move is cancelled", "a restore is followed"],
)
def test_the_lock_of_the_first_command_is_not_needed_when(cluster, first, second, node):
    cluster.back_up()
    cluster.may_go_back = first == RESTORE
    interrupt_once_recorded(cluster, first)
    with others_lock(cluster):
        cluster.type(second)
    assert_settled_on(cluster, node)

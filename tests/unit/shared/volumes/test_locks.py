"""Commands that claim the same stack or volume run one after the other, and no others do."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from nodeagent.core import json_records
from nodeagent.core.errors import RefusedError
from nodeagent.machine.model import Op
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.shared.records.volume_records import VolumeRestore, WantedVolume
from nodeagent.shared.volumes import locks
from nodeagent.shared.volumes.locks import Claim, DataLock, StillLocked
from tests.unit.clusters.native import ready_cluster

KEYS = keys_of("demo")
MOVE = Claim("move db worker2", "ann", ("shop",), ("tables",), ("worker2",))
DEPLOY = Claim("deploy blog", "bob", ("blog",), ("posts",), ("worker2",))


@pytest.fixture
def host():
    server = ready_cluster().machines["server11"]
    server.clock.on_wait = lambda: None
    return server.host


def lock(host, claim):
    return DataLock(host.consul, KEYS, host.clock, claim)


def claims(host):
    return locks.claims_in(KEYS, host.consul.get(KEYS.data_locks))


def expire(host):
    for entry in host.consul.get(KEYS.data_locks).values():
        host.consul.destroy_session(entry.session)


@pytest.mark.parametrize(
    ("claim", "locked"),
    [
        (DEPLOY, ""),
        (replace(DEPLOY, stacks=("blog", "shop")), "stack shop"),
        (replace(DEPLOY, volumes=("tables",)), "volume tables"),
    ],
)
def test_a_command_waits_only_for_its_own_stacks_and_volumes(host, claim, locked):
    said: list[str] = []
    host.clock.on_wait = lambda: expire(host)
    with lock(host, MOVE).held(print), lock(host, claim).held(said.append):
        assert claims(host) == ([claim] if locked else [MOVE, claim])
    assert said == [f"Waiting, because `move db worker2` (ann) has locked {locked}."] * bool(locked)
    assert claims(host) == []


def test_waiting_for_others_takes_no_lock_and_has_a_timeout(host):
    with lock(host, MOVE).held(print):
        assert not lock(host, DEPLOY).wait_for_others(print)
        with pytest.raises(StillLocked, match="has locked stack shop"):
            lock(host, MOVE).wait_for_others(print, timeout_s=10)
        host.clock.on_wait = lambda: expire(host)
        assert lock(host, MOVE).wait_for_others(print)
        assert claims(host) == []


def test_of_two_commands_that_have_both_read_no_lock_only_one_takes_it(host):
    with lock(host, MOVE).held(print):
        read = Mock(side_effect=[{}, host.consul.get(KEYS.data_locks)])
        late = Mock(wraps=host.consul, get=read)
        with pytest.raises(StillLocked), DataLock(late, KEYS, host.clock, MOVE).held(print, 0):
            pass
        assert claims(host) == [MOVE]


def test_a_command_that_has_lost_its_lock_writes_nothing(host):
    with lock(host, MOVE).held(print) as held:
        expire(host)
        with pytest.raises(RefusedError, match="has lost its lock"):
            held.transact(Op("set", "record", "late"))
    assert host.consul.get("record") == {}


def test_the_keys_of_earlier_commands_do_not_pile_up(host):
    for _ in range(3):
        with lock(host, MOVE).held(print):
            assert len(host.consul.get(KEYS.data_locks)) == 2


@pytest.mark.parametrize(
    ("slot", "waits"),
    [
        (UpdateSlot(node="worker2", phase="update"), True),
        (UpdateSlot(node="worker1", phase="update"), False),
        (UpdateSlot(node="worker2", phase="return"), False),
        (UpdateSlot(node="worker2", phase="drain", problem="db does not move"), False),
    ],
)
def test_a_command_waits_without_its_lock_while_its_node_is_updated(host, slot, waits):
    def end_update():
        assert claims(host) == []
        host.consul.transact(Op("delete", KEYS.update_slot))

    said: list[str] = []
    host.consul.transact(Op("set", KEYS.update_slot, slot.dump()))
    host.clock.on_wait = end_update
    with lock(host, MOVE).held(said.append):
        assert said == ["Waiting, because worker2 is out of service for an update."] * waits


@pytest.mark.parametrize(("error", "nodes"), [("", {"a", "b"}), ("the disk is full", set())])
def test_the_nodes_of_claims_and_of_healthy_restores_are_in_use(host, error, nodes):
    move = VolumeRestore("1", 1.0, (WantedVolume("tables", {}),), (), node="a", source="b")
    move = replace(move, state="saving", error=error)
    host.consul.transact(Op("set", KEYS.volume_restore("1"), json_records.dump(move)))
    with lock(host, MOVE).held(print):
        entries = host.consul.get(*locks.prefixes_of_users(KEYS))
    assert locks.nodes_in_use(KEYS, entries).keys() == {"worker2", *nodes}

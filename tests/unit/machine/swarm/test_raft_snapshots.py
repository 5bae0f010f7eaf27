"""Judging a manager's snapshot. The lab has those that real Engines write and receive."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from nodeagent.core.quantities import MIB
from nodeagent.machine.model import SwarmSnapshot
from nodeagent.machine.swarm import protobuf, raft_snapshots, raft_wal
from tests.unit.machine.swarm.test_raft_wal import Manager

CONFIG = 9  # in a snapshot


def snapshot_file(directory):
    return raft_snapshots.newest_file(directory)


def condition_in(checker, directory):
    return checker.check(directory, None).condition


def with_content(manager: Manager, content: bytes) -> bytes:
    snapshot = protobuf.message((1, raft_wal._encrypt(content, manager.key)))
    return protobuf.message((1, 1), (2, snapshot))


@pytest.mark.parametrize(
    ("edit", "is_written", "condition"),
    [
        pytest.param(lambda _, old: old, False, "intact", id="as written"),
        pytest.param(lambda _, old: old[:99] + b"xx" + old[101:], False, "unreadable", id="rot"),
        pytest.param(lambda _, old: old[:99], False, "unknown", id="still being written"),
        pytest.param(lambda *_: b"", False, "unknown", id="just created"),
        pytest.param(lambda _, old: old[:99], True, "unreadable", id="cut off"),
        pytest.param(
            lambda manager, _: with_content(manager, manager.store.dump()[-99:] * 2),
            False,
            "incomplete",
            id="its last part was received twice",
        ),
        pytest.param(
            lambda manager, _: with_content(manager, protobuf.message((3, b""))),
            False,
            "incomplete",
            id="of an empty store",
        ),
        pytest.param(
            lambda manager, _: with_content(manager, protobuf.message((1, 1))),
            True,
            "unknown",
            id="a newer format",
        ),
        pytest.param(
            lambda *_: protobuf.message((2, protobuf.message((1, protobuf.message((1, 2)))))),
            True,
            "unknown",
            id="FIPS",
        ),
    ],
)
def test_only_certain_damage_counts(tmp_path, edit, is_written, condition):
    manager = Manager(tmp_path)
    file = snapshot_file(tmp_path)
    file.write_bytes(edit(manager, file.read_bytes()))
    reader = raft_wal.SnapshotReader()
    assert reader.condition(tmp_path, file, "", is_written=is_written) == condition


def test_a_snapshot_is_read_again_only_when_it_has_changed(tmp_path):
    checker = raft_snapshots.SnapshotChecker()
    assert checker.check(tmp_path, None) is None
    Manager(tmp_path)
    assert condition_in(checker, tmp_path) == "intact"
    file = snapshot_file(tmp_path)
    before = file.stat()
    file.write_bytes(bytes(before.st_size))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert condition_in(checker, tmp_path) == "intact"
    os.utime(file, (1, 1))
    assert condition_in(checker, tmp_path) == "unreadable"


@pytest.mark.parametrize(
    ("version", "mib", "can_send"),
    [
        ("29.0.4", 6, True),
        ("29.1.0", 4, False),
        ("29.1.3", 3, True),
        ("29.4.3", 12, False),
        ("29.5.0", 12, True),
        ("29.10.2", 12, True),
    ],
)
def test_which_engines_can_send_a_snapshot(version, mib, can_send):
    assert raft_snapshots.can_send(version, SwarmSnapshot("", mib * MIB, "intact")) == can_send


def test_a_large_state_is_written_in_parts_that_any_engine_can_send(tmp_path):
    store = Manager(tmp_path).store
    configs = {
        (CONFIG, id_): protobuf.message((1, id_), (3, protobuf.message((2, bytes(900_000)))))
        for id_ in (b"a", b"b", b"c")
    }
    large = replace(store, objects={**store.objects, **configs})
    raft_wal.write(tmp_path, large, "10.0.0.1:2377")
    read = raft_wal.read(tmp_path, "")
    assert configs.items() <= read.objects.items()
    assert large.objects.keys() <= read.objects.keys()
    assert snapshot_file(tmp_path).stat().st_size < 100_000
    assert max(map(len, raft_wal._read_wal_entries(tmp_path, 0))) < MIB

"""Reading a manager's WAL in the worst states that Raft leaves. The lab has real ones."""

from __future__ import annotations

import base64
import re
from pathlib import Path

import pytest
from nacl.secret import SecretBox

from nodeagent.machine.swarm import protobuf, raft_wal
from nodeagent.machine.swarm.raft_store import SwarmStore
from tests.unit.machine.backup.test_file_format import sample_backup

CREATE, REMOVE = 1, 3
SECRET = 7
NODE, CLUSTER = 1, 5  # in a snapshot
LAMPORT_CLOCK = 6


class Manager:
    """The files of a restored manager, followed by more log entries."""

    def __init__(self, directory: Path) -> None:
        store = sample_backup().store
        assert store is not None
        self.store = store
        self.directory = directory
        raft_wal.write(directory, store, "10.0.0.1:2377")
        [self.log] = directory.glob("raft/*/*.wal")
        key_file = (directory / "certificates/swarm-node.key").read_text()
        [header] = re.findall("raft-dek: (.*)", key_file)
        self.key = protobuf.bytes_field(base64.b64decode(header), 2)

    def append(self, after: int, id_: str, action: int = CREATE, target: int = SECRET) -> None:
        secret = protobuf.message((1, id_.encode()), (3, protobuf.message((2, b"data"))))
        request = protobuf.message((1, 9), (2, protobuf.message((1, action), (target, secret))))
        box = SecretBox(self.key).encrypt(request)
        data = protobuf.message((1, 1), (2, box.ciphertext), (3, box.nonce))
        entry = protobuf.message((1, 0), (2, 7), (3, self.store.index + after), (4, data))
        record = protobuf.message((1, 2), (3, entry))
        with self.log.open("ab") as file:
            file.write(len(record).to_bytes(8, "little") + record)

    def read(self) -> SwarmStore:
        return raft_wal.read(self.directory, "")

    def has(self) -> str:
        store = self.read()
        return "".join(id_ for id_ in "abc" if store.data("secret", id_))


def test_a_raft_log_is_read_as_it_was_written(tmp_path: Path) -> None:
    Manager(tmp_path)
    manager = Manager(tmp_path)  # overwrites the files of a killed restore
    written, saved = manager.read().objects, manager.store.objects
    cluster = (CLUSTER, manager.store.swarm_id.encode())
    [(kind, _)] = written.keys() - saved.keys()
    assert kind == NODE, "the new manager, and not the killed one"
    assert [key for key in saved if written[key] != saved[key]] == [cluster]
    before, after = (dict(protobuf.fields(each[cluster])) for each in (saved, written))
    assert [field for field in after if after[field] != before[field]] == [LAMPORT_CLOCK]


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        pytest.param([(1, "a"), (2, "b"), (3, "a", REMOVE)], "b", id="created and removed"),
        pytest.param([(0, "a"), (1, "b")], "b", id="one is in the snapshot already"),
        pytest.param([(1, "a"), (2, "b"), (1, "c")], "c", id="a new leader overwrites two"),
        pytest.param([(0, "a"), (1, "b"), (0, "c")], "", id="and one from before the snapshot"),
    ],
)
def test_the_entries_of_a_raft_log_give_the_managers_state(
    tmp_path: Path, entries: list[tuple[int, str]], expected: str
) -> None:
    manager = Manager(tmp_path)
    for entry in entries:
        manager.append(*entry)
    with manager.log.open("ab") as file:
        file.write(bytes(4096))
    assert manager.has() == expected


def test_a_gap_half_an_entry_and_an_unknown_kind_are_errors(tmp_path: Path) -> None:
    manager = Manager(tmp_path)
    manager.append(3, "a")
    with pytest.raises(ValueError, match="entries are missing"):
        manager.read()

    manager = Manager(tmp_path)
    manager.append(1, "a")
    manager.log.write_bytes(manager.log.read_bytes()[:-30] + bytes(4096))
    with pytest.raises(ValueError):
        manager.read()

    manager = Manager(tmp_path)
    manager.append(1, "a", target=40)
    with pytest.raises(ValueError, match="needs a newer nodeagent"):
        manager.read()

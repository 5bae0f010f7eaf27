"""A backup's file: what is written is read, and anything else is refused with a message."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine.backup import file_format
from nodeagent.machine.backup.tools import LocalBackupTools
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.shared.backups import contents
from nodeagent.shared.reports import backup_list
from nodeagent.spec import cluster_secrets

KEY = bytes(range(32))
SAMPLE_BACKUPS = Path(__file__).parents[3] / "data/backups"


def written(tmp_path: Path, size: int = 100) -> tuple[Path, dict[str, bytes]]:
    parts = {"one": random.Random(1).randbytes(size), "empty": b""}
    (tmp_path / "own/sub").mkdir(parents=True)
    (tmp_path / "own/sub/dump.sql").write_text("select 1")
    path = tmp_path / "demo.backup"
    file_format.write(path, "demo", KEY, parts, tmp_path / "own", spare_bytes=0)
    return path, parts


def sample_backup(name: str = "format-1.backup") -> contents.Backup:
    pki = LocalPki()
    keys = cluster_secrets.parse(
        (SAMPLE_BACKUPS / "secrets.json").read_text(), "secrets.json", "server", pki
    )
    return contents.read(
        LocalBackupTools(), SAMPLE_BACKUPS / name, contents.encryption_key(keys, pki)
    )


@pytest.mark.parametrize("size", [0, 100, 3 * file_format.CHUNK_BYTES])
def test_a_backup_is_read_as_it_was_written(tmp_path: Path, size: int) -> None:
    path, parts = written(tmp_path, size)
    assert file_format.read(path, KEY, tmp_path / "out") == (parts, ["sub/dump.sql"])
    assert (tmp_path / "out/sub/dump.sql").read_text() == "select 1"
    assert (tmp_path / "out/sub/dump.sql").stat().st_mode & 0o777 == 0o600


def test_no_byte_can_be_changed_and_no_end_cut_off(tmp_path: Path) -> None:
    path, _ = written(tmp_path)
    whole = path.read_bytes()
    for position in range(len(whole)):
        flipped = whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :]
        for other in (flipped, whole[:position]):
            path.write_bytes(other)
            with pytest.raises(RefusedError):
                file_format.read(path, KEY)


def test_whole_pieces_cannot_be_cut_off(tmp_path: Path) -> None:
    path, _ = written(tmp_path, 2 * file_format.CHUNK_BYTES)
    whole = path.read_bytes()
    head = whole.index(b"\n") + 1 + 24
    for pieces in (1, 2):
        path.write_bytes(whole[: head + pieces * (file_format.CHUNK_BYTES + 17)])
        with pytest.raises(RefusedError, match="is damaged or truncated: use another copy"):
            file_format.read(path, KEY)


@pytest.mark.parametrize(
    ("old", "new", "key", "message"),
    [
        (b"", b"", bytes(32), "another key: it needs the secrets.json of cluster demo"),
        (b"backup 1", b"backup 2", KEY, "has format 2, and this nodeagent reads up to 1: use the"),
        (b"nodeagent", b"<html>", KEY, "is not a nodeagent backup"),
    ],
)
def test_a_file_that_is_no_backup_is_refused(
    tmp_path: Path, old: bytes, new: bytes, key: bytes, message: str
) -> None:
    path, _ = written(tmp_path)
    path.write_bytes(path.read_bytes().replace(old, new, 1))
    with pytest.raises(RefusedError, match=message):
        file_format.read(path, key)


def test_nothing_is_unpacked_over_a_file_or_outside(tmp_path: Path) -> None:
    path, _ = written(tmp_path)
    with pytest.raises(HostError, match="File exists"):
        LocalBackupTools().read_backup(path, KEY, tmp_path / "own")
    file_format.write(path, "demo", KEY, {"files/../out": b"x"}, tmp_path / "none", spare_bytes=0)
    with pytest.raises(RefusedError):
        file_format.read(path, KEY, tmp_path / "in")
    assert not (tmp_path / "out").exists()


def test_a_backup_leaves_free_space_on_the_disk(tmp_path: Path) -> None:
    spare_bytes = 2 * shutil.disk_usage(tmp_path).total
    with pytest.raises(OSError, match="of its disk would be left"):
        file_format.write(tmp_path / "new", "demo", KEY, {}, tmp_path / "none", spare_bytes)


def test_each_format_has_a_file_that_stays() -> None:
    names = [f"format-{number}.backup" for number in range(1, file_format.FORMAT + 1)]
    assert sorted(path.name for path in SAMPLE_BACKUPS.glob("*.backup")) == names
    for backup in map(sample_backup, names):
        [secret] = backup.objects_by_name("secret").values()
        assert backup.store.data("secret", secret["ID"]) == b"hush\n"
        assert list(backup_list.describe_backup(backup))[2:] == [
            "1 server: server-z1",
            "1 worker: worker-z1",
            "2 services: shop_db, shop_web",
            "1 secret: shop_word",
            "1 config: shop_motto",
            "2 networks: ingress, shop_inner",
            "1 file: dump",
        ]


def test_a_snapshot_of_consul_that_broke_off_is_refused() -> None:
    snapshot = sample_backup().consul
    assert file_format.is_snapshot_whole(snapshot)
    assert not any(
        file_format.is_snapshot_whole(snapshot[:size]) for size in range(0, len(snapshot) - 200, 97)
    )


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("echo one; echo two >&2; exit 4", "exit code 4: two"),
        ("sleep 60 & echo $! >pid; wait", "it has not ended in 1 s"),
    ],
)
def test_an_owners_command_that_fails_is_an_error(
    tmp_path: Path, command: str, message: str
) -> None:
    with pytest.raises(HostError, match=message):
        LocalBackupTools().run_user_command(command, tmp_path, 1)

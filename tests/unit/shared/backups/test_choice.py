"""Which backup is restored. test_histories.py covers the ambiguous choices of volumes."""

from __future__ import annotations

import math

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.core.quantities import DAY_S, HOUR_S, format_time
from nodeagent.machine.volumes.restic import Snapshot
from nodeagent.shared.backups import choice, storage
from nodeagent.shared.backups.choice import Chooser, Selection
from nodeagent.shared.backups.storage import ClusterBackup, StoredBackups
from nodeagent.shared.records.volume_records import VolumeRestore, WantedVolume

NOW = 1_800_000_000.0  # 2027-01-15 08:00


def snapshot(day_and_hour: str, *tags: str, volume: str = "db") -> Snapshot:
    """As release 0.3.0 has tagged it."""
    time = f"2026-12-{day_and_hour}:00:00Z"
    return Snapshot({"id": day_and_hour, "time": time, "tags": [f"volume={volume}", *tags]})


@pytest.mark.parametrize(
    ("others", "at", "chosen"),
    [
        pytest.param([snapshot("10T11", "dump")], "", "10T11", id="the newest"),
        pytest.param([snapshot("10T11")], "", "10T10", id="a consistent one before a newer one"),
        pytest.param([snapshot("10T11")], "2026-12-10T11:00:00", "10T11", id="unless named"),
        pytest.param([snapshot("10T11", "consistent")], "2026-12-10T10:59", "10T10", id="--at"),
    ],
)
def test_which_snapshot_is_restored(others: list[Snapshot], at: str, chosen: str) -> None:
    backups = storage.volume_backups("w-1", [*others, snapshot("10T10", "consistent")])
    chooser = Chooser(StoredBackups(volumes=backups), Selection.parse(at, ()), NOW, ["w-1"], {})
    found = chooser.choose(VolumeRestore("", NOW, (WantedVolume("db", {}),), ()))
    assert ([each.snapshot_id for each in found.backups], found.ambiguities) == ([chosen], [])


@pytest.mark.parametrize(
    ("other", "required", "left_out"),
    [("/srv/files", (), ["/srv/files"]), ("/srv/files", ("/srv/files",), []), ("log", (), [])],
    ids=["a bind mount", "unless it was asked for", "but no volume"],
)
def test_what_is_left_out_if_it_has_no_backup(other, required, left_out):
    stored = StoredBackups(volumes=storage.volume_backups("w-1", [snapshot("10T10", "consistent")]))
    chooser = Chooser(stored, Selection(), NOW, ["w-1"], {}, required=required)
    volumes = (WantedVolume("db", {}), WantedVolume(other, {}))
    found = chooser.choose(VolumeRestore("", NOW, volumes, ()))
    assert (list(found.left_out), list(found.missing)) == (left_out, [] if left_out else [other])
    assert [each.volume for each in found.backups] == (["db"] if left_out else [])


def test_a_backup_of_a_volume_from_the_future_comes_with_a_doubt() -> None:
    snapshots = [snapshot("10T10", "consistent"), snapshot("20T10", "consistent")]
    past, future = storage.volume_backups("w-1", snapshots)
    chooser = Chooser(
        StoredBackups(volumes=[past, future]), Selection(), past.taken_at, ["w-1"], {}
    )
    found = chooser.choose(VolumeRestore("", NOW, (WantedVolume("db", {}),), ()))
    assert [ambiguity.instead for ambiguity in found.ambiguities] == [past]


def backup(name: str, age_s: float, lineage: str = "first") -> ClusterBackup:
    return ClusterBackup(name, name, NOW - age_s, 1, "s", lineage, float(lineage != "first"))


def chosen_by_each_printed_command(stored: StoredBackups) -> list[str]:
    with pytest.raises(RefusedError) as refusal:
        choice.choose_cluster(stored, Selection(), NOW, ["restore"])
    names = []
    for line in str(refusal.value).splitlines():
        if line.startswith("  restore "):
            _, option, value = line.split()
            selection = Selection.parse(value, ()) if option == "--at" else Selection("", (value,))
            names.append(choice.choose_cluster(stored, selection, NOW, ["restore"]).name)
    return names


def test_of_two_clusters_the_owner_chooses_one() -> None:
    stored = [backup("old", DAY_S), backup("last", HOUR_S), backup("rehearsed", 60, "second")]
    assert chosen_by_each_printed_command(StoredBackups(stored)) == ["last", "rehearsed"]


def test_a_backup_of_the_cluster_from_the_future_is_taken_only_by_its_time() -> None:
    stored = [backup("right", HOUR_S), backup("future", -400 * DAY_S)]
    assert chosen_by_each_printed_command(StoredBackups(stored)) == ["right", "future"]


def test_the_newest_that_can_be_read_is_not_taken_for_the_newest() -> None:
    stored = StoredBackups([backup("readable", DAY_S)], problems=["a snapshot cannot be read"])
    assert chosen_by_each_printed_command(stored) == ["readable"]


def test_only_the_last_backup_of_a_cluster_takes_volumes_that_are_newer() -> None:
    stored = StoredBackups([backup("old", DAY_S), backup("last", 99), backup("x", 9, "second")])
    assert choice.end_for_volumes(stored, "old", NOW - DAY_S) == NOW - DAY_S
    assert choice.end_for_volumes(stored, "last", NOW - 99) == math.inf


def choose_db(snapshots, selection=None):
    backups = storage.volume_backups("w-1", snapshots)
    chooser = Chooser(StoredBackups(volumes=backups), selection or Selection(), NOW, ["w-1"], {})
    return chooser, chooser.choose(VolumeRestore("", NOW, (WantedVolume("db", {}),), ()))


def test_each_printed_command_selects_the_backup_that_it_describes() -> None:
    """The described one is not consistent, and a backup of another volume follows it."""
    later = {"id": "other", "time": "2026-12-10T11:02:00Z", "tags": ["volume=other"]}
    snapshots = [
        snapshot("10T10", "consistent", "created=1", "size=39"),
        snapshot("10T11", "created=1", "size=128"),
        Snapshot(later),
        snapshot("10T12", "consistent", "created=2", "size=38"),
    ]
    chooser, chosen = choose_db(snapshots)
    options = chooser.options([chosen])
    taken = [choose_db(snapshots, option.selection)[1].backups[0] for option in options]
    assert [backup.snapshot_id for backup in taken] == ["10T11", "10T12"]
    for option, backup in zip(options, taken, strict=True):
        assert format_time(backup.taken_at) in option.purpose


@pytest.mark.parametrize("older", [[], ["10T10"]], ids=["alone", "days after a consistent one"])
def test_an_inconsistent_backup_is_restored_only_on_request(older) -> None:
    snapshots = [*(snapshot(each, "consistent") for each in older), snapshot("12T10")]
    chooser, chosen = choose_db(snapshots)
    assert "may be damaged" in chosen.ambiguities[0].reason
    taken = [choose_db(snapshots, option.selection)[1] for option in chooser.options([chosen])]
    assert [each.backups[0].snapshot_id for each in taken] == [*older, "12T10"]
    assert not any(each.ambiguities for each in taken)


def test_a_newer_backup_that_is_skipped_comes_with_its_command() -> None:
    snapshots = [snapshot("10T10", "consistent"), snapshot("10T11")]
    [option] = choose_db(snapshots)[1].skipped
    assert "NOT consistent" in option.purpose
    assert choose_db(snapshots, option.selection)[1].backups[0].snapshot_id == "10T11"


@pytest.mark.parametrize(("last", "is_ambiguous"), [("20T10", True), ("31T23", False)])
def test_a_volume_that_has_shrunk_is_in_doubt_for_a_month(last: str, is_ambiguous: bool) -> None:
    sizes = {"01T01": 100, "01T02": 10, last: 10}
    snapshots = [snapshot(at, "consistent", f"size={size}") for at, size in sizes.items()]
    assert bool(choose_db(snapshots)[1].ambiguities) == is_ambiguous

"""Which volumes are backed up, together with which, and which backup is restored."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.volumes import find_and_group_volumes, request_backup_or_restore
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords, LiveNode
from nodeagent.agent.features.volumes.request_backup_or_restore import RestoreRequest
from nodeagent.agent.features.volumes.restore_volume import choose_snapshots
from nodeagent.core import json_records
from nodeagent.core.errors import RefusedError, SpecError
from nodeagent.machine.model import Entry
from nodeagent.machine.volumes.containers import ListedContainer, Volume
from nodeagent.machine.volumes.restic import Snapshot, address_below
from nodeagent.shared.backups.mounts_to_back_up import BINDS_LABEL, is_source_of
from nodeagent.shared.backups.restic_credentials import parse_variables
from nodeagent.shared.disruption.mounts_that_count_as_data import DISPOSABLE_LABEL, NOTHING_SHARED
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import Repository, VolumeReport, VolumeState


def task(service: str, *sources: str, is_writable: bool = True) -> ListedContainer:
    mounts = [
        {
            "Type": "bind" if "/" in each else "volume",
            "Name": each,
            "Source": each,
            "RW": is_writable,
        }
        for each in sources
    ]
    labels = {"com.docker.swarm.service.name": service} if service else {}
    return ListedContainer({"Id": service, "State": "running", "Labels": labels, "Mounts": mounts})


def test_the_volumes_of_tasks_are_backed_up_for_as_long_as_they_exist() -> None:
    containers = [
        task("db", "tables", "/srv/unasked", "nfs", "a" * 64),
        task("files", "/srv/files", "/var/run/docker.sock"),
        task("cache", "cache"),
        task("", "standalone"),
    ]
    volumes = {name: Volume({"Name": name}) for name in ("tables", "cache", "standalone", "idle")}
    volumes["nfs"] = Volume({"Options": {"type": "nfs"}})
    of_services = {"files": {BINDS_LABEL: "true"}, "cache": {DISPOSABLE_LABEL: "true"}}
    labels = find_and_group_volumes.labels_by_service(containers, of_services)
    known = [VolumeState(name, (), 1, taken_at=2) for name in ("idle", "removed", "cache")]
    states = find_and_group_volumes.select(known, containers, volumes, labels, NOTHING_SHARED, 3)
    assert {state.name: state.is_active for state in states} == {
        **dict.fromkeys(("/srv/files", "idle", "tables"), True),
        **dict.fromkeys(("cache", "removed"), False),
    }


def test_volumes_that_share_a_writer_are_copied_in_one_pause() -> None:
    containers = [
        task("db", "tables", "log"),
        task("archiver", "log", "archive"),
        task("reader", "tables", "other", is_writable=False),
    ]
    groups = find_and_group_volumes.groups(["archive", "tables", "other", "log"], containers)
    assert [(sorted(each.names), sorted(w.id for w in each.writers)) for each in groups] == [
        (["other"], []),
        (["archive", "log", "tables"], ["archiver", "db"]),
    ]


def snapshot(day_and_hour: str, *tags: str, volume: str = "db") -> Snapshot:
    time = f"2026-12-{day_and_hour}:00:00Z"
    return Snapshot({"id": day_and_hour, "time": time, "tags": [f"volume={volume}", *tags]})


GOOD = snapshot("10T10", "consistent")


@pytest.mark.parametrize(
    ("others", "before", "chosen"),
    [
        pytest.param([snapshot("10T11", "dump")], 0, "10T11", id="the newest"),
        pytest.param([snapshot("10T11")], 0, "10T10", id="a consistent one before a newer one"),
        pytest.param([snapshot("12T10")], 0, "12T10", id="but not if that is days newer"),
        pytest.param([snapshot("10T11", "consistent")], GOOD.taken_at, "10T10", id="--at"),
        pytest.param(
            [snapshot("10T11", "consistent", "with=log"), snapshot("10T11", volume="log")],
            0,
            "10T10",
            id="none whose group is not whole",
        ),
    ],
)
def test_which_snapshot_is_restored(others: list[Snapshot], before: float, chosen: str) -> None:
    assert choose_snapshots([*others, GOOD], before)["db"].id == chosen


def test_the_backup_of_an_empty_volume_is_never_taken_for_that_of_the_lost_node() -> None:
    keys, volumes = KvKeys("demo/"), (VolumeState("db", (), 1, taken_at=2),)
    lost = Entry(json_records.dump(Repository("w1-old", "w1", volumes)), 1)
    nodes = {"w1": LiveNode("id", "w1-new", VolumeReport(volumes))}
    records = ClusterRecords(keys, {keys.repository("w1-old"): lost}, nodes)
    for node, source in (("", ""), ("w1", ""), ("", "w1")):
        with pytest.raises(RefusedError, match=r"--from w1-old .*, lost"):
            request_backup_or_restore.choose_source(records, RestoreRequest("db", node, source))
    for node, source in (("w2", ""), ("", "w1-old")):
        assert (
            request_backup_or_restore.choose_source(
                records, RestoreRequest("db", node, source)
            ).name
            == "w1-old"
        )


@pytest.mark.parametrize(
    ("source", "name", "matches"),
    [
        ("data-{{.Task.Slot}}", "data-2", True),
        ("/srv/files/", "/srv/files", True),
        ("/srv/{{.Task.Slot}}", "/srv/..", False),
        ("/srv/{{.Task.Slot}}", "/srv/1/etc", False),
        ("d.b", "dxb", False),
    ],
)
def test_a_template_stands_for_one_name(source: str, name: str, matches: bool) -> None:
    assert is_source_of(source, name) == matches


@pytest.mark.parametrize(
    ("address", "below"),
    [("b2:bucket", "b2:bucket:/w"), ("rclone:away:", "rclone:away:w"), ("gs:b:/x", "gs:b:/x/w")],
)
def test_each_machine_has_a_directory_below_the_address(address: str, below: str) -> None:
    assert address_below(address, "w") == below


def test_credentials_are_read_as_people_write_them_and_never_shown() -> None:
    variables = parse_variables("# S3\nexport A='x y'\r\n\nB = \"a=b\"\nC=\n", "restic.env")
    assert {name: value.reveal() for name, value in variables.items()} == {
        "A": "x y",
        "B": "a=b",
        "C": "",
    }
    for line in ("hunter2", "RESTIC_PASSWORD=hunter2"):
        with pytest.raises(SpecError, match=r"^restic.env:2: (?!.*hunter2)"):
            parse_variables(f"A=1\n{line}\n", "restic.env")

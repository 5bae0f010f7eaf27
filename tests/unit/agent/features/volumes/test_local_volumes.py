"""Which volumes are backed up, together with which, and to where."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.volumes import local_volumes
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.machine.volumes.restic import address_below
from nodeagent.shared.backups.backup_volumes import is_source_of
from nodeagent.shared.backups.storage import load_variables
from nodeagent.shared.records.volume_records import VolumeState
from nodeagent.shared.volumes.mounts import BINDS_LABEL, DISPOSABLE_LABEL, NOTHING_SHARED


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
        task("db", "tables", "/srv/declined", "nfs", "a" * 64),
        task("files", "/srv/files", "/var/run/docker.sock"),
        task("cache", "cache"),
        task("", "standalone"),
    ]
    volumes = {name: Volume({"Name": name}) for name in ("tables", "cache", "standalone", "idle")}
    volumes["nfs"] = Volume({"Options": {"type": "nfs"}})
    of_services = {"db": {BINDS_LABEL: "false"}, "cache": {DISPOSABLE_LABEL: "true"}}
    labels = local_volumes.labels_by_service(containers, of_services)
    known = [VolumeState(name, (), 1, taken_at=2) for name in ("idle", "removed", "cache")]
    states = local_volumes.select(known, containers, volumes, labels, NOTHING_SHARED, 3)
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
    groups = local_volumes.groups(["archive", "tables", "other", "log"], containers)
    assert [(sorted(each.names), sorted(w.id for w in each.writers)) for each in groups] == [
        (["other"], []),
        (["archive", "log", "tables"], ["archiver", "db"]),
    ]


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


def test_credentials_are_read_as_earlier_releases_have_stored_them() -> None:
    variables = load_variables("# S3\nexport A='x y'\r\n\nB = \"a=b\"\nC=\n")
    assert {name: value.reveal() for name, value in variables.items()} == {
        "A": "x y",
        "B": "a=b",
        "C": "",
    }

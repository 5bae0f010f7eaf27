"""Which anonymous volumes have data, and what they forbid. The search runs on real files."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from nodeagent.agent.steps.disruption import dump_local_data, parse_local_data
from nodeagent.machine.docker import data_on_node
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.machine.volumes.listings import CARRY_LABEL, ListedContainer, Volume
from nodeagent.machine.volumes.new_files import has_new_file
from nodeagent.shared.disruption import (
    ClusterView,
    find_anonymous_data,
    find_stopped_data,
    objection,
)
from nodeagent.shared.records.volume_records import AnonymousVolume
from nodeagent.shared.volumes.anonymous import find_written
from nodeagent.shared.volumes.mounts import DISPOSABLE_LABEL
from tests.unit.shared.volumes.cluster import NO_STACK, cluster, service

NAME = "a" * 64


def write_after(path, earlier):
    """Write a file until its time differs: the kernel's clock for files is coarse."""
    path.parent.mkdir(parents=True, exist_ok=True)
    while not path.exists() or path.stat().st_ctime_ns <= earlier.stat().st_ctime_ns:
        path.write_text("text")


@pytest.mark.parametrize(
    ("written", "mount", "labels", "is_data"),
    [
        pytest.param("deep/down/rows", {}, {}, True, id="a new file"),
        pytest.param("README", {}, {}, True, id="a changed file of the image"),
        pytest.param("", {}, {}, False, id="only the image's files"),
        pytest.param("rows", {"Destination": "/var/cache/app"}, {}, False, id="a cache"),
        pytest.param("rows", {}, {DISPOSABLE_LABEL: "true"}, False, id="disposable"),
        pytest.param("rows", {}, {"com.docker.swarm.service.name": ""}, False, id="not a task"),
    ],
)
def test_a_node_finds_what_its_tasks_have_written(tmp_path, written, mount, labels, is_data):
    data, started = tmp_path / "volumes" / NAME / "_data", tmp_path / "containers/id/hostname"
    write_after(data / "README", tmp_path.parent.parent)
    write_after(started, data / "README")
    if written:
        write_after(data / written, started)
    mounts = [{"Type": "volume", "Name": NAME, "Destination": "/data", "RW": True} | mount]
    labels = {"com.docker.swarm.service.name": "db", "com.docker.swarm.task.id": "t"} | labels
    container = {"Id": "id", "State": "running", "Labels": labels, "Mounts": mounts}
    volumes = {NAME: Volume({"Name": NAME, "Driver": "local", "Mountpoint": str(data)})}
    found = find_written([ListedContainer(container)], volumes, has_new_file)
    assert found == ((AnonymousVolume("db", "t", NAME, "/data"),) if is_data else ())


def view(listed, reporting=("alder",), target="/data"):
    """Each reporting node claims data for all tasks of the service, as a worker reads that."""
    volumes = [AnonymousVolume(listed[0].name, task.id, NAME, target) for task in listed[1]]
    found = find_anonymous_data(cluster(listed).swarm, dict.fromkeys(reporting, volumes))
    return ClusterView(local_data=parse_local_data(dump_local_data(found)))


@pytest.mark.parametrize("disruption", ["drain", "restart-engine", "reboot", "leave"])
def test_only_force_replaces_such_a_task(disruption):
    found = view(service("shop_db"))
    refusal = objection(found, "alder", disruption)
    assert "deploy the stack shop again with `nodeagent deploy`" in refusal.fix
    assert objection(found, "alder", disruption, is_forced=True) is None
    assert objection(found, "birch", disruption) is None


def test_an_upgrade_of_the_agent_is_allowed():
    assert objection(view(service("shop_db")), "alder", "restart-consul") is None


def test_a_report_is_judged_again_on_the_server():
    assert not view(service("shop_db", labels={DISPOSABLE_LABEL: "true"})).local_data
    assert not view(service("shop_db"), reporting=["birch"]).local_data


def test_commands_that_stop_a_service_keep_the_data_of_all_its_tasks():
    found = view(service("db", on=["alder", "birch"], labels=NO_STACK), ["alder", "birch"])
    whole = objection(found, "alder", "drain")
    before_stop = whole.fix.partition("--replicas=0")[0]
    assert ("# on alder" in before_stop, "# on birch" in before_stop) == (True, True)
    assert "--replicas=0" not in replace(whole, elsewhere=()).fix


def test_no_command_is_printed_for_a_path_that_workers_cannot_be_told():
    found = view(service("db", labels=NO_STACK), target="/my data/$(x)")
    refusal = objection(found, "alder", "drain")
    assert "docker cp" in refusal.fix
    assert "$(x)" not in str(refusal.describe(""))


# -- Stopped tasks

TASK = {"com.docker.swarm.service.name": "db", "com.docker.swarm.task.id": "t"}
CARRIED = {CARRY_LABEL: json.dumps({"service": "db"})}
CONTAINERS: dict[str, dict[str, object]] = {
    "running": {"Id": "id", "State": "running", "Labels": TASK},
    "exited": {"Id": "id", "State": "exited", "Labels": TASK},
    "not started": {"Id": "new", "State": "created", "Labels": TASK},
    "holder": {"Id": "holder", "State": "created", "Labels": CARRIED},
    "user's holder": {"Id": "holder", "State": "created", "Names": ["/db-old-data"]},
}


def on_disk(tmp_path, *, is_written):
    """Return a volume with a file of the image, and the mount of a container that has started."""
    data, started = tmp_path / "volumes" / NAME / "_data", tmp_path / "containers/id/hostname"
    write_after(data / "README", tmp_path.parent.parent)
    write_after(started, data / "README")
    if is_written:
        write_after(data / "rows", started)
    mount = {"Type": "volume", "Name": NAME, "Destination": "/data", "RW": True}
    volume = Volume({"Name": NAME, "Driver": "local", "Mountpoint": str(data)})
    return volume, mount | {"Driver": "local", "Source": str(data)}


@pytest.mark.parametrize(
    ("containers", "is_written", "expected"),
    [
        (["exited"], True, [("t", False)]),
        (["exited"], False, []),
        (["not started"], True, []),
        (["holder"], True, [("", True)]),
        (["user's holder"], True, [("", True)]),
        (["holder", "running"], True, [("t", True)]),
        (["holder", "running"], False, []),
    ],
)
def test_a_node_finds_the_data_of_a_stopped_task(tmp_path, containers, is_written, expected):
    volume, mount = on_disk(tmp_path, is_written=is_written)
    listed = [ListedContainer(CONTAINERS[each] | {"Mounts": [mount]}) for each in containers]
    found = find_written(listed, {NAME: volume}, has_new_file)
    assert found == tuple(AnonymousVolume("db", id_, NAME, "/data", held) for id_, held in expected)


@pytest.mark.parametrize("is_written", [True, False])
def test_deploy_sees_the_same_data_of_a_stopped_task(tmp_path, monkeypatch, is_written):
    volume, mount = on_disk(tmp_path, is_written=is_written)
    (volume.path / "link").symlink_to("README")  # only a file is data
    answers = {
        "/volumes": {"Volumes": [volume.data]},
        "/containers/json?all=1": [CONTAINERS["exited"] | {"Mounts": [mount], "ImageID": "i"}],
    }
    monkeypatch.setattr(data_on_node, "ask_engine", answers.__getitem__)
    monkeypatch.setattr(data_on_node, "read_text", lambda _path: "")
    found = data_on_node.volumes_and_containers([], []).anonymous
    assert [each.is_stopped for each in found] == [True] * is_written


def stopped_view(*, desired="shutdown", is_held=False, name="shop_db", has_service=True, **options):
    """alder reports the volume of a task that has this desired state, or is no longer listed."""
    listed, tasks = service(name, **{"Source": ""} | options)
    old = tasks[0].data | {"ID": "old", "DesiredState": desired, "Status": {"State": "failed"}}
    tasks += [SwarmTask(old)] if desired else []
    swarm = cluster(*[(listed, tasks)] * has_service).swarm
    reported = {"alder": [AnonymousVolume(name, "old", NAME, "/data", is_held)]}
    found = find_stopped_data(swarm, reported)
    return ClusterView(local_data=parse_local_data(dump_local_data(found)))


@pytest.mark.parametrize(
    ("case", "is_data"),
    [
        pytest.param({}, True, id="crashed or replaced"),
        pytest.param({"Source": "data"}, True, id="the service has a named volume now"),
        pytest.param({"desired": "remove", "is_held": True}, True, id="held while it stops"),
        pytest.param({"desired": "", "is_held": True}, True, id="held, and scaled to 0"),
        pytest.param({"has_service": False, "is_held": True}, True, id="held, without a service"),
        pytest.param({"desired": ""}, False, id="the Swarm has deleted it"),
        pytest.param({"has_service": False}, False, id="deleted with its service"),
        pytest.param({"labels": {DISPOSABLE_LABEL: "true"}}, False, id="disposable"),
    ],
)
def test_the_data_of_a_stopped_task_counts_until_it_is_gone(case, is_data):
    found = stopped_view(**case)
    for disruption in ("drain", "leave"):
        refusal = objection(found, "alder", disruption)
        assert (refusal is not None) == is_data
        assert refusal is None or f"docker volume rm -f {NAME}  # on alder" in refusal.fix
    assert objection(found, "birch", "drain") is None


@pytest.mark.parametrize(
    ("case", "has_deploy", "has_copy", "has_update"),
    [
        ({}, True, False, False),
        ({"Source": "data"}, False, True, False),
        ({"name": "db", "labels": NO_STACK}, False, True, True),
        ({"name": "db", "labels": NO_STACK, "replicas": 2}, False, True, False),
    ],
)
def test_the_advice_for_a_stopped_task_fits_its_service(case, has_deploy, has_copy, has_update):
    refusal = objection(stopped_view(**case), "alder", "drain")
    found = [words in refusal.fix for words in ("nodeagent deploy", "cp -aT", "--mount-add")]
    assert found == [has_deploy, has_copy, has_update]

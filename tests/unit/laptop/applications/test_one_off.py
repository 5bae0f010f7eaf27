"""`exec --new`: its temporary service, its node, and when it is refused.

tests/campaigns/daily_work/test_one_off.py runs it on real machines.
"""

from __future__ import annotations

import copy
import fcntl
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodeagent.cli import main
from nodeagent.commands.cluster_argument import open_cluster
from nodeagent.core.errors import Exit, RefusedError
from nodeagent.core.json_records import dump
from nodeagent.laptop.applications import one_off_spec
from nodeagent.laptop.applications.one_off_plan import OneOffPlanner
from nodeagent.laptop.applications.one_off_spec import DIRECTORY
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.docker import one_off_on_node
from nodeagent.machine.docker.one_off_on_node import NodeOffer
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, with_constraints
from nodeagent.shared.backups import holds
from nodeagent.shared.records.volume_records import VolumeRestore, WantedVolume
from nodeagent.shared.volumes.judge import judge_volumes
from nodeagent.shared.volumes.writers import PARTNERS_LABEL
from tests.unit.shared.volumes.cluster import KEYS, NODES, cluster, service

NAME = "shop_db-exec-1"
ALDER = SwarmNode("alder", "alder", "worker", "ready")
OFFER = NodeOffer({"flock": "/bin/flock", "loader": "/lib/ld.so"}, True, ("LD_PRELOAD=/a.so",))
ONE_FILE = {PARTNERS_LABEL: "shop_db,shop_export"}
STOPPED = service("shop_db", on=(), labels=ONE_FILE)
NFS = {"DriverConfig": {"Options": {"type": "nfs"}}}


def plan(locations, offers=None):
    """Return the temporary service for shop_db, its node, and the tasks that it waits for."""
    swarm = locations.swarm
    planner = OneOffPlanner(
        swarm.by_name["shop_db"], locations, ClusterDirectory(Path("demo"), Mock())
    )
    planner.refuse_missing_data()
    node = planner.choose_node(swarm.nodes, dict.fromkeys(NODES, OFFER) | (offers or {}))
    made = planner.plan(NAME, node, OFFER)
    return SwarmService.with_spec(made.spec), node.name, [task.id for task in made.stopping]


def started(planned, node):
    """Return a planned service with a running task, as `service` does."""
    task = {"ServiceID": NAME, "NodeID": node, "DesiredState": "running"}
    task |= {"Status": {"State": "running"}, "Spec": planned.template.data}
    return SwarmService({"ID": NAME, "Spec": planned.spec}), [SwarmTask(task)]


def changed(pair, **spec):
    return SwarmService({**pair[0].data, "Spec": pair[0].spec | spec}), pair[1]


def constrained(pair, *constraints):
    return changed(pair, **with_constraints(pair[0], list(constraints)))


def with_nodes(locations, nodes):
    return replace(locations, swarm=replace(locations.swarm, nodes=nodes))


# -- The spec


def test_the_container_is_the_services_own_but_gets_no_traffic_and_no_backup():
    labels = {"traefik.enable": "true", "nodeagent.backup.dump": "dump", "nodeagent.job": "1"}
    kept = {"com.docker.stack.namespace": "shop", "nodeagent.concurrent": "true"}
    same = {"Image": "db:1", "User": "70", "ReadOnly": True, "Secrets": [{"SecretName": "word"}]}
    own = {"Args": ["serve"], "Hostname": "db", "Env": ["A={{ .Service.Name }}", "LD_PRELOAD=/b"]}
    spec = {
        "Name": "shop_db",
        "Labels": labels | kept,
        "Mode": {"ReplicatedJob": {}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 80}]},
        "TaskTemplate": {
            "ContainerSpec": same | own | {"Labels": labels},
            "Networks": [{"Target": "net", "Aliases": ["db"]}],
            "Resources": {"Limits": {"MemoryBytes": 9}, "Reservations": {"MemoryBytes": 5}},
        },
    }
    original = SwarmService.with_spec(copy.deepcopy(spec))
    made = SwarmService.with_spec(one_off_spec.one_off_spec(original, NAME, ALDER, OFFER))
    template = made.template
    assert original.spec == spec
    assert made.labels == kept | {"nodeagent.one-off": "shop_db", PARTNERS_LABEL: NAME}
    assert (made.is_replicated, made.replicas, template.restart_condition) == (True, 1, "none")
    assert same.items() <= template.container.items()
    assert not any([made.ports, template.labels, template.hostname, template.arguments])
    assert [(each.network_id, list(each.aliases)) for each in made.networks] == [("net", [])]
    assert (template.limits.memory_bytes, template.reservations.memory_bytes) == (9, 0)
    assert list(template.health_check.test) == ["NONE"]
    assert all(mount.is_read_only for mount in template.mounts)
    assert list(template.environment) == ["A=shop_db", "LD_PRELOAD"]
    assert one_off_spec.preload_setting(original, OFFER) == ["LD_PRELOAD=/b"]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("{{.Service.Name}}-{{.Task.Slot}}", "shop_db-{{.Task.Slot}}"),
        ('{{index .Service.Labels "com.docker.stack.namespace"}}_data', "shop_data"),
        ("scratch-{{.Task.ID}}", ""),
    ],
)
def test_a_template_gives_it_the_volume_of_the_service(source, expected):
    made = plan(cluster(service("shop_db", on=(), Source=source)))[0]
    assert made.template.mounts[0].source == expected


def test_a_long_name_is_shortened_to_what_the_swarm_accepts():
    assert len(one_off_spec.one_off_name(service("x" * 63)[0], "3fa91c")) == 63


@pytest.mark.usefixtures("engines")
@pytest.mark.parametrize("is_terminated", [False, True])
def test_the_placeholder_ends_with_the_session(tmp_path, processes, is_terminated):
    """This runs both programs here, without a container."""
    for name, path in one_off_on_node.placeholder_files().items():
        (tmp_path / name).symlink_to(path)
    lock = tmp_path / "lock"
    command = plan(cluster(STOPPED))[0].template.container["Command"]
    demo = open_cluster(Path("demo"))
    holder = demo.shell.node(demo.machines[0]).stream(one_off_on_node.hold_lock, str(lock))
    assert holder.ask(timeout_s=60) == "locked"
    with lock.open() as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    (tmp_path / "mounted").hardlink_to(lock)  # as in the container, where the file stays
    command = [word.replace("/lock", "/mounted") for word in command]
    placeholder = subprocess.Popen([w.replace(DIRECTORY, str(tmp_path)) for w in command])
    processes[0].terminate() if is_terminated else holder.close()
    assert placeholder.wait(60) == 0
    assert not lock.exists()


def test_a_failed_removal_counts_only_if_the_service_is_still_listed(monkeypatch):
    answers = [OSError("no leader"), [{"Spec": {"Name": NAME}}]] * 2
    monkeypatch.setattr(one_off_on_node, "ask_engine", Mock(side_effect=answers))
    one_off_on_node.remove_service("shop_db-exec")
    with pytest.raises(OSError, match="no leader"):
        one_off_on_node.remove_service(NAME)


# -- The node


def test_it_runs_where_the_data_is_even_if_only_another_node_has_the_image():
    locations = cluster(STOPPED, home="birch", copies=("alder", "birch"))
    assert plan(locations, {"birch": replace(OFFER, has_image=False)})[1] == "birch"


def test_without_data_it_runs_on_a_node_that_answers_and_has_the_image():
    locations = cluster(service("shop_db", on=(), Type="tmpfs", Source=""), home="")
    offers = {"alder": "timed out", "birch": replace(OFFER, has_image=False)}
    assert plan(locations, offers)[1] == "cedar"


def test_a_copy_of_each_node_does_not_become_the_live_one():
    spread = changed(service("shop_db", on=NODES[:2], ReadOnly=True), Mode={"Global": {}})
    locations = cluster(spread, home="", copies=NODES[:2])
    with pytest.raises(RefusedError, match="alder and birch each have their own data"):
        plan(locations)
    made, node, _ = plan(locations, {"alder": "timed out"})
    after = cluster(spread, started(made, node), home="", copies=NODES[:2])
    assert (node, after.candidates("data")) == ("birch", [])


# -- The data

OTHER_COMMAND = started(plan(cluster(STOPPED))[0], "alder")
NODES_WITH_DATA = cluster(STOPPED).swarm.nodes
REFUSALS = {
    "its own task writes": (cluster(service("shop_db")), "scale --detach shop_db=1"),
    "its next task is due": (cluster(service("shop_db", on=(), replicas=1)), "shop_db=0"),
    "its own task writes to a volume with a template": (
        cluster(service("shop_db", Source="{{.Service.Name}}"), home=""),
        "at the same time as service shop_db",
    ),
    "its only task writes to shared storage": (
        cluster(service("shop_db", VolumeOptions=NFS), home=""),
        "at the same time as service shop_db",
    ),
    "another command writes": (cluster(STOPPED, OTHER_COMMAND), "until that command has ended"),
    "another stack writes": (cluster(STOPPED, service("blog_db")), "blog_db=0"),
    "a renamed service writes": (cluster(STOPPED, service("shop_old")), "shop_old=0"),
    "a container writes": (cluster(STOPPED, plain=("data",)), "docker stop -- by-hand"),
    "a restore holds it": (
        cluster(constrained(STOPPED, holds.constraint("shop_db"))),
        "the restore of its volumes has not finished",
    ),
    "its volume was deleted": (cluster(STOPPED, copies=()), "its data is lost"),
    "its node was removed": (with_nodes(cluster(STOPPED), NODES_WITH_DATA[1:]), "was lost"),
    "its node is down": (
        with_nodes(
            cluster(STOPPED), [replace(NODES_WITH_DATA[0], state="down"), *NODES_WITH_DATA[1:]]
        ),
        "alder: it is down.\nbirch: data is on alder.",
    ),
    "a constraint excludes its node": (
        cluster(constrained(STOPPED, "node.hostname!=alder")),
        "alder: it does not meet the constraints",
    ),
}


@pytest.mark.parametrize(("locations", "message"), REFUSALS.values(), ids=REFUSALS)
def test_it_is_refused_if(locations, message):
    with pytest.raises(RefusedError, match=message):
        plan(locations)


ALLOWED = {
    "only reads": [service("shop_db", ReadOnly=True)],
    "is concurrent": [service("shop_db", labels={"nodeagent.concurrent": "true"})],
    "shares with a service of its file": [STOPPED, service("shop_export", labels=ONE_FILE)],
    "was deployed with the other by Docker": [service("shop_db", on=()), service("shop_export")],
}


@pytest.mark.parametrize("services", ALLOWED.values(), ids=ALLOWED)
def test_no_second_writer_is_reported_if_the_service(services):
    made, node, stopping = plan(cluster(*services))
    assert (node, stopping) == ("alder", [])
    assert judge_volumes(cluster(*services, started(made, node)))["data"].conflicts == []


@pytest.mark.parametrize(
    "stopped",
    [
        service("shop_db", replicas=0),
        constrained(changed(service("shop_db"), Mode={"Global": {}}), one_off_spec.STOP_CONSTRAINT),
    ],
    ids=["replicated", "global"],
)
def test_it_waits_for_the_task_of_a_service_that_was_just_stopped(stopped):
    assert set(plan(cluster(stopped))[2]) == {"shop_db.1"}


def test_it_is_refused_during_a_move_that_has_yet_to_block_the_service():
    volumes = (WantedVolume("data", {}),)
    move = VolumeRestore("1", 0, volumes, ("shop_db",), node="birch", source="alder", is_move=True)
    locations = cluster(STOPPED)
    entries = {**locations.entries, KEYS.volume_restore("1"): Entry(dump(move), 1)}
    with pytest.raises(RefusedError, match="the move of data has not finished"):
        plan(replace(locations, entries=entries))


def test_it_takes_a_service_and_not_a_task(swarm, capfd):
    swarm.service("shop_web", "worker1")
    assert main(["exec", "demo", "web.1", "--new", "--", "true"]) == Exit.USAGE
    assert "'web.1' is not one of these: shop_web" in capfd.readouterr().err

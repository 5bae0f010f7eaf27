"""Data in anonymous volumes is not replaced, and bind mounts of every shape move and come back."""

from __future__ import annotations

import re

import pytest

from nodeagent.shared.records.volume_records import location_constraint, location_label
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import volumes
from tests.lab.scenarios.volumes import Owner, run_in

CREATE = f"{volumes.CREATE} --stop-grace-period 1s --restart-delay 1s"
ON_WORKER = "--constraint node.hostname==worker1"
IMAGE = "with-volume:1"
BUILD = f"""
docker run --name build {cluster.BOX_IMAGE} sh -c 'mkdir -p /db/data; echo own >/db/data/README'
docker commit -c 'VOLUME /db/data' build {IMAGE}; docker rm build
"""
SITE = "/srv/deep/er/site"
FILES = "cat /site/index /site/uploads/photo /uploads/photo /settings /linked/row"


@pytest.fixture(scope="module")
def owner(owner):
    cluster.on_all(list(owner.machines.values()), BUILD)
    return owner


def wait_for_output(owner: Owner, command: str, words: str) -> str:
    def output() -> str | Waiting:
        said = owner.laptop.type(command)
        return said if words in " ".join(said.split()) else Waiting(said)

    return wait_until(output, 120, f"{command} to say {words!r}", pause_s=2)


def follow(owner: Owner, said: str) -> None:
    """Type each printed command on the machine that its comment names."""
    lines = re.findall(r"^ +(.*)  # on ([^,\n]*)", said, re.MULTILINE)
    assert lines, said
    for command, place in lines:
        owner["server1" if place == "a server" else place].sh(command)


def test_a_task_with_data_in_an_anonymous_volume_is_not_replaced(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    writes = "sh -c 'test -e /db/data/rows || hostname >/db/data/rows; exec sleep 1d'"
    server.sh(f"{CREATE} --name db --mount src=parent,dst=/db {ON_WORKER} {IMAGE} {writes}")
    server.sh(f"{CREATE} --name each --mode global {IMAGE} {writes}")
    server.sh(f"{CREATE} --name idle {ON_WORKER} {IMAGE} sleep 1d")
    server.sh(f"{CREATE} --name cache --label nodeagent.disposable=true {IMAGE} {writes}")
    tasks = [(worker, "db"), (worker, "each"), (server, "each")]
    rows = [run_in(machine, name, "cat", "/db/data/rows") for machine, name in tasks]
    volumes.container(worker, "idle")

    for command in ("drain demo worker1", "reboot demo worker1 --yes", "remove demo worker1 --yes"):
        refusal = owner.laptop.type(f"nodeagent {command}")
        assert refusal.endswith("exit 3"), refusal
        assert "idle" not in refusal
        assert "cache" not in refusal
    refusal = owner.laptop.type("nodeagent drain demo worker1")
    assert "db has data in an anonymous volume at /db/data" in " ".join(refusal.split())

    wait_for_output(owner, "nodeagent backup demo", "the anonymous volume at /db/data of db")
    assert "it lacks the data in /db/data" in owner.laptop.type("nodeagent backup demo --now")
    assert "NOT complete" in owner.laptop.type("nodeagent backup demo")
    assert "anonymous volume" in server.sh("nodeagent drain worker1 2>&1 || :")
    assert "anonymous volume at /db/data" in worker.sh("nodeagent diagnose db 2>&1 || :")
    for command in ("move demo db server1", "restore demo db"):
        wait_for_output(owner, f"nodeagent {command} --plan", "a new task would start without")

    follow(owner, refusal)
    assert [run_in(machine, name, "cat", "/db/data/rows") for machine, name in tasks] == rows
    wait_for_output(owner, "nodeagent move demo db server1 --plan", "db.db-data")
    owner.laptop.must("nodeagent move demo db server1 --yes")
    assert run_in(server, "db", "cat", "/db/data/rows") == rows[0]
    server.sh("docker service rm db each idle cache")


def test_bind_mounts_of_every_shape_move_with_their_readers_and_come_back(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    worker.sh(
        f"mkdir -p {SITE}/uploads /srv/real; ln -s real /srv/link; echo 1 >{SITE}/index; "
        f"echo 2 >{SITE}/uploads/photo; echo 3 >/srv/settings; echo 4 >/srv/real/row"
    )
    binds = {
        SITE: "/site",
        f"{SITE}/uploads": "/uploads",
        "/srv/settings": "/settings",
        "/srv/link": "/linked",
    }
    mounts = " ".join(f"--mount type=bind,src={src},dst={dst}" for src, dst in binds.items())
    reads = f"--mount type=bind,src={SITE},dst=/site,readonly {cluster.BOX_IMAGE} sleep 1d"
    server.sh(f"{CREATE} --name site {mounts} {ON_WORKER} {cluster.BOX_IMAGE} sleep 1d")
    server.sh(f"{CREATE} --name reader {ON_WORKER} {reads}")
    task, files = volumes.container(worker, "site"), run_in(worker, "site", "sh", "-c", FILES)
    labels = "docker node inspect -f '{{.Spec.Labels}}' worker1"
    wait_until(lambda: all(location_label(b) in server.sh(labels) for b in binds), 120, "records")
    assert volumes.container(worker, "site") == task
    pin = location_constraint(SITE)
    server.sh(f"{CREATE} --name follower --mode global --constraint {pin} {reads}")
    volumes.container(worker, "follower")

    server.sh("docker service update --detach --label-add nodeagent.backup.binds=false site")
    said = owner.laptop.type("nodeagent move demo site server1 --yes")
    assert "remove the service's label nodeagent.backup.binds=false" in " ".join(said.split())
    server.sh("docker service update --detach --label-rm nodeagent.backup.binds site")
    owner.laptop.must("nodeagent move demo site server1 --yes")
    assert run_in(server, "site", "sh", "-c", FILES) == files
    for name in ("reader", "follower"):
        assert run_in(server, name, "cat", "/site/index") == "1"

    owner.laptop.must("nodeagent backup demo --now")
    run_in(server, "site", "sh", "-c", "echo x | tee /uploads/photo /settings /linked/row")
    owner.laptop.must("nodeagent restore demo site --node worker1 --yes")
    assert run_in(worker, "site", "sh", "-c", FILES) == files
    assert worker.sh("readlink /srv/link") == "real"
    for name in ("reader", "follower"):
        assert run_in(worker, name, "cat", "/site/uploads/photo") == "2"


def test_a_service_waits_for_a_bind_mount_that_new_machines_do_not_get_back(owner: Owner) -> None:
    server = owner["server1"]
    server.sh("mkdir -p /srv/media /srv/new/parent; echo 5 >/srv/new/parent/file")
    sleeps = f"--constraint node.role==manager {cluster.BOX_IMAGE} sleep 1d"
    server.sh(f"{CREATE} --name one --mount type=bind,src=/srv/new/parent/file,dst=/file {sleeps}")
    server.sh(
        f"{CREATE} --name media --label nodeagent.backup.binds=false --mount src=index,dst=/index "
        f"--mount type=bind,src=/srv/media,dst=/media {sleeps}"
    )
    run_in(server, "media", "sh", "-c", "echo 6 >/index/row")
    label = location_label("/srv/media")
    wait_until(lambda: label in server.sh("docker node inspect server1"), 120, "its record")
    owner.laptop.must("nodeagent backup demo --now")
    assert "not backed up: /srv/media of media" in owner.laptop.type("nodeagent backup demo")

    owner.destroy("server1", "worker1")
    owner.rent({"server2": 12, "worker2": 22})
    server = owner["server2"]
    server.sh("mkdir /srv/media")
    [advice] = owner.refused("nodeagent restore demo --machines machines.txt --open --yes")[-1:]
    assert run_in(server, "one", "cat", "/file") == "5"
    assert advice == "nodeagent restore demo media --empty"
    wait_for_output(owner, "nodeagent diagnose demo media", advice)
    assert "media" not in volumes.started_containers(server)
    owner.laptop.must(f"{advice} --yes")
    assert run_in(server, "media", "cat", "/index/row") == "6"

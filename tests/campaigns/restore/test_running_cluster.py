"""A database in a running cluster gets the right data, or a refusal. Each step needs the last."""

from __future__ import annotations

import re

import pytest

from nodeagent.core.errors import Exit
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.rig.host import wait_until
from tests.lab.scenarios import backups, volumes
from tests.lab.scenarios.volumes import Owner
from tests.lab.standins.terminal import Screen, type_in_terminal

pytestmark = pytest.mark.in_order

PINNED = "node.hostname==worker1"
RESTORE = "nodeagent restore demo"


@pytest.fixture(scope="module")
def owner(owner):
    site.deploy(owner["server1"], PINNED)
    site.create_tables(owner["worker1"])
    site.insert(owner["worker1"], "kept")
    site.back_up(owner)
    return owner


def in_terminal(owner: Owner, command: str, answer: str = "") -> Screen:
    screen = type_in_terminal(owner.laptop, command, answer)
    print(f"$ {command}", *screen.lines, sep="\n")
    assert screen.broken_lines == []
    return screen


def test_a_volume_that_was_made_anew_is_another_volume(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    site.remove_with_volumes(server, worker)
    site.deploy(server, PINNED)
    assert site.has_no_table(worker)
    for _ in range(7):
        site.back_up(owner)
    assert volumes.do_daily_work(worker)["error"] == ""
    listed = [
        (each["name"], each["origin"], len(each["backups"])) for each in owner.stored()["volumes"]
    ]
    assert listed[:2] == [("site_database", "anew", 7), ("site_database", "first", 1)]
    assert "recreated:" in owner.laptop.must(RESTORE)

    task = volumes.container(worker, "site_db")
    for_volume = owner.refused(f"{RESTORE} volume/site_database")
    before, newest = owner.refused(f"{RESTORE} site_db")
    assert [each.split()[-1] for each in for_volume] == [before.split()[-1], newest.split()[-1]]
    assert "site_tables" in owner.laptop.must(f"{before} --plan")
    assert in_terminal(owner, RESTORE).exit_code == Exit.OK
    assert in_terminal(owner, f"{RESTORE} site_db").exit_code == Exit.BLOCKED
    assert "the answer was not yes" in in_terminal(owner, before, "n").words
    assert volumes.container(worker, "site_db") == task
    assert in_terminal(owner, before, "y").exit_code == Exit.OK
    assert site.rows(worker) == "kept"
    volumes.wait_released(server)


def test_the_volumes_of_a_container_come_from_one_time(owner: Owner) -> None:
    worker = owner["worker1"]
    site.insert(worker, "early")
    early = site.back_up(owner)
    site.insert(worker, "late")
    site.back_up(owner)
    said = owner.laptop.must(f"{RESTORE} volume/site_database --at {early}")
    assert len(set(re.findall(r"site_\w+ is back, as it was on (.*? UTC)", said))) == 1
    assert said.count("is back,") == 2
    assert site.rows(worker) == "kept early"


def test_a_backup_from_the_future_is_not_simply_taken(owner: Owner) -> None:
    """restic by hand stands in for a node whose clock is a year ahead."""
    site.back_up(owner)
    repository = owner.listed()["volumes"][0]["repository"]
    forge = "mkdir -p _data; echo x >_data/x; restic backup -q --time '2099-01-01 00:00:00' _data"
    for name in ("site_database", "site_tables"):
        owner.restic(repository, f"{forge} --tag volume={name},consistent,serial=999")
    past, *_ = owner.refused(f"{RESTORE} site")
    assert "2099" not in past
    owner.laptop.must(past)
    assert site.rows(owner["worker1"]) == "kept early"
    ids = owner.restic(
        repository, "restic snapshots --tag serial=999 --json | jq -r .[].id"
    ).split()
    owner.restic(repository, f"restic forget {' '.join(ids)}")


def test_a_removed_stack_comes_back_and_keeps_the_volumes_that_are_there(owner: Owner) -> None:
    server, worker = owner["server1"], owner["worker1"]
    volumes.wait_released(server)
    site.back_up(owner)
    site.insert(worker, "unsaved")
    server.sh("docker stack rm site")
    wait_until(lambda: not server.sh("docker network ls -qf name=site_"), 60, "the stack to go")
    wait_until(lambda: not worker.sh("docker ps -aq"), 60, "its task to go")
    assert "is still there" in owner.laptop.must(f"{RESTORE} site")
    assert site.rows(worker) == "kept early unsaved"

    volumes.wait_released(server)
    site.back_up(owner)
    site.remove_with_volumes(server, worker)
    assert "secret site_word is back" in owner.laptop.must(f"{RESTORE} site")
    assert site.rows(worker) == "kept early unsaved"


def test_no_deployment_starts_a_replaced_nodes_service_empty(owner: Owner) -> None:
    """Its volumes have been restored before, and it is pinned by the host name."""
    server = owner["server1"]
    volumes.wait_released(server)
    site.insert(owner["worker1"], "last")
    site.back_up(owner)
    owner.destroy("worker1")
    owner.rent({"worker1": 31})
    worker = owner["worker1"]
    loop = f"while :; do {site.DEPLOY} site; sleep 2; done"  # a pipeline's pace
    server.sh(f"systemd-run --unit pipeline sh -c '{loop}'")
    said = owner.laptop.must("nodeagent add demo --replace --open worker1 192.0.2.31 10.10.0.31")
    assert "no backup of the volumes" not in said
    volumes.wait_for_notice(owner, "site_db waits for site_database and site_tables")
    backups.wait_said(server, "docker service ps --no-trunc site_db", "awaits-a-restore")
    assert "waits" in owner.laptop.must("nodeagent backup demo")
    site.back_up(owner)
    assert volumes.started_containers(worker) == []

    said = owner.laptop.must(volumes.commands_in(said)[0])
    assert "What it had before" not in said
    assert site.rows(worker) == "kept early unsaved last"
    lost = [each["name"] for each in backups.listed(server)["volumes"] if each["is_lost"]]
    assert "site_database" not in lost
    server.sh("systemctl stop pipeline")
    volumes.wait_released(server)
    assert "site" in worker.sh("docker volume inspect -f {{.Labels}} site_database")


def test_a_renamed_stack_gets_the_data_on_another_node(owner: Owner) -> None:
    server = owner["server1"]
    site.back_up(owner)
    site.remove_with_volumes(server, owner["worker1"])
    site.deploy(server, "node.role==manager", "shop")
    assert site.has_no_table(server, "shop_db")
    # Until worker1 has reported the deletion, `--as` asks about changes since the backup.
    volumes.wait_forgotten(server, "worker1", "site_database", "site_tables")
    said = owner.laptop.must(f"{RESTORE} site --as shop")
    assert site.rows(server, "shop_db") == "kept early unsaved last"
    [aside] = re.findall(r"shop_database is back.*What it had before is in (\S+)", said)
    assert server.read(f"{aside}/PG_VERSION") == "17\n"

    site.back_up(owner)
    owner.laptop.must(f"{RESTORE} volume/shop_database --as copy --node worker1")
    assert owner["worker1"].read("/var/lib/docker/volumes/copy/_data/PG_VERSION") == "17\n"
    server.sh("docker stack rm shop")


def test_a_lost_nodes_volume_is_restored_on_another_or_given_up(owner: Owner) -> None:
    server = owner["server1"]
    for name, constraint in (("notes", "node.labels.disk==fast"), ("cache", PINNED)):
        server.sh(
            f"{volumes.CREATE} --name {name} --constraint {constraint} --stop-signal KILL "
            f"--mount src={name},dst=/data {cluster.BOX_IMAGE} sleep 1d"
        )
    server.sh("docker node update --label-add disk=fast worker1")
    worker = owner["worker1"]
    for name in ("notes", "cache"):
        volumes.run_in(worker, name, "touch", "/data/kept")
    site.back_up(owner)
    owner.destroy("worker1")
    said = owner.laptop.must("nodeagent remove demo worker1 --destroyed --yes")
    [advice] = [each for each in volumes.commands_in(said) if " notes --node " in each]
    [label] = owner.refused(advice)
    server.sh(label)
    assert volumes.run_in(server, "notes", "ls", "/data") == "kept"

    owner.rent({"worker1": 41})
    owner.laptop.must("nodeagent add demo --replace --open worker1 192.0.2.41 10.10.0.41")
    *_, empty = volumes.wait_for_notice(owner, "cache waits for cache")
    backups.wait_said(server, "nodeagent diagnose cache", "waits for its volumes to be restored")
    owner.laptop.must(empty)
    worker = owner["worker1"]
    assert volumes.run_in(worker, "cache", "ls", "/data") == ""


def test_storage_that_is_away_is_named_at_once(owner: Owner) -> None:
    owner.lab.stop("storage")
    said = owner.laptop.type(f"{RESTORE} notes")
    assert ("connection refused" in said, said.endswith("exit 6")) == (True, True)
    assert not owner.laptop.type("nodeagent backup demo --now").endswith("exit 0")
    volumes.wait_for_notice(owner, "connection refused")
    assert owner.laptop.type("nodeagent backup demo").endswith("exit 4")

"""A whole cluster is rehearsed, and restored more than once. Each step needs the last."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from nodeagent.core import paths
from nodeagent.core.quantities import exact_time
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.rig import pages
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups, volumes
from tests.lab.scenarios.volumes import Owner

pytestmark = pytest.mark.in_order

RESTORE = "nodeagent restore demo --machines machines.txt"
PRODUCTION = {"server1": 11, "server2": 12, "server3": 13, "worker1": 21}


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    """Its ports are closed. The database is on the third server, and `notes` on the worker."""
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        file = made.laptop.home / "demo/cluster.yaml"
        settings = {**yaml.safe_load(file.read_text()), "ports": {"cluster": "closed"}}
        file.write_text(yaml.safe_dump(settings))
        made.rent(PRODUCTION)
        made.laptop.must("nodeagent bootstrap demo machines.txt")
        server, worker = made["server1"], made["worker1"]
        site.deploy(server, "node.hostname==server3")
        server.sh(
            f"{volumes.CREATE} --name notes --constraint node.role==worker --stop-signal KILL "
            f"--mount src=notes,dst=/data {cluster.BOX_IMAGE} sleep 1d"
        )
        volumes.run_in(worker, "notes", "touch", "/data/kept")
        site.create_tables(made["server3"])
        site.insert(made["server3"], "production")
        server.sh("docker service update -d --constraint-rm node.hostname==server3 site_db")
        site.back_up(made)
        yield made


def digests(directory: Path) -> dict[Path, str]:
    files = [each for each in directory.rglob("*") if each.is_file()]
    of_rehearsal = {"rehearsal", "known_hosts", ".dockerignore"}  # the last one hides its keys
    own = [each for each in files if of_rehearsal.isdisjoint(each.parts)]
    return {each: hashlib.sha256(each.read_bytes()).hexdigest() for each in own}


def test_a_running_cluster_stops_a_restore_also_behind_closed_ports(owner: Owner) -> None:
    owner.rent({"server4": 14})
    [rehearsal] = owner.refused(RESTORE)
    assert rehearsal == f"{RESTORE} --rehearse"
    assert not cluster.inside(owner["server4"], str(paths.PROGRAM)).exists()

    # A copy of the directory whose logins are outdated.
    owner.laptop.must(
        "mkdir copy; cp -a demo copy; sed -i s/192.0.2.1/192.0.2.9/ copy/demo/machines.txt"
    )
    said = owner.laptop.type("cd copy; nodeagent restore demo --machines ../machines.txt")
    assert ("still has a manager, at 10.10.0.1" in said, said.endswith("exit 0")) == (True, False)
    owner.destroy("server4")


def test_a_rehearsal_contacts_no_node_and_writes_nothing(owner: Owner) -> None:
    home, production = owner.laptop.home, [owner[name] for name in PRODUCTION]
    owner.rent({"server5": 15, "worker5": 25})
    spare = "10.10.0.15, 10.10.0.25, 192.0.2.15, 192.0.2.25"
    chain = "add chain ip watch spare { type filter hook prerouting priority -500; }"
    rule = f"ip saddr {{ {spare} }} ip daddr != 224.0.0.0/4 counter"  # systemd-resolved multicasts
    rules = f"add table ip watch; {chain}; add rule ip watch spare {rule}"
    cluster.on_all(production, f"nft '{rules}'")
    before = digests(home / "storage"), digests(home / "demo")
    (home / "machines.txt").rename(home / "spare.txt")
    said = owner.laptop.must(pages.printed("restore.md", "--rehearse"))
    assert "containers reach only its own nodes" in said
    assert "Up: notes, site_db" in said
    [node] = [
        owner[name]
        for name in ("server5", "worker5")
        if "site_db" in volumes.started_containers(owner[name])
    ]
    assert site.rows(node) == "production"
    site.insert(node, "rehearsal")
    assert "a rehearsal takes no backups" in owner.laptop.type(
        "nodeagent backup demo/rehearsal --now"
    )
    owner.laptop.must("nodeagent status demo/rehearsal --wait; nodeagent push demo/rehearsal")
    assert "of a rehearsal" in owner.laptop.type("nodeagent restore demo --machines spare.txt")
    volumes.wait_released(owner["server5"])
    for counted in cluster.on_all(production, "nft list table ip watch"):
        assert "packets 0 " in counted
    assert (digests(home / "storage"), digests(home / "demo")) == before
    owner.laptop.must("nodeagent uninstall demo/rehearsal --yes; nodeagent status demo --wait")
    assert site.rows(owner["server3"]) == "production"
    owner.destroy("server5", "worker5")


def test_four_machines_are_restored_onto_one_while_a_pipeline_deploys(owner: Owner) -> None:
    owner.destroy(*PRODUCTION)
    owner.rent({"server6": 16})
    server = owner["server6"]
    assert "site_tables" in owner.laptop.must(f"{RESTORE} --plan")
    assert server.sh("ls -d /opt/nodeagent /etc/nodeagent /run/nodeagent* || :") == ""

    site.write_stack(server)
    loop = f"while :; do {site.DEPLOY} site; sleep 1; done"  # a pipeline's pace
    server.sh(f"systemd-run --unit pipeline sh -c '{loop}'")
    said = owner.laptop.type(RESTORE)
    assert said.endswith("exit 3")
    assert "What it had before" not in said, "a task has started on an empty volume"
    assert site.rows(server) == "production"
    server.sh("systemctl stop pipeline")

    assert "notes" not in volumes.started_containers(server)
    [admit] = owner.refused(volumes.commands_in(said)[0])
    server.sh(admit)
    assert volumes.run_in(server, "notes", "ls", "/data") == "kept"
    owner.laptop.must(RESTORE)


def test_of_two_clusters_neither_is_simply_taken(owner: Owner) -> None:
    """The restore before was a rehearsal without the flag, or has gone wrong."""
    server = owner["server6"]
    volumes.wait_released(server)
    site.insert(server, "second")
    for _ in range(7):
        site.back_up(owner)
    record = "nodeagent/demo/volumes/maintenance"
    server.sh(
        f"nodeagent consul kv get {record} | jq -c '.at = 1' | nodeagent consul kv put {record} -"
    )
    site.back_up(owner)
    assert '"parts_read": 1' in server.sh(f"nodeagent consul kv get {record}")
    clusters = owner.stored()["clusters"]
    assert [len(each["backups"]) for each in clusters] == [8, 1]

    # A time before this cluster was restored.
    first_at = exact_time(clusters[1]["backups"][0]["taken_at"])
    assert "server3 to server6" in owner.laptop.must(
        f"nodeagent restore demo site --at {first_at} --plan"
    )

    owner.destroy("server6")
    owner.rent({"server7": 17, "worker7": 27})
    assert len(owner.stored("--machines machines.txt")["clusters"]) == 2
    original, _restored = owner.refused(RESTORE)
    assert not cluster.inside(owner["server7"], str(paths.PROGRAM)).exists()
    owner.laptop.must(original)
    backups.wait_said(owner["server7"], "docker service ls --format {{.Replicas}}", "1/1 1/1")
    assert site.rows(owner["server7"]) == "production"


def test_an_old_file_takes_the_volumes_of_its_time_and_a_missing_one_is_named(owner: Owner) -> None:
    server = owner["server7"]
    volumes.wait_released(server)
    site.insert(server, "old")
    site.back_up(owner)
    owner.laptop.must("nodeagent backup demo --download saved")
    site.insert(server, "new")
    site.back_up(owner)
    [notes] = [each for each in owner.listed()["volumes"] if each["name"] == "notes"]
    owner.destroy("server7", "worker7")
    for repository in (owner.laptop.home / "storage/demo").glob("*/snapshots"):
        name = repository.parent.name
        ids = owner.restic(
            name, "restic snapshots --tag volume=notes --json | jq -r '.[]?.id'"
        ).split()
        if ids:
            owner.restic(name, f"restic forget {' '.join(ids)}")
    assert notes["taken_at"]

    owner.rent({"server8": 18, "worker8": 28})
    said = owner.laptop.type(
        "nodeagent restore demo --machines machines.txt --file saved/*.backup --yes"
    )
    assert ("There is no backup of notes" in said, said.endswith("exit 3")) == (True, True)
    assert site.rows(owner["server8"]) == "production old"
    assert volumes.started_containers(owner["worker8"]) == []
    [empty] = volumes.commands_in(said)
    owner.laptop.must(empty)
    volumes.container(owner["worker8"], "notes")

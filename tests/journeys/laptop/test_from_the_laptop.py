"""Everything is typed on the laptop; the machines are only looked at, or damaged."""

from __future__ import annotations

import pytest
import yaml

from nodeagent.core import paths
from tests.journeys.laptop.conftest import ADDRESSES, DATA_ROOT, OWNERS_SETTINGS, Owner
from tests.journeys.readme.conftest import UNINSTALL
from tests.lab.clusters import cluster
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images, pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins.reader import Reader

PUSH = "nodeagent push demo"
OPTIONS = "  options:\n"  # of the Engine, in cluster.yaml
FAILING_JOB = f"""
name: shop
services:
  migrate:
    image: {cluster.BOX_IMAGE}
    command: sh -c 'echo no such column; exit 1'
    deploy:
      mode: replicated-job
      endpoint_mode: dnsrr
      placement: {{constraints: [node.role==manager]}}
"""
CLIENTS_JOB = (
    "docker service create --detach --no-resolve-image --name witness --mode replicated-job "
    f"--restart-condition none --constraint node.role==manager {cluster.BOX_IMAGE} false"
)


def roles(server: Machine) -> dict[str, bool]:
    """Whether each node that is up is a manager."""
    nodes = cluster.swarm_nodes(server)
    return {name: bool(n["ManagerStatus"]) for name, n in nodes.items() if n["Status"] == "Ready"}


def test_bootstrap_makes_a_cluster_from_an_inventory(owner: Owner) -> None:
    for said in (owner.plan, owner.bootstrap):
        rows = [line.split() for line in said.splitlines()]
        assert ["birch", "root@192.0.2.21:2222", "192.0.2.21", "worker"] in rows
    assert "alder: the cluster takes from its baked image: consul, engine" in owner.bootstrap
    assert engine_pid(owner["alder"]) == owner.baked_engine_pid
    info = "docker info --format '{{.Labels}} {{.DockerRootDir}} {{.LoggingDriver}}'"
    assert owner["birch"].sh(info) == f"[baked=yes] {DATA_ROOT} journald"
    assert owner.read("cluster.yaml").startswith(OWNERS_SETTINGS)

    context = pages.printed("create.md", "docker context create").strip()
    listed = owner.laptop.must(f"{context} && docker -c demo node ls --format {{{{.Hostname}}}}")
    assert listed.split()[-4:-2] == ["alder", "birch"]
    in_git = owner.laptop.must("cd demo && git init -q && git add . && git ls-files")
    assert in_git.split()[:-2] == [
        *(".gitignore", "cluster.yaml", "fingerprints", "known_hosts", "machines.txt"),
        *("nodes/birch.yaml", "serial"),
    ]
    assert "There is nothing to change" in owner.laptop.must(PUSH)


def test_a_bad_option_stops_at_the_first_node(owner: Owner) -> None:
    server, worker = owner.nodes
    files = (str(paths.SPEC), str(paths.DAEMON_JSON))
    before = [machine.read(file) for machine in owner.nodes for file in files]
    engine = engine_pid(server)
    bad = f"{OPTIONS}    bridge: no-such-bridge\n"
    owner.edit("cluster.yaml", OPTIONS, bad)
    try:
        said = owner.refused(PUSH)
    finally:
        owner.edit("cluster.yaml", bad, OPTIONS)
    assert "the push has stopped at birch" in said
    assert "must be created manually. It has its old spec back and is ready" in said
    assert [machine.read(file) for machine in owner.nodes for file in files] == before
    assert engine_pid(server) == engine
    assert cluster.swarm_nodes(server)[worker.name]["Availability"] == "Active"


def test_diagnose_finds_all_nodes_healthy(owner: Owner) -> None:
    owner.laptop.must("nodeagent diagnose demo --wait --timeout 150")


def test_an_election_does_not_repeat_a_failed_job(owner: Owner, lab: Lab) -> None:
    """The new leader does repeat a failed job of Docker's client, which shows when to look."""
    server = owner["alder"]

    def tasks(service: str) -> set[str]:
        return set(server.sh(f"docker service ps --quiet {service}", check=False).split())

    server.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load", timeout_s=120)
    server.sh(CLIENTS_JOB)
    (owner.laptop.home / "shop.yaml").write_text(FAILING_JOB)
    assert "no such column" in owner.refused("nodeagent deploy demo shop.yaml")
    ours, clients = tasks("shop_migrate"), tasks("witness")
    assert clients

    server.sh("systemctl restart docker", timeout_s=120)
    wait_until(lambda: tasks("witness") - clients, 120, "the client's job to run again")
    assert tasks("shop_migrate") <= ours
    assert "failed" in owner.laptop.must("nodeagent ps demo shop")
    server.sh("docker service rm witness; docker stack rm shop")
    owner.laptop.must("nodeagent status demo --wait --timeout 120")


@pytest.fixture
def second_server(owner: Owner) -> Machine:
    owner.laptop.must(f"nodeagent add demo cedar {ADDRESSES['cedar']} --role server --open")
    return owner["cedar"]


def test_one_server_becomes_three_and_one_is_removed(owner: Owner, second_server: Machine) -> None:
    server = owner["alder"]
    owner.edit("machines.txt", "worker", "server")
    owner.laptop.must(PUSH)
    assert roles(server) == {"alder": True, "birch": True, "cedar": True}
    for machine in owner.machines.values():
        node = yaml.safe_load(machine.read(str(paths.SPEC)))
        assert (node["servers"], sorted(node["join"])) == (3, [*ADDRESSES.values()])

    owner.laptop.must("nodeagent remove demo cedar")
    assert not cluster.inside(second_server, str(paths.PROGRAM)).exists()
    assert "cedar" not in owner.read("machines.txt")
    assert ADDRESSES["cedar"] not in owner.read("cluster.yaml") + owner.read("worker.yaml")
    assert "2 of 2 nodes" in owner.laptop.must("nodeagent status demo --wait --timeout 120")


def test_the_readmes_last_lines_uninstall_all_nodes(owner: Owner) -> None:
    Reader(owner.laptop, UNINSTALL, patience_s=0).follow()
    for machine in owner.nodes:
        for path in (paths.PROGRAM, paths.SPEC.parent, paths.STATE):
            assert not cluster.inside(machine, str(path)).exists(), (machine.name, path)
        assert cluster.swarm(machine)["LocalNodeState"] == "inactive"

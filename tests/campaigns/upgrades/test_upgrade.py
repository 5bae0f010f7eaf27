"""A running cluster takes a new release, node by node, and serves meanwhile."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.clusters.handmade_swarm import Handmade, handmade, name_consul
from tests.lab.observers.diagnosis import finding_with
from tests.lab.observers.discovery import passing, wait_listed
from tests.lab.observers.elections import undisturbed
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.observers.units import engine_pid, restarts_of
from tests.lab.rig import releases
from tests.lab.rig.clones import clone
from tests.lab.rig.host import run
from tests.lab.rig.images import BOX_IMAGE
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups
from tests.lab.scenarios.soak import PORT, Client, serve, wait_serving

pytestmark = pytest.mark.in_order

ADDRESSES = {
    **{f"server-u{number}": f"10.10.9.{10 + number}" for number in (1, 2, 3)},
    "worker-u1": "10.10.9.21",
}


@pytest.fixture(scope="module")
def old() -> Path:
    """The last release's self-contained file."""
    return releases.of(releases.LAST)


def ask(release: Path, directory: Path, *words: str) -> str:
    """What a release says on the operator's machine, who has his files in this directory."""
    # With a checkout in PYTHONPATH, the file of any release would run that checkout's code.
    env = {**os.environ, "SHIV_ROOT": str(directory), "PYTHONPATH": ""}
    return run(sys.executable, release, *words, cwd=directory, env=env).stdout


@pytest.fixture(scope="module")
def keys(old: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the cluster's secrets."""
    directory = tmp_path_factory.mktemp("keys")
    ask(old, directory, "secrets", "new", "secrets.json")
    return directory


def user_data(lab: Lab, release: Path, keys: Path, role: str) -> str:
    """A release's own, by which machines get that release."""
    agent = releases.source(lab, release)
    data = cluster.cluster_file(lab, join=cluster.servers_of(ADDRESSES), agent=agent)
    data["ports"] = {"cluster": "open"}  # the machines have no nftables
    (keys / "cluster.yaml").write_text(json.dumps(data))
    words = ("user-data", "--role", role, "--secrets", "secrets.json", "cluster.yaml")
    return ask(release, keys, *words)


@pytest.fixture(scope="module")
def nodes(lab: Lab, old: Path, keys: Path) -> Iterator[list[Machine]]:
    """Three servers and a worker of the old release, with a service that answers on each."""
    texts = {role: user_data(lab, old, keys, role) for role in ("server", "worker")}
    machines = [
        lab.machine(name, address=address, user_data=texts[name.partition("-")[0]])
        for name, address in ADDRESSES.items()
    ]
    with cluster.ready(machines):
        wait_listed_ready(machines[0], ADDRESSES)
        serve(lab, machines)
        yield machines


@pytest.fixture(scope="module")
def image(lab: Lab, nodes: list[Machine]) -> Iterator[Machine]:
    """A machine that is off, from an image of the worker as the old release left it."""
    made = clone(lab, nodes[-1], "worker-u2", "10.10.9.22")
    (made.upper / "etc/machine-id").unlink()  # no image has one
    yield made
    made.destroy()


def rent(made: Handmade, addresses: Mapping[str, str]) -> list[Machine]:
    """Boot machines that have an Engine and the services' image, and list them in machines.txt."""
    lines = []
    for name, address in addresses.items():
        made.add(name, address)
        lines.append(f"{name} {address} {name.partition('-')[0]}\n")
    made.wait_engines()
    (made.laptop.home / "machines.txt").write_text("".join(lines))
    return list(made.machines.values())


def test_push_upgrades_the_last_releases_cluster_and_its_backup_is_restored(
    lab: Lab, old: Path, tmp_path: Path
) -> None:
    """The last release makes the cluster, the directory and the backup; this one does the rest."""
    with handmade(lab, tmp_path) as made:
        laptop = made.laptop
        laptop.environment = {"PYTHONPATH": ""}  # or the old file could run this tree's code
        machines = rent(made, backups.address_plan("o", 12, servers=3, workers=1))
        server, *_, worker = machines
        name_consul(made)
        laptop.must(f"python3 {old} bootstrap demo machines.txt --open")
        releases.assert_runs(old, machines)
        serve(lab, machines)
        backups.deploy(server, db_on=worker.name)
        backups.wait_stack(machines, db_on=worker.name)
        server.sh("nodeagent consul kv put shop/owner alice")
        laptop.must(f"python3 {old} backup demo --now")
        laptop.must(f"python3 {old} backup demo --download saved")
        swarm_id, containers = assert_one_swarm(machines), made.containers()

        began = time.monotonic()
        with Client(lab, machines, tmp_path / "end", 900) as client:
            laptop.must("nodeagent push demo --upgrade")
        print(f"\nfour nodes in {time.monotonic() - began:.0f} s; {client.summary(began)}")
        assert client.said["failed"] == client.said["turned"] == 0
        assert client.said["asked"] > 100
        releases.assert_runs(cluster.release(), machines)
        assert made.containers() == containers
        laptop.must("nodeagent diagnose demo --wait --timeout 180")

        for name in list(made.machines):
            made.machines.pop(name).destroy()
        machines = rent(made, backups.address_plan("n", 13, servers=3, workers=1))
        server, *_, worker = machines
        laptop.must(
            "nodeagent restore demo --machines machines.txt --open --file saved/*.backup --yes"
        )
        releases.assert_runs(cluster.release(), machines)
        backups.wait_members(server, made.machines)
        assert assert_one_swarm(machines) == swarm_id
        backups.wait_stack(machines, db_on=worker.name)
        wait_serving(lab, machines)
        assert server.sh("nodeagent consul kv get shop/owner") == "alice"
        laptop.must("nodeagent push demo")
        laptop.must("nodeagent diagnose demo --wait --timeout 180")


@pytest.mark.usefixtures("image")
def test_a_cluster_takes_a_new_release_node_by_node(
    lab: Lab, nodes: list[Machine], tmp_path: Path
) -> None:
    engines = {machine.name: (engine_pid(machine), restarts_of(machine)) for machine in nodes}
    began = time.monotonic()
    with undisturbed(nodes), Client(lab, nodes, tmp_path / "end", 400) as client:
        first, *others = nodes
        releases.install(lab, first, cluster.release())
        with looking([first]) as [looks]:
            for machine in others:
                releases.install(lab, machine, cluster.release())
    print(f"\nfour nodes in {time.monotonic() - began:.0f} s; a client: {client.summary(began)}")
    assert looks.outcomes["ok"] > 0
    assert [message for message in looks.blamed if "BROKEN" in message] == []
    assert client.said["failed"] == client.said["turned"] == 0
    assert client.said["asked"] > 100
    assert {m.name: (engine_pid(m), restarts_of(m)) for m in nodes} == engines
    assert_one_swarm(nodes)
    for machine in nodes:
        assert machine.run("nodeagent", "apply", timeout_s=60).stdout.endswith("(0 changes made)\n")
    endpoints = [f"{machine.address}:{PORT}" for machine in nodes]
    wait_listed(first, passing("edge", *endpoints), 90)


def test_nodes_go_back_to_the_last_release_and_up_again_while_a_service_fails(
    lab: Lab, nodes: list[Machine], old: Path
) -> None:
    """The worker changes first, so it reads the record of failures of the other release."""
    *servers, worker = nodes
    engines = [engine_pid(machine) for machine in nodes]
    for number, release in enumerate((old, cluster.release())):
        releases.install(lab, worker, release)
        servers[0].sh(
            f"docker service create -d --name lost{number} --no-resolve-image "
            f"--constraint node.labels.disk==ssd {BOX_IMAGE}"
        )
        finding_with(worker, "use.tasks", f"service lost{number} ")
        for server in servers:
            releases.install(lab, server, release)
        finding_with(worker, "use.tasks", f"service lost{number} ")
        servers[0].sh(f"docker service rm lost{number}")
        for machine in nodes:
            assert machine.sh("nodeagent apply", timeout_s=60).endswith("(0 changes made)")
        assert_one_swarm(nodes)
    assert [engine_pid(machine) for machine in nodes] == engines


def test_an_image_with_the_old_releases_state_boots_with_the_new_one(
    lab: Lab, nodes: list[Machine], keys: Path, image: Machine
) -> None:
    new = user_data(lab, cluster.release(), keys, "worker")
    (image.upper / "var/lib/cloud/seed/nocloud/user-data").write_text(new)
    image.boot()
    cluster.wait_ready([image])
    assert image.wait_cloud_init()["errors"] == []
    assert cluster.digest(cluster.release())[:12] in image.read(str(paths.LAUNCHER))
    assert_one_swarm([*nodes, image])
    assert len(image.sh("ls /opt/nodeagent/lib").split()) == 2, "the previous release stays"

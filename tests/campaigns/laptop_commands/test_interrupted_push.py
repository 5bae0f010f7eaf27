"""The cluster of the journey `laptop`: a fault, a killed push, an older release, lost secrets."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from nodeagent.core import paths
from tests.journeys.laptop.conftest import ADDRESSES, DATA_ROOT, Owner, new_owner
from tests.journeys.laptop.test_from_the_laptop import OPTIONS, PUSH
from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.observers.units import engine_pid
from tests.lab.rig import images, releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine

pytestmark = pytest.mark.in_order


@pytest.fixture(scope="module")
def owner(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    with new_owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        yield made


def daemon_json(machine: Machine) -> dict[str, object]:
    return dict(json.loads(machine.read(str(paths.DAEMON_JSON))))


@contextlib.contextmanager
def client_of_a_service(lab: Lab, owner: Owner) -> Iterator[Machine]:
    """Run one task on birch, and a client on cedar, which joins the Swarm without nodeagent.

    So the client's own Engine is not restarted by a push.
    """
    server, client = owner["alder"], owner["cedar"]
    owner.edit("cluster.yaml", "cluster: closed", "cluster: open")
    owner.laptop.must(PUSH)
    url = lab.serve(images.box_archive(), "box.tar")
    for machine in owner.machines.values():
        machine.sh(f"curl -sSf {url} | docker load", timeout_s=120)
    token = server.sh("docker swarm join-token -q worker")
    join = f"--token {token} --advertise-addr {ADDRESSES['cedar']} {ADDRESSES['alder']}:2377"
    client.sh(f"docker swarm join {join}", timeout_s=60)
    try:
        traffic.make_network(server, client)
        server.sh("for node in alder cedar; do docker node update --availability=pause $node; done")
        traffic.create(server, "one")
        server.sh("docker node update --availability=active alder")
        traffic.start_client(client, "one")
        yield client
    finally:
        client.sh("systemctl stop client; docker rm -f client; docker swarm leave", check=False)
        server.sh("docker service rm one; docker node rm -f cedar", check=False)
        owner.edit("cluster.yaml", "cluster: open", "cluster: closed")


def test_a_fault_on_the_worker_is_named_first(owner: Owner) -> None:
    worker = owner["birch"]
    owner.laptop.must("nodeagent diagnose demo --wait --timeout 150")
    worker.sh("systemctl mask --now docker.socket docker.service", timeout_s=90)
    try:
        first_paragraph = " ".join(owner.refused("nodeagent diagnose demo").split()[:25])
        assert "birch" in first_paragraph
        assert "masked" in first_paragraph
        assert "Stopped docker" in owner.laptop.must("nodeagent logs demo --unit docker --lines 5")
    finally:
        worker.sh("systemctl unmask docker.socket docker.service; systemctl start docker.service")
    assert "2 of 2 nodes" in owner.laptop.must("nodeagent status demo --wait --timeout 120")


def test_an_option_for_all_loses_no_request_although_the_push_is_killed(
    lab: Lab, owner: Owner
) -> None:
    server, worker = owner.nodes
    with client_of_a_service(lab, owner) as client:
        own_edit = "# Edited here.\ndiagnose: {mute: [host.clock.sync]}\n"
        worker.write(str(paths.SPEC), worker.read(str(paths.SPEC)) + own_edit, 0o600)
        owner.edit("cluster.yaml", OPTIONS, f"{OPTIONS}    shutdown-timeout: 17\n")
        engines = [engine_pid(machine) for machine in owner.nodes]
        with traffic.counting(client) as answers, ThreadPoolExecutor(1) as pool:
            killed = pool.submit(owner.laptop.type, f"setsid -w sh -c 'echo $$ >pid; exec {PUSH}'")
            wait_until(
                lambda: "shutdown-timeout" in worker.read(str(paths.SPEC)) or killed.done(),
                300,
                "the worker to get its new spec",
            )
            owner.laptop.must("kill -KILL -- -$(cat pid)")
            assert "birch: ready" not in killed.result()
            assert "shutdown-timeout" not in server.read(str(paths.SPEC))
            said = owner.laptop.must(PUSH)
        print(answers)
        assert answers.asked["one"] > 100
        assert not answers.failed, answers.failed
        assert {node["Availability"] for node in cluster.swarm_nodes(server).values()} == {
            "Active",
            "Pause",  # cedar
        }
    assert "an interrupted push is continued" in said
    assert "diagnose.mute: keeps its own [host.clock.sync]" in said
    assert own_edit in worker.read(str(paths.SPEC))
    assert "shutdown-timeout: 17" in owner.read("worker.yaml")
    for machine, engine in zip(owner.nodes, engines, strict=True):
        assert daemon_json(machine)["shutdown-timeout"] == 17
        assert engine_pid(machine) != engine


def test_nodes_of_the_last_release_are_managed_and_upgraded(owner: Owner) -> None:
    old_release = releases.of(releases.LAST)
    owner.laptop.must(f"{PUSH} --program {old_release}")
    assert daemon_json(owner["birch"])["data-root"] == DATA_ROOT
    releases.assert_runs(old_release, owner.nodes)
    owner.laptop.must("nodeagent drain demo birch && nodeagent drain demo --back birch")
    owner.laptop.must("nodeagent backup demo --now && nodeagent backup demo --download .")
    owner.laptop.must("nodeagent backup *.backup --secrets demo/secrets.json")
    owner.laptop.must("nodeagent changes demo")

    engines = [engine_pid(machine) for machine in owner.nodes]
    owner.edit("cluster.yaml", "backups:", "updates: {window: never}\nbackups:")
    owner.laptop.must(f"{PUSH} --upgrade")
    releases.assert_runs(cluster.release(), owner.nodes)
    assert [engine_pid(machine) for machine in owner.nodes] == engines
    assert "birch" in owner.laptop.must("nodeagent update demo")


def test_uninstall_fetches_the_keys_that_the_directory_has_lost(owner: Owner) -> None:
    keys = owner.read("secrets.json")
    (owner.laptop.home / "demo/secrets.json").unlink()
    advice = owner.refused("echo y | nodeagent uninstall demo").rpartition("yes, run: ")[2]
    owner.laptop.must(advice)
    assert json.loads(owner.read("secrets.json")) == json.loads(keys)
    for machine in owner.nodes:
        for path in (paths.PROGRAM, paths.SPEC.parent, paths.STATE):
            assert not cluster.inside(machine, str(path)).exists(), (machine.name, path)
        assert cluster.swarm(machine)["LocalNodeState"] == "inactive"
    assert owner["birch"].sh("docker info --format {{.DockerRootDir}}") == DATA_ROOT

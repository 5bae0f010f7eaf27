"""A cluster in use gets newer Consuls and Engines, node after node, and serves meanwhile."""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess

import pytest
import yaml

from nodeagent.core import paths
from tests.campaigns.updates.snapshots import assert_comes_back_from_a_snapshot
from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.rig import images, versions
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.soak import Client, serve, wait_serving

pytestmark = pytest.mark.in_order

ADDRESSES = {
    **{f"server-v{number}": f"10.10.10.{10 + number}" for number in (1, 2, 3)},
    "worker-v1": "10.10.10.21",
}
ENGINES = {
    **{f"server-w{number}": f"10.10.11.{10 + number}" for number in (1, 2, 3)},
    "worker-w1": "10.10.11.21",
}

# When this node's Consul knew of a leader.
WATCH_LEADER = """
touch /run/watching
while [ -e /run/watching ]; do
    said=$(curl -s -m 1 http://127.0.0.1:8500/v1/status/leader || :)
    [ "${#said}" -lt 3 ] || date +%s.%N
    sleep 0.1
done > /run/leaders
"""
# Under raft_multiplier 1 servers miss a leader after 1 to 2 s and vote, again where they were split
# (hashicorp/raft, config.go); as much again for a machine on which all nodes start programs.
ELECTION_S = 10.0


@contextmanager
def leaders(machines: Sequence[Machine]) -> Iterator[list[float]]:
    """Gives, once it is over, for how long at most no node knew of a leader."""
    found: list[float] = []
    for machine in machines:
        machine.sh(f"nohup sh -c '{WATCH_LEADER}' > /dev/null 2>&1 &")
    try:
        yield found
    finally:
        for machine in machines:
            machine.sh("rm -f /run/watching")
    times = sorted(float(line) for m in machines for line in m.read("/run/leaders").split())
    found.append(max(later - before for before, later in itertools.pairwise(times)))


def give(lab: Lab, machine: Machine, consul: Path) -> CompletedProcess[str]:
    """As docs/upgrade.md says: another image in `node.yaml`, and `apply`."""
    archive = images.consul_archive(consul)
    spec = yaml.safe_load(machine.read(str(paths.SPEC)))
    spec["consul"] = {
        "image": images.consul_image(consul),
        "archive": lab.serve(archive),
        "sha256": cluster.digest(archive),
    }
    machine.write(str(paths.SPEC), json.dumps(spec), 0o600)
    return machine.run("nodeagent", "apply", check=False, timeout_s=180)


def consul_of(machine: Machine) -> str:
    return str(json.loads(cluster.ask_consul(machine, "agent/self"))["Config"]["Version"])


def debians_consul(lab: Lab) -> dict[str, str]:
    """The section `consul` for Debian's Consul, whichever is named to the lab."""
    archive = images.consul_archive(images.debians_consul())
    return {
        "image": images.consul_image(images.debians_consul()),
        "archive": lab.serve(archive),
        "sha256": cluster.digest(archive),
    }


@pytest.fixture(scope="module")
def old_server(lab: Lab) -> Iterator[Machine]:
    data = cluster.cluster_file(lab, servers=1, join=[], consul=debians_consul(lab))
    with cluster.ready(cluster.make(lab, data, {"server-old": "10.10.10.31"})) as [server]:
        yield server


@pytest.fixture
def four_old(lab: Lab) -> Iterator[list[Machine]]:
    """Three servers and a worker with Debian's Consul."""
    data = cluster.cluster_file(lab, join=cluster.servers_of(ADDRESSES), consul=debians_consul(lab))
    with cluster.ready(cluster.make(lab, data, ADDRESSES)) as machines:
        wait_listed_ready(machines[0], ADDRESSES)
        serve(lab, machines)
        yield machines


@pytest.mark.parametrize(("version", "first"), [("1.20.0", "1.10.12"), ("1.11.0", "1.10 first")])
def test_a_step_that_the_old_servers_would_not_survive_is_refused(
    old_server: Machine, version: str, first: str
) -> None:
    server = old_server
    spec, pid = server.read(str(paths.SPEC)), cluster.consul_pid(server)
    server.write(str(paths.SPEC), spec.replace("/consul:1.8.7", f"/consul:{version}"), 0o600)
    said = server.run("nodeagent", "apply", check=False, timeout_s=60)
    assert said.returncode == 3
    assert "too large" in said.stdout
    assert first in said.stdout
    assert cluster.consul_pid(server) == pid
    server.write(str(paths.SPEC), spec, 0o600)
    cluster.wait_ready([server])


@pytest.mark.skipif(
    not versions.between() or versions.consul() is None,
    reason="needs NODEAGENT_LAB_CONSUL (1.14 or newer) and NODEAGENT_LAB_CONSUL_BETWEEN",
)
def test_consul_is_upgraded_by_the_steps_that_the_docs_name(
    lab: Lab, four_old: list[Machine], tmp_path: Path
) -> None:
    between, newest = versions.between(), versions.consul()
    assert newest is not None
    began = time.monotonic()
    with leaders(four_old) as longest, Client(lab, four_old, tmp_path / "end", 900) as client:
        for consul in (*between, newest):
            for machine in four_old:
                said = give(lab, machine, consul)
                assert said.returncode == 0, said.stdout
                assert consul_of(machine) == versions.version(consul).partition("-")[0]
    print(f"\nall steps on four nodes in {time.monotonic() - began:.0f} s: {client.summary(began)}")
    print(f"no leader was known for {longest[0]:.1f} s at most")
    assert client.said["failed"] == 0
    assert longest[0] < ELECTION_S
    assert_one_swarm(four_old)
    assert_comes_back_from_a_snapshot(four_old)


@pytest.fixture
def four_on_28(lab: Lab) -> Iterator[list[Machine]]:
    """The newest Engine that Debian has, as its packages lay it out."""
    data = cluster.cluster_file(lab, join=cluster.servers_of(ENGINES))
    with cluster.ready(cluster.make(lab, data, ENGINES, flavour="sid")) as machines:
        wait_listed_ready(machines[0], ENGINES)
        serve(lab, machines)
        yield machines


@pytest.mark.skipif(versions.engine() is None, reason="needs NODEAGENT_LAB_DOCKERD")
def test_engines_are_upgraded_and_no_request_is_lost(
    lab: Lab, four_on_28: list[Machine], tmp_path: Path
) -> None:
    """From Debian's package to Docker's own: as apt does it, with one restart after the files."""
    newest = versions.engine()
    assert newest is not None
    began = time.monotonic()
    swarm_id = assert_one_swarm(four_on_28)
    with leaders(four_on_28) as longest, Client(lab, four_on_28, tmp_path / "end", 900) as client:
        for machine in four_on_28:
            versions.install_engine(newest, cluster.inside(machine, "/"))
            machine.sh("systemctl daemon-reload; systemctl restart docker.service", timeout_s=120)
            machine.run("nodeagent", "apply", timeout_s=180)
            said = machine.sh("docker info --format '{{.ServerVersion}}'")
            assert said == versions.version(newest)
            wait_listed_ready(four_on_28[0], ENGINES)
            wait_serving(lab, four_on_28)
    print(f"\nfour Engines in {time.monotonic() - began:.0f} s: {client.summary(began)}")
    print(f"no leader was known for {longest[0]:.1f} s at most")
    assert client.said["failed"] == 0
    assert longest[0] < ELECTION_S
    assert assert_one_swarm(four_on_28) == swarm_id

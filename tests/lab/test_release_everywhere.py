"""A cluster of the last release brings itself to this one, with updates and services on."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent import __version__, paths
from tests.lab import cluster, releases
from tests.lab.host import LabError, Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.soak import PORT, Client, serve
from tests.lab.test_cluster import assert_one_swarm, engine_pid, restarts_of, wait_listed_ready
from tests.lab.test_services import passing, wait_listed
from tests.lab.test_updates import wait_due
from tools.release_page import INSTALL_LINE

NODES = {
    "server-w1": "10.10.11.11",  # acts for the others, as the first by name
    "server-w2": "10.10.11.12",
    "server-w3": "10.10.11.13",
    "worker-w1": "10.10.11.21",
}
ALL_S = 600  # the time-out of all turns; see what the test prints


@pytest.fixture(scope="module")
def nodes(lab: Lab) -> Iterator[list[Machine]]:
    """Nodes of the last release that are to take new ones, with a service on each."""
    try:
        old = releases.of(releases.SECOND)
    except LabError as error:
        pytest.skip(str(error))
    file = cluster.cluster_file(
        lab,
        join=cluster.servers_of(NODES),
        agent=releases.source(lab, old),
        updates={"window": "never", "packages": ["nodeagent"]},
    )
    with cluster.ready(cluster.make(lab, file, NODES)) as machines:
        wait_listed_ready(machines[0], NODES)
        serve(lab, machines)
        yield machines


def install_by_the_line(lab: Lab, node: Machine) -> None:
    """As the release's notes say; root needs no sudo."""
    program = cluster.release()
    lab.serve(program)
    lab.serve(program.with_name("install.sh"))
    said = node.sh(f"release={lab.url}; {INSTALL_LINE.replace('sudo ', '')}", timeout_s=300)
    assert said.startswith(f"nodeagent {__version__} is in /usr/local/bin, and this node has it")
    assert node.sh(f"readlink {paths.COMMAND}") == str(paths.LAUNCHER)
    assert node.sh("find /usr/local/bin -name '.*'") == ""
    node.sh(said.rpartition(": ")[2], timeout_s=300)


def test_one_server_gets_it_by_hand_and_all_others_follow(
    lab: Lab, nodes: list[Machine], tmp_path: Path
) -> None:
    """While a server of the old release gives the turns, and after it."""
    assert {releases.version_on(machine) for machine in nodes} == {releases.OLD_VERSION}
    places = [f"{machine.address}:{PORT}" for machine in nodes]
    wait_listed(nodes[0], passing("edge", *places), 90)
    engines = {machine.name: (engine_pid(machine), restarts_of(machine)) for machine in nodes}
    began = time.monotonic()
    with Client(lab, nodes, tmp_path / "end", ALL_S) as client:
        install_by_the_line(lab, nodes[1])

        others = [machine for machine in nodes if machine is not nodes[1]]
        wait_due(others[0], others, f"nodeagent {releases.OLD_VERSION} to {__version__}")
        nodes[0].run("nodeagent", "update", "--now")

        def are_updated() -> bool | Waiting:
            found = {machine.name: releases.version_on(machine) for machine in nodes}
            return set(found.values()) == {__version__} or Waiting(found)

        wait_until(are_updated, ALL_S, "all nodes to have the new release")
        cluster.wait_ready(nodes)
    print(f"\nthree nodes in {time.monotonic() - began:.0f} s; a client: {client.tell(began)}")
    assert client.said["failed"] == client.said["turned"] == 0
    assert {m.name: (engine_pid(m), restarts_of(m)) for m in nodes} == engines
    assert_one_swarm(nodes)
    wait_listed(nodes[0], passing("edge", *places), 90)
    build = nodes[0].sh("nodeagent --version").rstrip(")").partition("(build ")[2]
    assert len(build) == 8

    def have_one_build() -> bool | Waiting:
        listed = json.loads(nodes[0].sh("nodeagent status --cluster --json", check=False))["nodes"]
        builds = [node["build"] for node in listed]
        builds += [cluster.status(machine).get("agent_build") for machine in nodes]
        return set(builds) == {build} or Waiting(builds)

    wait_until(have_one_build, 90, "all nodes to name the build")

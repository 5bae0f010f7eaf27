"""Daemons hang or stop, nodes are cut off, and two servers lose power. Nobody has to act."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from nodeagent.agent.steps.consul import HANG_GRACE_S
from nodeagent.core import paths
from tests.campaigns.crashes.test_hung import pids
from tests.journeys.machine_life.test_2_changes import checks, started
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.observers.repeated_diagnosis import looking
from tests.lab.observers.units import restarts
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups
from tests.lab.scenarios.hangs import answers, message, wait_says
from tests.lab.scenarios.partitions import assert_partition_heals, can_change, leader, wait_led_by


def test_a_daemon_that_hangs_is_named_and_left_alone_for_a_while(
    four: list[Machine], capsys: pytest.CaptureFixture[str]
) -> None:
    """Two at once, on a machine each: Consul and the Engine."""
    first, second, _, worker = four
    cluster.wait_ready(four)
    before = pids(four), restarts(four)
    hung = {
        second: (before[0][1][0], "Consul to answer: it hangs, and is restarted after 3 min"),
        worker: (
            before[0][3][1],
            "could not ask for the state of the Docker Engine: no answer within 10 s",
        ),
    }
    for machine, (pid, _) in hung.items():
        machine.run("kill", "-STOP", str(pid))
    began = time.monotonic()
    try:
        with ThreadPoolExecutor(len(hung)) as pool:
            said = list(pool.map(wait_says, hung, (words for _, words in hung.values())))
            noticed_s = time.monotonic() - began
            took = list(pool.map(answers, hung, (words for _, words in hung.values())))
        assert "systemctl restart docker.service" in message(worker) or "failing" in said[1]
        assert can_change(first, "hung") == (True, True), "two of three servers go on"
        assert message(first).startswith("ready")
    finally:
        for machine, (pid, _) in hung.items():
            machine.run("kill", "-CONT", str(pid), check=False)
        lasted_s = time.monotonic() - began
        first.run("docker", "config", "rm", f"hung-{first.name}", check=False)
    cluster.wait_ready(four)
    assert lasted_s < HANG_GRACE_S, "this box is too slow to tell anything"
    assert (pids(four), restarts(four)) == before, "nothing was started anew"
    with capsys.disabled():
        print(f"\nboth said so within {noticed_s:.1f} s; plans took", end=" ")
        print(", ".join(f"{each:.1f} s" for each in took), *said, sep="\n  ")


Membership = tuple[tuple[int, ...], int, tuple[str, ...]]


def memberships(server: Machine, node: str) -> Membership:
    """How a node stands in Consul's gossip, how many votes there are, and the ids in the Swarm.

    Not the one under its host name: a leader that was elected a moment ago lists nodes under the
    names of others.
    """
    members = json.loads(cluster.ask_consul(server, "agent/members"))
    status = tuple(each["Status"] for each in members if each["Name"] == node)
    votes = cluster.ask_consul(server, "operator/raft/configuration").count('"Voter":true')
    ids = server.run("docker", "node", "ls", "--quiet").stdout.split()
    return status, votes, tuple(sorted(ids))


@pytest.fixture
def container(lab: Lab, four: list[Machine]) -> Iterator[str]:
    """A container of the worker's owner."""
    worker = four[-1]
    url = lab.serve(images.box_archive(), "box.tar")
    worker.sh(f"curl -sSf {url} | docker load", timeout_s=120)
    run = "docker run -d --restart always --name owners"
    yield worker.sh(f"{run} {cluster.BOX_IMAGE} sleep 1000000").strip()
    worker.run("docker", "rm", "-f", "owners")


@pytest.mark.usefixtures("container")
def test_without_its_agent_a_node_goes_on(four: list[Machine]) -> None:
    server, worker = four[0], four[-1]
    before, ran = memberships(server, worker.name), started(worker)
    worker.run("systemctl", "stop", "nodeagent")
    try:

        def silent() -> bool | Waiting:
            found = checks(server, worker.name)["nodeagent"]
            return found["Status"] == "critical" or Waiting(found)

        wait_until(silent, 180, "its check to say that nobody updates its TTL")
        assert memberships(server, worker.name) == before
        assert started(worker) == ran
        assert checks(server, worker.name)[""]["Status"] == "passing", "Consul itself is there"
        assert cluster.swarm_nodes(server)[worker.name]["Status"] == "Ready"
    finally:
        worker.run("systemctl", "start", "nodeagent")
        cluster.wait_ready(four)
    assert memberships(server, worker.name) == before
    assert started(worker) == ran


@pytest.mark.parametrize("who", ["two", "worker"])
def test_a_cluster_recovers_when_a_partition_ends(four: list[Machine], who: str) -> None:
    assert_partition_heals(four, who)


def test_an_election_is_not_blamed(site: Site) -> None:
    address = leader(site.servers[0])
    [leading] = [server for server in site.servers if server.address == address]
    others = [server for server in site.servers if server is not leading]
    wait_healthy(others[0], 150)
    with looking(others[:1]) as [looks]:
        leading.run("systemctl", "restart", paths.CONSUL_UNIT)
        wait_led_by(site.servers)
        cluster.wait_ready(site.all)
    assert looks.outcomes
    assert [message for message in looks.blamed if "BROKEN" in message] == []


def test_the_cluster_recovers_after_two_servers_lose_power(site: Site) -> None:
    last, *others = site.servers
    backups.deploy(last, "worker1")
    backups.wait_stack(site.all, "worker1")
    swarm_id = assert_one_swarm(site.all)
    for server in others:
        server.kill()
    wait_until(lambda: not leader(last), 60, "the last server to have no leader")
    for server in others:
        server.boot()
    cluster.wait_ready(site.all)
    wait_listed_ready(last, site.machines)
    assert assert_one_swarm(site.all) == swarm_id
    backups.wait_stack(site.all, "worker1")

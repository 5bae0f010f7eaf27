"""A cluster of three servers and two workers, and what must be true of every cluster at rest.

`make` boots the five for a test that breaks things. `wait_whole` returns when nothing is left of
what was done to them: it looks at the agents, at the Swarm, at Consul and its catalogue, and at the
containers. It also takes other machines than these five.
"""

from __future__ import annotations

import json
import time

from nodeagent.core import paths
from nodeagent.machine.model import service_id
from tests.lab.clusters import cluster
from tests.lab.observers.membership import the_one_swarm
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

NODES = {
    "server-p1": "10.10.5.11",
    "server-p2": "10.10.5.12",
    "server-p3": "10.10.5.13",
    "worker-p1": "10.10.5.21",
    "worker-p2": "10.10.5.22",
}
#: An option that the machines' owner has in daemon.json, and that has to stay there.
OWNERS = {"max-concurrent-downloads": 7}
WHOLE_S = 240  # the time-out of `wait_whole`
ALIVE = 1  # serf's member status, https://pkg.go.dev/github.com/hashicorp/serf/serf#MemberStatus


def make(lab: Lab) -> list[Machine]:
    """Make and boot the five, with an option of their owner's; returns when they are ready."""
    cluster_file = cluster.cluster_file(lab, join=cluster.servers_of(NODES))
    machines = cluster.make(lab, cluster_file, NODES)
    for machine in machines:
        machine.write(str(paths.DAEMON_JSON), json.dumps(OWNERS))
        machine.boot()
    cluster.wait_ready(machines, 400)
    wait_whole(machines)
    return machines


def servers(machines: list[Machine]) -> list[Machine]:
    """Those of the machines that are servers."""
    return [machine for machine in machines if machine.name.startswith("server")]


def wait_whole(machines: list[Machine], timeout_s: float = WHOLE_S) -> str:
    """Wait until the cluster is as if nothing had ever happened to it; returns the Swarm's id.

    Raises `LabError` after `timeout_s` seconds, with the first thing that is not as it should be.
    """

    def swarm_id() -> str | Waiting:
        try:
            return assert_whole(machines)
        except (AssertionError, LabError, ValueError) as error:
            return Waiting(str(error)[:1500])

    return wait_until(swarm_id, timeout_s, "the cluster to be whole")


def assert_whole(machines: list[Machine]) -> str:
    """Return the Swarm's id if the whole cluster is as it should be at rest.

    All agents are ready, there is one Swarm of Ready nodes and one Consul, and nothing is there
    twice or left over.
    """
    assert_ready(machines)
    swarm_id = the_one_swarm(machines, None)
    listed = cluster.swarm_nodes(servers(machines)[0])
    states = {name: node["Status"] for name, node in listed.items()}
    assert set(states.values()) == {"Ready"}, states
    assert_one_consul(machines)
    for machine in machines:
        assert_registered(machine, servers(machines)[0], listed[machine.name]["ID"])
        processes = machine.sh("pgrep -x consul").split()
        assert processes == [str(cluster.consul_pid(machine))], (machine.name, processes)
    if machines[0].name in NODES:
        assert_owners(machines)
    # Once more: an agent that was killed just before the first look may still have been there.
    assert_ready(machines)
    return swarm_id


def assert_ready(machines: list[Machine]) -> None:
    """Every agent runs and reports a ready node; else the error has what the others report."""
    messages = {
        machine.name: cluster.status(machine).get("sentence", "no word from the agent")
        for machine in machines
        if not is_ready(machine)
    }
    assert not messages, messages


def assert_owners(machines: list[Machine]) -> None:
    """Each machine's daemon.json still has the option of its owner."""
    for machine in machines:
        options = json.loads(machine.read(str(paths.DAEMON_JSON)))
        assert options.items() >= OWNERS.items(), (machine.name, options)


def is_ready(machine: Machine) -> bool:
    """Whether the machine's agent runs and reports a ready node."""
    status = cluster.status(machine)
    return status.get("state") == "ready" and cluster.is_alive(machine, status["pid"])


def assert_one_consul(machines: list[Machine]) -> None:
    """All machines, and no others, are in one Consul.

    They name the same leader and see each other alive, and each server votes.
    """
    leaders = {cluster.ask_consul(machine, "status/leader") for machine in machines}
    assert len(leaders) == 1, leaders
    assert leaders != {'""'}
    first_server = servers(machines)[0]
    raft = json.loads(cluster.ask_consul(first_server, "operator/raft/configuration"))
    peers = {peer["Node"]: peer["Voter"] for peer in raft["Servers"]}
    assert peers == {server.name: True for server in servers(machines)}, peers
    catalogue = json.loads(cluster.ask_consul(first_server, "catalog/nodes"))
    nodes = sorted(node["Node"] for node in catalogue)
    assert nodes == sorted(machine.name for machine in machines), nodes
    all_alive = {machine.name: ALIVE for machine in machines}
    for machine in machines:
        members = json.loads(cluster.ask_consul(machine, "agent/members"))
        states = {member["Name"]: member["Status"] for member in members}
        assert states == all_alive, (machine.name, states)


def assert_registered(machine: Machine, server: Machine, swarm_node: str) -> None:
    """The catalogue has each service of this machine once, passing, with its Swarm node's id.

    The `server` is asked for it.
    """
    names = {"nodeagent", "docker-engine"}
    if machine.name.startswith("server"):
        names.add("swarm-manager")
    checks = json.loads(cluster.ask_consul(server, f"health/node/{machine.name}"))
    failing = {
        check["CheckID"]: check["Output"] for check in checks if check["Status"] != "passing"
    }
    assert not failing, (machine.name, failing)
    services = json.loads(cluster.ask_consul(server, f"catalog/node/{machine.name}"))["Services"]
    assert set(services) - {"consul"} == {service_id(name) for name in names}, machine.name
    for id_, service in services.items():
        registered_node = service["Meta"].get("swarm_node", swarm_node)
        assert registered_node == swarm_node, (machine.name, id_, registered_node)
    assert services[service_id("nodeagent")]["Meta"]["swarm_node"] == swarm_node


class EventLog:
    """Prints what happens, with the seconds since the beginning and the time of day."""

    def __init__(self) -> None:
        self.began = time.monotonic()

    def record(self, event: str) -> None:
        print(f"{time.monotonic() - self.began:7.1f} s  {time.strftime('%H:%M:%S')}  {event}")

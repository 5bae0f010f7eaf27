"""Machines return at another address, a worker is rebuilt, and servers leave or are demoted."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.journeys.loss.test_3_servers import follower, wait_servers
from tests.lab.clusters import cluster, servers_name
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.membership import (
    alone_in_the_swarm,
    assert_has_left,
    assert_one_swarm,
    no_trace,
    voters,
    wait_listed_ready,
)
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups
from tests.shared_cluster import HEALTHY_S

pytestmark = pytest.mark.usefixtures("whole_afterwards")

NETWORK = "/etc/systemd/network/10-host0.network"

# A manager does not stop while a connection has not finished its handshake. This one ends 18 s
# after the manager has closed its local socket: longer than the leader waits for a heartbeat.
DELAY_THE_MANAGER = f"""
import os, socket, sys, time
connection = socket.create_connection((sys.argv[1], 2377))
while os.path.exists("{paths.SWARM_CONTROL_SOCKET}"):
    time.sleep(0.1)
time.sleep(18)
"""


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with servers_name.site(lab, tmp_path_factory.mktemp("owner")) as made:
        backups.deploy(made["server1"], "worker1")
        backups.wait_stack(made.all, "worker1")
        yield made


def cut_off_and_move(machine: Machine, address: str) -> None:
    """Take its power, and give it another address; it stays off."""
    machine.kill()
    text = machine.read(NETWORK)
    machine.write(NETWORK, re.sub(r"(?m)^Address=[0-9.]+", f"Address={address}", text))
    machine.address = address


def catalogue(asked: Machine) -> dict[str, str]:
    found = json.loads(cluster.ask_consul(asked, "catalog/nodes"))
    return {each["Node"]: each["Address"] for each in found}


def peers(asked: Machine) -> dict[str, str]:
    """Consul's servers with a vote, as the leader keeps them."""
    found = json.loads(cluster.ask_consul(asked, "operator/raft/configuration"))
    return {each["Node"]: each["Address"].partition(":")[0] for each in found["Servers"]}


def listed(manager: Machine) -> list[dict[str, Any]]:
    said = manager.sh("docker node inspect $(docker node ls -q)")
    return list(json.loads(said))


def assert_all_know(machines: list[Machine]) -> None:
    """Every node is listed once, at the address that it has, by Consul, its raft and the Swarm."""
    addresses = {machine.name: machine.address for machine in machines}
    servers = {name: at for name, at in addresses.items() if name.startswith("server")}

    def known() -> bool | Waiting:
        nodes = listed(machines[0])
        in_swarm = sorted(
            (each["Description"]["Hostname"], each["Status"]["Addr"]) for each in nodes
        )
        managers = {
            each["Description"]["Hostname"]: each["ManagerStatus"]["Addr"].partition(":")[0]
            for each in nodes
            if each.get("ManagerStatus")
        }
        seen = (in_swarm, managers, catalogue(machines[0]), peers(machines[0]))
        return seen == (sorted(addresses.items()), servers, addresses, servers) or Waiting(
            str(seen)
        )

    wait_until(known, 60, "everybody to be known where it is")
    names = {machine.name for machine in machines}
    wait_listed_ready(machines[0], names)
    assert_one_swarm(machines)


def test_a_worker_keeps_its_id_and_labels_at_another_address(site: Site) -> None:
    server, worker = site["server1"], site["worker1"]
    before = cluster.swarm(worker)["NodeID"]
    server.run("docker", "node", "update", "--label-add", "rack=7", before)
    cut_off_and_move(worker, "10.10.1.41")
    worker.boot()
    cluster.wait_ready(site.all)
    assert_all_know(site.all)
    found = cluster.swarm(worker)
    assert (found["NodeID"], found["NodeAddr"]) == (before, "10.10.1.41")
    label = server.run("docker", "node", "inspect", "-f", "{{.Spec.Labels.rack}}", before)
    assert label.stdout == "7\n"
    assert "bind: cannot assign requested address" not in worker.journal("docker", "-5min")


def test_a_server_leaves_and_joins_at_another_address(site: Site) -> None:
    before, server = assert_one_swarm(site.all), site["server3"]
    cut_off_and_move(server, "10.10.1.33")
    servers_name.publish(site)
    server.boot()
    cluster.wait_ready(site.all)
    assert_all_know(site.all)
    assert assert_one_swarm(site.all) == before


def test_a_worker_rebuilt_under_its_name_waits_for_one_command(site: Site) -> None:
    server = site.servers[0]
    site.destroy(["worker1"])
    [worker] = site.make({"worker1": "10.10.0.22"})
    site.boot([worker])
    status = cluster.wait_state(worker, "blocked", "a machine named worker1 has a token already")
    assert "nodeagent secrets forget" in status["sentence"]
    server.run("nodeagent", "secrets", "forget", "worker1", "--yes")
    cluster.wait_ready([worker])
    wait_until(lambda: alone_in_the_swarm(server, worker), 180, "its old entry to go")
    assert "worker1" not in backups.labels(server), "it has none of the old machine's volumes"
    server.sh("docker node update --label-add disk=fast worker1")
    backups.wait_stack(site.all, "worker1")


def test_a_server_leaves_and_a_new_one_joins(site: Site) -> None:
    first, second, leaving = site.servers
    leaving.sh("nodeagent leave", timeout_s=120)
    assert_has_left(leaving)
    site.destroy([leaving.name])
    wait_until(lambda: no_trace(first, leaving.name), 90, "the server to be forgotten")
    assert voters(first) == [first.name, second.name]

    refused = second.run("nodeagent", "leave", check=False, timeout_s=60)
    assert (refused.returncode, "a quorum takes 2" in refused.stdout) == (Exit.BLOCKED, True)
    assert cluster.swarm_nodes(first)[second.name]["Availability"] == "Active"

    servers_name.publish(site)
    site.add("server4", "10.10.0.14")
    servers_name.publish(site)
    wait_servers(first, 3)
    assert_one_swarm(site.all)
    cluster.wait_ready(site.all)
    wait_healthy(first, HEALTHY_S)  # the last step ends the cluster, and so does not check this


@pytest.mark.ends_cluster
def test_a_demoted_manager_that_is_slow_to_stop_keeps_its_tasks(site: Site) -> None:
    first, turned = site.servers[0], follower(site)
    turned.sh("systemctl restart docker", timeout_s=120)  # its session is then with itself
    cluster.wait_ready(site.all)
    backups.wait_stack(site.all, "worker1")
    before = backups.container(turned, "web")
    settings = cluster.swarm(first)["Cluster"]["Spec"]

    def shutdowns() -> list[str]:
        """When the manager has stopped. Docker's restart has stopped it, too."""
        lines = turned.sh("journalctl -u docker -o short-unix").splitlines()
        return [line.split()[0] for line in lines if "Manager shut down" in line]

    earlier = shutdowns()
    turned.run("systemd-run", "--unit=delay", "python3", "-c", DELAY_THE_MANAGER, turned.address)
    cluster.edit_spec(turned, role="worker")
    wait_until(lambda: shutdowns() != earlier, 120, "the demotion")
    first.sh(  # once this runs, the node has also learnt what became of its other tasks
        f"docker service create --no-resolve-image --constraint=node.hostname=={turned.name} "
        f"{cluster.BOX_IMAGE} sleep 99999",
        timeout_s=120,
    )
    cluster.wait_ready(site.all)
    assert backups.container(turned, "web") == before
    assert cluster.swarm(first)["Cluster"]["Spec"] == settings

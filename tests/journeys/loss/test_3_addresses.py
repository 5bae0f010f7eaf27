"""Machines whose address has changed while they were off are back in the cluster by themselves."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.journeys.loss import servers_name
from tests.lab.clusters import cluster
from tests.lab.clusters.owners_machines import Site
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

NETWORK = "/etc/systemd/network/10-host0.network"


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

"""All servers lose Consul's data, and get it back from a snapshot."""

from __future__ import annotations

import json
from collections.abc import Sequence

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

SNAPSHOT = "/root/consul.snap"


def leader(servers: Sequence[Machine]) -> Machine:
    """Who leads Consul: 1.8 can lose the answer to another server that passes a snapshot on."""
    address = json.loads(cluster.ask_consul(servers[0], "status/leader")).partition(":")[0]
    (found,) = (machine for machine in servers if machine.address == address)
    return found


def assert_comes_back_from_a_snapshot(machines: Sequence[Machine]) -> None:
    servers = machines[:3]
    first = leader(servers)
    first.run("nodeagent", "consul", "kv", "put", "shop/prices", "kept")
    first.run("nodeagent", "consul", "snapshot", "save", SNAPSHOT)
    snapshot = cluster.inside(first, SNAPSHOT).read_bytes()
    swarm_id = assert_one_swarm(machines)
    for machine in servers:
        machine.sh(f"systemctl stop nodeagent {paths.CONSUL_UNIT}", timeout_s=60)
    for machine in servers:
        machine.sh("rm -r /var/lib/nodeagent/consul/data/*")
    for machine in servers:
        machine.run("systemctl", "start", "nodeagent")
    cluster.wait_ready(servers)
    first = leader(servers)
    cluster.inside(first, SNAPSHOT).write_bytes(snapshot)
    first.run("nodeagent", "consul", "snapshot", "restore", SNAPSHOT)

    def are_back() -> bool | Waiting:
        said = {machine.name: cluster.status(machine).get("sentence") for machine in machines}
        kept = first.run("nodeagent", "consul", "kv", "get", "shop/prices", check=False).stdout
        return kept == "kept\n" or Waiting(said)

    wait_until(are_back, 60, "the owner's key")
    cluster.wait_ready(machines)
    assert assert_one_swarm(machines) == swarm_id

"""Who is a member of the Swarm and of Consul, and who leads them, as a server sees it."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.rig.host import LabError, Waiting, wait_until
from tests.lab.rig.lab import Machine


def assert_one_swarm(machines: Iterable[Machine], nodes: set[str] | None = None) -> str:
    """All machines are in one Swarm in their roles, which is also the record's; returns its id.

    Once its managers agree: one that has just come back may elect with the others for a moment.
    """
    machines = list(machines)

    def found() -> str | Waiting:
        try:
            return the_one_swarm(machines, nodes)
        except (AssertionError, LabError) as error:
            return Waiting(str(error)[:500])

    return wait_until(found, 90, "one Swarm")


def the_one_swarm(machines: list[Machine], nodes: set[str] | None) -> str:
    servers = [machine for machine in machines if machine.name.startswith("server")]
    seen = {machine.name: cluster.swarm(machine) for machine in machines}
    assert {info["LocalNodeState"] for info in seen.values()} == {"active"}
    ids = {seen[server.name]["Cluster"]["ID"] for server in servers}
    record = json.loads(cluster.consul_kv(servers[0], "swarm/state"))
    assert ids == {record["swarm_id"]}
    for name, info in seen.items():
        assert info["ControlAvailable"] == name.startswith("server"), name
    listed = cluster.swarm_nodes(servers[0])
    assert set(listed) == (nodes or {machine.name for machine in machines})
    for machine in machines:
        assert listed[machine.name]["ID"] == seen[machine.name]["NodeID"]
    return str(record["swarm_id"])


def wait_listed_ready(manager: Machine, names: Iterable[str]) -> None:
    """Return when a manager lists all these as Ready.

    One just elected refuses to for a moment, and for another lists nodes under others' names.
    """

    def ready() -> bool | Waiting:
        try:
            listed = cluster.swarm_nodes(manager)
        except (AssertionError, LabError) as error:
            return Waiting(str(error)[:1000])
        states = {name: listed.get(name, {}).get("Status") for name in names}
        return Waiting(str(states)) if set(states.values()) != {"Ready"} else True

    wait_until(ready, 120, "every node to be Ready in the Swarm")


def entries(manager: Machine, name: str) -> list[dict[str, str]]:
    """This host's rows of `docker node ls`; it may have more than one."""
    said = manager.run("docker", "node", "ls", "--format", "{{json .}}").stdout
    rows = [json.loads(line) for line in said.splitlines()]
    return [row for row in rows if row["Hostname"] == name]


def traces(server: Machine, name: str) -> list[str]:
    """Where something of a node stands, as a server sees it."""

    def asked(path: str) -> Any:
        return json.loads(cluster.ask_consul(server, path))

    found = [f"Swarm: {row['Status']}" for row in entries(server, name)]
    found += [
        f"gossip: {each['Status']}" for each in asked("agent/members") if each["Name"] == name
    ]
    found += ["catalogue" for each in asked("catalog/nodes") if each["Node"] == name]
    tokens = [each["Description"] for each in asked("acl/tokens")]
    found += [f"token: {text}" for text in tokens if name in text.split()]
    found += [each["Name"] for each in asked("acl/policies") if each["Name"].endswith(f"-{name}")]
    keys = asked("kv/nodeagent/demo/?keys")
    return found + [key for key in keys if name in key.split("/")]


def voters(server: Machine) -> list[str]:
    found = json.loads(cluster.ask_consul(server, "operator/raft/configuration"))["Servers"]
    return sorted(each["Node"] for each in found if each["Voter"])


def message(machine: Machine) -> str:
    """What the step says."""
    return str(cluster.status(machine)["steps"]["members"]["sentence"])


def no_trace(server: Machine, name: str) -> bool | Waiting:
    found = traces(server, name)
    return Waiting(f"{found}; {message(server)}") if found else True


def alone_in_the_swarm(server: Machine, machine: Machine) -> bool | Waiting:
    """Whether the Swarm lists this machine once, under its own id, and ready."""
    rows = entries(server, machine.name)
    wanted = [(cluster.swarm(machine)["NodeID"], "Ready")]
    if [(row["ID"], row["Status"]) for row in rows] == wanted:
        return True
    return Waiting(f"{message(server)}; {rows}")


def assert_has_left(machine: Machine) -> None:
    """Its Engine runs on, and nothing of the cluster's does."""
    assert cluster.swarm(machine)["LocalNodeState"] == "inactive"
    units = (paths.AGENT_UNIT, paths.SYSTEM_ENGINE_UNIT, paths.CONSUL_UNIT)
    said = machine.sh(
        f"systemctl is-active {' '.join(units)} || systemctl is-enabled {units[0]} || :"
    )
    assert said.split() == ["inactive", "inactive", "inactive", "disabled"]
    assert machine.run("pgrep", "-x", "consul", check=False).stdout == ""
    again = machine.run("nodeagent", "leave")
    assert "this node is in no cluster" in again.stdout

"""Checks from the user's computer whether nodes may be drained, restarted or removed now.

It reads the state directly from Docker and Consul, and applies the agent's rule
(`shared/disruption.py`) locally. It therefore protects nodes of every release.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push import on_node
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.model import JsonObject, short_hostname
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption
from nodeagent.shared.disruption import FORCE_ADVICE, ClusterView, Disruption
from nodeagent.shared.volumes.mounts import SharedStorage

CLUSTER_SCRIPT = script_for(on_node.cluster_state)
STORAGE_SCRIPT = script_for(on_node.storage)
_VOTER = re.compile(r"(?m)^(\S+) +\S+ +\S+ +(?:leader|follower) +true\b")
_ALIVE_MEMBER = re.compile(r"(?m)^(\S+) +(\S+):\d+ +alive\b")


@frozen_dataclass
class ServersReport(node_state.SwarmReport):
    """One server's view of the cluster. A part is empty if its daemon is down or has no leader."""

    peers: str = ""  # the output of `consul operator raft list-peers`
    members: str = ""  # of `consul members`

    @property
    def alive_members(self) -> dict[str, str]:
        """The addresses of the nodes that are alive in Consul's gossip, by their names."""
        return dict(_ALIVE_MEMBER.findall(self.members))


@frozen_dataclass
class StorageReport:
    mounts: str
    volumes: tuple[JsonObject, ...]


def check(
    cluster: RemoteCluster, planned: Sequence[tuple[Target, Disruption]], *, is_forced: bool
) -> bool:
    """Raise RefusedError, with the fix, if one of these disruptions must not happen now.

    Each disruption is judged on its own, so call this again before each one. Returns False if the
    services could not be checked, because no manager answers. Raises HostError if no server does.
    """
    if not planned:
        return True
    report = ask_servers(cluster, cluster.servers)
    swarm = report.listing
    alive = report.alive_members
    names = {machine: _node_name(machine, alive, swarm.nodes) for machine, _ in planned}

    with_data = {each.node for each in disruption.find_local_data(swarm, {})}
    shared = {
        name: _read_shared_storage(cluster, machine)
        for machine, name in names.items()
        if name in with_data and not is_forced
    }
    view = ClusterView.of(
        voters=_VOTER.findall(report.peers),
        alive=alive,
        nodes=swarm.nodes,
        local_data=disruption.find_local_data(swarm, shared),
    )
    named = [(names[machine], each) for machine, each in planned]
    _refuse(view, named, str(cluster.directory.path), is_forced=is_forced)
    return bool(swarm.nodes)


def _refuse(
    view: ClusterView, planned: Sequence[tuple[str, Disruption]], directory: str, *, is_forced: bool
) -> None:
    """Raise RefusedError for the first quorum at risk, or else for all services together."""
    objections = [disruption.objection(view, *each, is_forced=is_forced) for each in planned]
    at_risk: list[disruption.LocalData] = []
    for objection in filter(None, objections):
        if not objection.local_data:
            raise RefusedError(objection.describe(FORCE_ADVICE))
        at_risk += objection.local_data
    if objection_to_all := disruption.data_objection(list(dict.fromkeys(at_risk))):
        raise RefusedError(objection_to_all.describe(FORCE_ADVICE, directory))


def ask_servers(cluster: RemoteCluster, servers: Sequence[Target]) -> ServersReport:
    """Ask one server after another, until both Consul and the Swarm have answered."""
    reports = []
    failure = HostError("ask", "the cluster", "it has no server")
    for server in servers:
        try:
            reports.append(node_state.read_record(cluster, server, CLUSTER_SCRIPT, ServersReport))
        except HostError as error:
            failure = error
            continue
        if reports[-1].peers and reports[-1].nodes:
            break
    if not reports:
        raise failure
    of_consul = max(reports, key=lambda report: bool(report.peers))
    of_swarm = max(reports, key=lambda report: bool(report.nodes))
    return replace(of_swarm, peers=of_consul.peers, members=of_consul.members)


def _node_name(machine: Target, alive: dict[str, str], nodes: Sequence[SwarmNode]) -> str:
    """Return a machine's name in the cluster, which may differ from its name in machines.txt."""
    addresses = {node.name: node.address for node in nodes if node.state == "ready"} | alive
    at_its_address = [name for name, address in addresses.items() if address == machine.address]
    listed_name = short_hostname(machine.name)
    return at_its_address[0] if at_its_address and listed_name not in addresses else listed_name


def read_storage(cluster: RemoteCluster, machine: Target) -> StorageReport:
    return node_state.read_record(cluster, machine, STORAGE_SCRIPT, StorageReport)


def _read_shared_storage(cluster: RemoteCluster, machine: Target) -> SharedStorage:
    """Return the machine's shared storage. If that is unknown, all its data counts as local."""
    try:
        report = read_storage(cluster, machine)
        return SharedStorage.find(report.mounts, report.volumes)
    except (HostError, KeyError, TypeError, AttributeError):
        return SharedStorage()

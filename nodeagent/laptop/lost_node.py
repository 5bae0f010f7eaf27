"""Asks the servers whether a lost node is down, and which services had data on it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import disruption
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.status import lacks_majority
from nodeagent.machine import polling
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import local_mounts

DOWN_TIMEOUT_S = 60.0  # Consul and the Swarm notice a lost machine in about half a minute
POLL_S = 3.0


@frozen_dataclass
class LostNode:
    """What the servers report about the node with this name."""

    name: str
    has_quorum: bool  # without one, their answer may be stale
    is_quorum_lost: bool  # so many servers are missing that no election can help
    is_up: bool  # it is alive in Consul's gossip, or ready in the Swarm
    is_swarm_listed: bool  # not without a leader, or in a classic Swarm
    entries: Sequence[SwarmNode]  # in the Swarm
    services: Sequence[SwarmService]  # whose data is there, by its record or else by their tasks

    @property
    def is_down(self) -> bool:
        return self.has_quorum and not self.is_up

    def describe_data(self) -> Iterator[str]:
        """Yield a line for each service that had volumes or bind mounts on the node."""
        for service in self.services:
            sources = ", ".join(mount.source for mount in local_mounts(service))
            if sources:
                yield one_line(f"{service.name} had data on {self.name}, in {sources}.")


def ask_about_lost_node(cluster: RemoteCluster, name: str) -> LostNode:
    """Ask the other servers once; raises HostError if none answers."""
    name = short_hostname(name)
    others = [server for server in cluster.servers if short_hostname(server.name) != name]
    report = disruption.ask_servers(cluster, others)
    listing = report.listing
    entries = swarm_nodes.by_name(listing.nodes, name)
    lost_ids = {entry.id for entry in entries if entry.state != swarm_nodes.READY}
    service_ids = {task.service_id for task in listing.tasks if task.node_id in lost_ids}
    locations = Locations(listing, keys_of(cluster.directory.cluster_name()), {})
    for service in listing.services:
        if location := locations.location_of_service(service):
            service_ids.discard(service.id)
            service_ids.update([service.id] if location.swarm_id in lost_ids else [])
    alive = [each for each in cluster.servers if short_hostname(each.name) in report.alive_members]
    is_ready = any(entry.state == swarm_nodes.READY for entry in entries)
    return LostNode(
        name,
        has_quorum=bool(report.peers),
        is_quorum_lost=bool(alive and not report.peers) and lacks_majority(cluster.servers, alive),
        is_up=is_ready or name in report.alive_members,
        is_swarm_listed=bool(listing.nodes),
        entries=entries,
        services=[service for service in listing.services if service.id in service_ids],
    )


def wait_until_down(cluster: RemoteCluster, name: str) -> LostNode:
    """Give the cluster time to notice that a node is down; return its last answer."""
    for waited_s in polling.attempts(cluster.clock, interval_s=POLL_S, timeout_s=DOWN_TIMEOUT_S):
        node = ask_about_lost_node(cluster, name)
        if node.is_down or node.is_quorum_lost:
            break
        if waited_s < POLL_S:
            cluster.say(f"{name}: wait for the cluster to confirm that it is down")
    return node


def confirm_down(cluster: RemoteCluster, name: str) -> LostNode:
    """Wait until the cluster reports this node as down; raises RefusedError or HostError."""
    node = wait_until_down(cluster, name)
    if node.is_down:
        return node
    if not node.has_quorum:
        recover = shell_command("nodeagent", "recover", cluster.directory.path)
        raise RefusedError(
            f"the servers have no quorum, so they cannot confirm that {name} is down: start those "
            f"that are off. If they are lost, run:",
            recover,
        )
    raise RefusedError(
        f"the cluster says that {name} is running, so nothing was changed: if you have just "
        "destroyed it, run this again in a minute"
    )

"""Asks the servers about a node that is lost or removed: whether it is down, and about its data."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop import disruption, download_backup
from nodeagent.laptop.ssh.remote_cluster import RemoteCluster
from nodeagent.laptop.ssh.remote_verbs import command_here
from nodeagent.machine import polling
from nodeagent.machine.docker.responses import parse_swarm_node, parse_swarm_service
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import local_mounts

DOWN_TIMEOUT_S = 60.0  # Consul and the Swarm each miss a machine within about half a minute
POLL_S = 3.0


@frozen_dataclass
class LostNode:
    """What the servers say of the node with one name."""

    name: str
    has_quorum: bool  # without one, their answer may be stale
    is_up: bool  # it is alive in Consul's gossip, or ready in the Swarm
    entries: Sequence[SwarmNode]  # in the Swarm
    services: Sequence[SwarmService]  # of which the Swarm remembers a task there

    @property
    def is_down(self) -> bool:
        return self.has_quorum and not self.is_up

    def describe_data(self) -> Iterator[str]:
        """Yield a line for each service that had volumes or bind mounts on the node."""
        for service in self.services:
            sources = ", ".join(mount.source for mount in local_mounts(service))
            if sources:
                yield one_line(f"{service.name} had data on {self.name}, in {sources}.")


def ask(cluster: RemoteCluster, name: str) -> LostNode:
    """Ask the other servers once; raises HostError if none answers."""
    name = short_hostname(name)
    others = [server for server in cluster.servers if short_hostname(server.name) != name]
    report = disruption.ask_servers(cluster, others)
    try:
        entries = swarm_nodes.by_name(map(parse_swarm_node, report.nodes), name)
        services = [parse_swarm_service(service) for service in report.services]
    except (KeyError, TypeError) as error:
        raise HostError("list the nodes of", "the Swarm", "unclear answer") from error
    service_ids: set[str] = set()
    for entry in entries:
        service_ids.update(report.services_of_lost_nodes.get(entry.id, ()))
    is_ready = any(entry.state == swarm_nodes.READY for entry in entries)
    return LostNode(
        name,
        has_quorum=bool(report.peers),
        is_up=is_ready or name in report.alive_members,
        entries=entries,
        services=[service for service in services if service.id in service_ids],
    )


def confirm_down(cluster: RemoteCluster, name: str) -> LostNode:
    """Wait until the cluster misses this node; raises RefusedError if it does not, or HostError."""
    is_announced = False
    for _ in polling.attempts(cluster.clock, interval_s=POLL_S, timeout_s=DOWN_TIMEOUT_S):
        node = ask(cluster, name)
        if node.is_down:
            return node
        if not is_announced:
            cluster.say(f"{name}: wait for the cluster to confirm that it is down")
            is_announced = True
    if not node.has_quorum:
        raise RefusedError(
            f"the servers have no quorum, so they cannot confirm that {name} is down: start those "
            "that are off. If they are lost, run this on one that is left: nodeagent recover"
        )
    raise RefusedError(
        f"the cluster says that {name} is running, so nothing was changed: if you have just "
        "destroyed it, run this again in a minute"
    )


def describe_backups_of(cluster: RemoteCluster, name: str, onto: str = "NODE") -> Iterator[str]:
    """Yield lines that say how the volumes of a machine that is removed get onto another one."""
    if not cluster.directory.storage_address():
        return
    together: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    with contextlib.suppress(HostError):
        for volume in download_backup.read_listing(cluster)[1].stored_volumes:
            if volume.node == name.lower() and volume.taken_at:
                users = volume.services or (f"volume/{volume.name}",)
                together.setdefault((volume.repository, users), []).append(volume.name)
    for (repository, users), names in together.items():
        subject = users[0] if names[1:] else f"volume/{names[0]}"
        yield f"To restore the last backup of {' and '.join(names)}:"
        yield f"  {command_here(cluster, 'restore', subject, '--from', repository, '--node', onto)}"

"""The cluster as `deploy` reads and changes it over SSH. All methods raise HostError."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, TypeVar

from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    RemoteCommandFailed,
    first_answer,
    listed_servers,
    run_command,
)
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.laptop.ssh.parallel import CHANGE_TIMEOUT_S, COMMAND_TIMEOUT_S
from nodeagent.laptop.volumes import volumes
from nodeagent.machine.docker import data_on_node
from nodeagent.machine.docker.responses import parse_log_lines
from nodeagent.machine.model import ABSENT, Entry, JsonObject, ResolvedPath
from nodeagent.machine.ssh.remote_node import RemoteNode
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.jobs import LOG_LINES
from nodeagent.shared.records.volume_records import LocalVolumes
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import node_report
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import LockStore
from nodeagent.shared.volumes.mounts import SharedStorage, local_mounts
from nodeagent.shared.volumes.node_paths import NodePaths, bind_sources, container_paths

if TYPE_CHECKING:
    from nodeagent.shared.reports.backup_list import BackupListing

T = TypeVar("T")
SEND_TIMEOUT_S = 900.0


@frozen_dataclass
class NodeListings(data_on_node.Listings):
    """A node's volumes and containers, and what follows from them."""

    @cached_property
    def paths(self) -> NodePaths:
        """It does not know which paths exist."""
        volumes = {each.name: each for each in map(Volume, self.volumes)}
        found = {path: ResolvedPath(real, exists=True) for path, real in self.real_paths.items()}
        return NodePaths(self.mountinfo, self.fstab, volumes, found.get)

    def report(self, paths: Collection[str], published: LocalVolumes | None) -> LocalVolumes:
        """Return the node's report. Only its agent knows the disks that should be mounted."""
        volumes, containers = self.paths.volumes, list(map(ListedContainer, self.containers))
        report = node_report.build_report(
            list(volumes.values()), containers, self.blocked, self.created, self.restored
        )
        absent = [
            disk
            for disk in (published.absent_disks if published else ())
            if disk.is_replaced or not self.paths.mount_at(disk.mount_point)
        ]
        aliases = self.paths.aliases({*paths, *container_paths(containers, volumes)})
        return replace(report, aliases=aliases, absent_disks=tuple(absent))


def read_stack_labels(cluster: RemoteCluster) -> on_node.StackLabels:
    """Ask the first manager that answers, in one call."""

    def ask(server: Target) -> on_node.StackLabels:
        return cluster.shell.node(server).call(on_node.stack_labels)

    return first_answer(ask, listed_servers(cluster))[1]


@frozen_dataclass
class DeployTarget:
    """A cluster, and the manager through which it is changed."""

    cluster: RemoteCluster
    server: Target

    def consul(self, *, is_patient: bool = True) -> LockStore:
        consul = RemoteConsul(self.cluster, self._servers, purpose="lock the stack in")
        return consul if is_patient else replace(consul, patience_s=0)

    def read_swarm(self, *about: str) -> tuple[SwarmListing, float]:
        """Return the listing, and the time on its server.

        With names of stacks or services, the tasks of all others may be missing.
        """
        return RemoteServices(self.cluster, self._servers, about).read()

    def read_records(self, locations: Locations) -> Locations:
        return volumes.with_records(self.cluster, self._servers, locations)

    def ask_nodes(
        self, locations: Locations, nodes: Collection[SwarmNode], sources: Collection[str]
    ) -> tuple[Locations, dict[str, NodeListings]]:
        """Replace these nodes' reports, which lag."""
        keys, entries = locations.keys, dict(locations.entries)
        mounts = [mount for each in locations.swarm.services for mount in local_mounts(each)]
        paths = bind_sources([*sources, *(mount.source for mount in mounts)])
        found = self.list_nodes(nodes, sources, paths)
        for name, listed in found.items():
            published = entries.get(keys.local_volumes(name), ABSENT).value
            report = listed.report(paths, json_records.parse(LocalVolumes, published))
            shared = SharedStorage.find(listed.mounts, listed.volumes)
            entries[keys.local_volumes(name)] = Entry(json_records.dump(report), 0)
            entries[keys.shared_storage(name)] = Entry(json_records.dump(shared), 0)
        return replace(locations, entries=entries), found

    def list_nodes(
        self,
        nodes: Collection[SwarmNode],
        sources: Collection[str] = (),
        paths: Collection[str] = (),
    ) -> dict[str, NodeListings]:
        """Return the listings by the node's name. A node that does not answer is left out."""
        asked = sorted(sources), sorted(paths)
        found = self._read_each(
            nodes, lambda it: it.call(data_on_node.volumes_and_containers, *asked)
        )
        return {name: NodeListings(**vars(listed)) for name, listed in found.items()}

    def examine_images(
        self,
        nodes: Collection[SwarmNode],
        requests: Mapping[str, Mapping[str, data_on_node.ImageRequest]],
        timeout_s: float,
    ) -> dict[str, data_on_node.NodeImages]:
        """Like `list_nodes`. The requests are by the node's name, and then by the service's."""

        def examine(node: RemoteNode) -> data_on_node.NodeImages:
            return node.call(data_on_node.examine_images, requests[node.name])

        return self._read_each(nodes, examine, max(timeout_s, COMMAND_TIMEOUT_S))

    def read_taken_ports(self, nodes: Collection[SwarmNode]) -> dict[str, Mapping[str, str]]:
        """Like `list_nodes`."""
        return self._read_each(nodes, lambda node: node.call(on_node.taken_ports))

    def listening_tasks(self, nodes: Collection[SwarmNode]) -> dict[str, Sequence[str]]:
        """Like `list_nodes`."""
        return self._read_each(nodes, lambda node: node.call(data_on_node.listening_tasks))

    def ask_registries(self, logins: Mapping[str, str]) -> Mapping[str, on_node.RegistryAnswer]:
        return self._manager.call(on_node.ask_registries, logins)

    def unlisted(self, nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
        return [node for node in nodes if self.cluster.machine_of(node) is None]

    def address_of(self, node: SwarmNode | None) -> str:
        """Return the address at which this computer reaches a node, or else the manager."""
        if node is None:
            return self.server.login_address
        machine = self.cluster.machine_of(node)
        return machine.login_address if machine else node.address

    def login_ports(self) -> set[int]:
        return {each.login.port for each in self.cluster.machines if each.login.port}

    def read_engine(self, network_ids: Sequence[str]) -> on_node.EngineFacts:
        return self._manager.call(on_node.engine_facts, network_ids)

    def read_releases(self, stack: str) -> Sequence[JsonObject]:
        return self._manager.call(on_node.stored_releases, stack)

    def read_log(self, task_id: str) -> str:
        """Return the last lines of a task's log with their times; "" if it cannot be read."""
        with contextlib.suppress(HostError):
            return parse_log_lines(self._manager.call(on_node.task_log, task_id, LOG_LINES))
        return ""

    def label_nodes(self, updates: Sequence[on_node.LabelUpdate]) -> on_node.SendResult:
        return self._manager.call(on_node.label_nodes, updates)

    def remove(
        self, kind: str, names: Sequence[str], node: SwarmNode | None = None
    ) -> on_node.SendResult:
        """Remove the first few, through the manager or a node that `list_nodes` has reached."""
        remote = self._node(node, CHANGE_TIMEOUT_S) if node else self._manager
        return remote.call(on_node.remove, kind, names)

    def scale_to_zero(self, service: str) -> None:
        replace(self._manager, operation="set up").call(data_on_node.scale_to_zero, service)

    def make_directories(self, node: SwarmNode, paths: Collection[str]) -> None:
        self._to_prepare(node).call(data_on_node.make_directories, list(paths))

    def hold_volume(self, node: SwarmNode, volume: data_on_node.AnonymousVolume) -> None:
        self._to_prepare(node).call(data_on_node.hold, volume)

    def carry_volume(
        self,
        node: SwarmNode,
        volume: data_on_node.AnonymousVolume,
        name: str,
        labels: Mapping[str, str],
    ) -> None:
        self._to_prepare(node).call(data_on_node.carry, volume.volume, name, labels)

    def back_up(self) -> tuple[BackupListing, BackupListing, bool]:
        """Run `backup --now`; return the backups before and after it, and whether it succeeded."""
        from nodeagent.laptop import backup  # slow to load

        server, before = backup.read_listing(self.cluster)
        try:
            run_command(self.cluster, server, "backup", "--now")
            has_succeeded = True
        except RemoteCommandFailed:
            has_succeeded = False
        return before, backup.read_listing(self.cluster)[1], has_succeeded

    def send(
        self, objects: Sequence[on_node.ObjectRequest], services: Sequence[on_node.ServiceRequest]
    ) -> on_node.SendResult:
        manager = replace(self._manager, timeout_s=SEND_TIMEOUT_S)
        return manager.call(on_node.send, objects, services)

    def _read_each(
        self,
        nodes: Collection[SwarmNode],
        read: Callable[[RemoteNode], T],
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> dict[str, T]:
        cluster, ready = self.cluster, [node for node in nodes if node.state == "ready"]
        asked = {machine: node for node in ready if (machine := cluster.machine_of(node))}
        answers = cluster.on_each(lambda it: read(self._node(asked[it], timeout_s)), list(asked))
        return {
            asked[each].name: it for each, it in answers.items() if not isinstance(it, HostError)
        }

    def _node(self, node: SwarmNode, timeout_s: float) -> RemoteNode:
        """Return a node that is in machines.txt, under its name in the Swarm."""
        machine = self.cluster.machine_of(node)
        assert machine is not None
        return replace(self.cluster.shell.node(machine, timeout_s=timeout_s), name=node.name)

    def _to_prepare(self, node: SwarmNode) -> RemoteNode:
        return replace(self._node(node, CHANGE_TIMEOUT_S), operation="prepare the data on")

    @property
    def _manager(self) -> RemoteNode:
        return self.cluster.shell.node(self.server)

    @property
    def _servers(self) -> list[Target]:
        return sorted(self.cluster.servers, key=lambda each: each != self.server)

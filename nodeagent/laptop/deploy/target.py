"""The cluster as `deploy` reads and changes it over SSH. All methods raise HostError."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Literal

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.deploy.complete.images import ImageContents, RegistryAnswer
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    RemoteCommandFailed,
    read_record,
    run_command,
)
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.laptop.ssh.parallel import CHANGE_TIMEOUT_S, COMMAND_TIMEOUT_S
from nodeagent.laptop.volumes import volumes
from nodeagent.machine.docker import data_on_node
from nodeagent.machine.model import ABSENT, Entry, JsonObject, ResolvedPath
from nodeagent.machine.ssh.remote_script import script_for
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

# `docker service logs` can hang if a node is down. Its own messages have no timestamp.
LOG_SCRIPT = (
    'timeout 10 docker service logs --raw --timestamps --tail "$2" -- "$1" 2>&1'
    " | cut -b -8000 | grep -a '^[0-9]' | sort -s -k 1,1"
)
SEND_TIMEOUT_S = 900.0

#: What a node has at a path, or in a volume. A tree of directories without a file is empty.
Contents = Literal["missing", "empty", "files"]


@frozen_dataclass
class EngineFacts:
    """What a manager reports, apart from the listing of services."""

    key: str = field(repr=False)  # without it, a digest does not help to guess a password
    networks: tuple[JsonObject, ...]  # the Swarm's, and that manager's own
    files: Mapping[str, tuple[JsonObject, ...]]  # by kind; each has a `Digest`, if that is known
    now: float
    ssh_ports: tuple[int, ...] = ()  # on which its sshd listens, if that is known
    consul_offset: int = 0
    subnet_size: int = 24  # the prefix length of a new overlay network

    @cached_property
    def network_names(self) -> dict[str, str]:
        """By the id."""
        return {network["Id"]: network["Name"] for network in self.networks}

    @cached_property
    def networks_by_name(self) -> dict[str, JsonObject]:
        """The first of each name."""
        return {network["Name"]: network for network in reversed(self.networks)}


@frozen_dataclass
class ObjectRequest:
    """A POST that creates or labels a network, a config or a secret."""

    name: str
    path: str
    body: JsonObject = field(repr=False)


@frozen_dataclass
class ServiceRequest:
    """Creates a service, or updates the one with this id if it still has the expected spec."""

    name: str
    spec: JsonObject = field(repr=False)
    id: str = ""
    expected: JsonObject | None = field(default=None, repr=False)
    login: str = field(default="", repr=False)


@frozen_dataclass
class LabelUpdate:
    """One update of a node's labels."""

    node_id: str
    labels: Mapping[str, str | None]  # None removes a label


@frozen_dataclass
class SendResult:
    count: int  # of the requests that have succeeded; the node stops after a few seconds
    error: str  # of the next one, if it has failed; the rest was not sent


@frozen_dataclass
class ImageRequest:
    """Asks a node what a service's image declares, and where it has files."""

    image: str
    login: str = field(default="", repr=False)
    may_pull: bool = False
    has_data: bool = False  # otherwise it does not matter where the image has files
    mounted: Sequence[str] = ()  # the targets of the service's mounts
    anonymous: Sequence[str] = ()  # those of them that are anonymous volumes
    service: str = ""  # if it has a running container, that container's image is meant


@frozen_dataclass
class NodeImages:
    """By the service's name. An image that the node does not have is in neither mapping."""

    found: Mapping[str, ImageContents]
    errors: Mapping[str, str]
    full_disk: str = ""  # its mount point, if an error says that there is no space


@frozen_dataclass
class AnonymousVolume:
    """A volume of a task, which may have stopped."""

    service: str
    volume: str
    target: str
    image_id: str
    is_held: bool = False  # by a container of ours
    is_stopped: bool = False


@frozen_dataclass
class Disk:
    free_bytes: int
    size_bytes: int


@frozen_dataclass
class NodeListings:
    """What `data_on_node.volumes_and_containers` returns."""

    mounts: str
    volumes: tuple[JsonObject, ...]
    containers: tuple[JsonObject, ...]
    blocked: tuple[str, ...]
    created: Mapping[str, str]
    restored: Mapping[str, str]
    #: Of the requested paths and volumes, and of the anonymous volumes.
    contents: Mapping[str, Contents] = field(default_factory=dict)
    anonymous: tuple[AnonymousVolume, ...] = ()
    #: Where the requested paths and volumes that have no files yet would get them.
    disks: Mapping[str, Disk] = field(default_factory=dict)
    mountinfo: str = ""
    fstab: str = field(default="", repr=False)
    real_paths: Mapping[str, str] = field(default_factory=dict)  # of those that have links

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


@frozen_dataclass
class TakenPorts:
    """The ports of a node that are in use, other than by the Swarm's services."""

    holders: Mapping[str, str]  # a program or a container, by `80/tcp`


@frozen_dataclass
class _RegistryAnswers:
    answers: Mapping[str, RegistryAnswer]


@frozen_dataclass
class _Releases:
    configs: tuple[JsonObject, ...]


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
        script = script_for(data_on_node.volumes_and_containers, sorted(sources), sorted(paths))
        return self._read_each(nodes, lambda _: script, NodeListings, COMMAND_TIMEOUT_S)

    def examine_images(
        self,
        nodes: Collection[SwarmNode],
        requests: Mapping[str, Mapping[str, ImageRequest]],
        timeout_s: float,
    ) -> dict[str, NodeImages]:
        """Like `list_nodes`. The requests are by the node's name, and then by the service's."""

        def script(node: str) -> str:
            own = {service: asdict(request) for service, request in requests[node].items()}
            return script_for(data_on_node.examine_images, own)

        return self._read_each(nodes, script, NodeImages, max(timeout_s, COMMAND_TIMEOUT_S))

    def read_taken_ports(self, nodes: Collection[SwarmNode]) -> dict[str, TakenPorts]:
        """Like `list_nodes`."""
        script = script_for(on_node.taken_ports)
        return self._read_each(nodes, lambda _: script, TakenPorts, COMMAND_TIMEOUT_S)

    def ask_registries(self, logins: Mapping[str, str]) -> Mapping[str, RegistryAnswer]:
        """Ask through the manager's Engine. `logins` lists each image with its login."""
        script = script_for(on_node.ask_registries, logins)
        return read_record(self.cluster, self.server, script, _RegistryAnswers).answers

    def unlisted(self, nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
        return [node for node in nodes if self.cluster.machine_of(node) is None]

    def login_ports(self) -> set[int]:
        return {each.login.port for each in self.cluster.machines if each.login.port}

    def read_engine(self, network_ids: Sequence[str]) -> EngineFacts:
        script = script_for(on_node.engine_facts, network_ids)
        return read_record(self.cluster, self.server, script, EngineFacts)

    def read_releases(self, stack: str) -> Sequence[JsonObject]:
        script = script_for(on_node.stored_releases, stack)
        return read_record(self.cluster, self.server, script, _Releases).configs

    def read_log(self, task_id: str) -> str:
        """Return the last lines of a task's log with their times; "" if it cannot be read."""
        with contextlib.suppress(HostError):
            arguments = (self.server.ssh, LOG_SCRIPT, task_id, str(LOG_LINES))
            return self.cluster.shell.call(*arguments, timeout_s=COMMAND_TIMEOUT_S).output
        return ""

    def label_nodes(self, updates: Sequence[LabelUpdate]) -> SendResult:
        script = script_for(on_node.label_nodes, list(map(asdict, updates)))
        return read_record(self.cluster, self.server, script, SendResult)

    def remove(self, kind: str, names: Sequence[str], node: SwarmNode | None = None) -> SendResult:
        """Remove the first few, through the manager or a node that `list_nodes` has reached."""
        machine = self.cluster.machine_of(node) if node else self.server
        assert machine is not None
        timeout_s = CHANGE_TIMEOUT_S if node else COMMAND_TIMEOUT_S
        script = script_for(on_node.remove, kind, names)
        return read_record(self.cluster, machine, script, SendResult, timeout_s=timeout_s)

    def scale_to_zero(self, service: str) -> None:
        script = 'docker service scale --detach "$1=0"'
        self.cluster.shell.run(self.server.ssh, script, service, timeout_s=COMMAND_TIMEOUT_S)

    def make_directories(self, node: SwarmNode, paths: Collection[str]) -> None:
        """Create them for root, as the Engine does for Compose."""
        script = shlex.join(["mkdir", "--parents", "--", *paths])
        self._run_on(node, f"umask 022 && {script}")

    def hold_volume(self, node: SwarmNode, volume: AnonymousVolume) -> None:
        """Keep the Engine from removing an anonymous volume, until it is carried."""
        self._run_on(node, "python3 -", script_for(data_on_node.hold, asdict(volume)))

    def carry_volume(
        self, node: SwarmNode, volume: AnonymousVolume, name: str, labels: Mapping[str, str]
    ) -> None:
        """Move the files of an anonymous volume to a named one; with "", only release it."""
        script = script_for(data_on_node.carry, volume.volume, name, labels)
        self._run_on(node, "python3 -", script)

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
        self, objects: Sequence[ObjectRequest], services: Sequence[ServiceRequest]
    ) -> SendResult:
        script = script_for(on_node.send, list(map(asdict, objects)), list(map(asdict, services)))
        return read_record(self.cluster, self.server, script, SendResult, timeout_s=SEND_TIMEOUT_S)

    def _run_on(self, node: SwarmNode, script: str, stdin: str = "") -> None:
        machine = self.cluster.machine_of(node)
        assert machine is not None
        shell = self.cluster.shell
        answer = shell.call(machine.ssh, script, stdin=stdin.encode(), timeout_s=CHANGE_TIMEOUT_S)
        if answer.exit_code != 0:
            raise HostError("prepare the data on", node.name, one_line(answer.last_line[:200]))

    def _read_each(
        self,
        nodes: Collection[SwarmNode],
        script_of: Callable[[str], str],
        record_type: type[json_records.Record],
        timeout_s: float,
    ) -> dict[str, json_records.Record]:
        cluster, ready = self.cluster, [node for node in nodes if node.state == "ready"]
        names = {machine: node.name for node in ready if (machine := cluster.machine_of(node))}

        def read(machine: Target) -> json_records.Record:
            script = script_of(names[machine])
            return read_record(cluster, machine, script, record_type, timeout_s=timeout_s)

        answers = cluster.on_each(read, list(names)).items()
        return {names[each]: it for each, it in answers if not isinstance(it, HostError)}

    @property
    def _servers(self) -> list[Target]:
        return sorted(self.cluster.servers, key=lambda each: each != self.server)

"""The cluster as `deploy` reads and changes it over SSH. All methods raise HostError."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, field, replace
from functools import partial

from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.laptop import backup, volumes
from nodeagent.laptop.deploy import on_node
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, RemoteCommandFailed, run_command
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.laptop.ssh.parallel import CHANGE_TIMEOUT_S, COMMAND_TIMEOUT_S
from nodeagent.machine.model import Entry, JsonObject
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.reports.backup_list import BackupListing
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import node_report
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import LockStore
from nodeagent.shared.volumes.mounts import SharedStorage

# `docker service logs` can hang if a node is down.
LOG_SCRIPT = 'timeout 10 docker service logs --raw --tail 10 -- "$1" 2>&1'
VOLUMES_SCRIPT = script_for(on_node.volumes_and_containers)
MAX_LOG_LINE = 1000  # more than is printed; searching a long line for secrets can take minutes
SEND_TIMEOUT_S = 900.0

NodeVolumes = dict[str, Sequence[JsonObject]]  # the entries of `GET /volumes`, by the node's name


@frozen_dataclass
class EngineFacts:
    """What a manager reports, apart from the listing of services."""

    key: str = field(repr=False)  # without it, a digest does not help to guess a password
    api_version: str
    networks: tuple[JsonObject, ...]  # the Swarm's, and that manager's own
    files: Mapping[str, tuple[JsonObject, ...]]  # by kind; each has a `Digest`, if that is known
    images: Mapping[str, JsonObject]  # the registries' answers
    now: float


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
class SendResult:
    count: int  # of the requests that have succeeded
    error: str  # of the next one; the rest was not sent


@frozen_dataclass
class NodeListings:
    """What `on_node.volumes_and_containers` returns."""

    mounts: str
    volumes: tuple[JsonObject, ...]
    containers: tuple[JsonObject, ...]
    blocked: tuple[str, ...]
    created: Mapping[str, str]
    restored: Mapping[str, str]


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

    def read_swarm(self) -> tuple[SwarmListing, float]:
        """Return the listing, and the time on its server."""
        return RemoteServices(self.cluster, self._servers).read()

    def read_records(self, locations: Locations) -> Locations:
        return volumes.with_records(self.cluster, self._servers, locations)

    def ask_nodes(
        self, locations: Locations, nodes: Collection[SwarmNode]
    ) -> tuple[Locations, NodeVolumes]:
        """Replace these nodes' reports, which lag, and which earlier releases do not send."""
        keys, entries, found = locations.keys, dict(locations.entries), NodeVolumes()
        for name, listed in self.list_nodes(nodes).items():
            report = node_report.build_report(
                [Volume(each) for each in listed.volumes],
                [ListedContainer(each) for each in listed.containers],
                listed.blocked,
                listed.created,
                listed.restored,
            )
            shared = SharedStorage.find(listed.mounts, listed.volumes)
            entries[keys.local_volumes(name)] = Entry(json_records.dump(report), 0)
            entries[keys.shared_storage(name)] = Entry(json_records.dump(shared), 0)
            found[name] = listed.volumes
        return replace(locations, entries=entries), found

    def list_nodes(self, nodes: Collection[SwarmNode]) -> dict[str, NodeListings]:
        """Return the listings by the node's name. A node that does not answer is left out."""
        cluster, ready = self.cluster, [node for node in nodes if node.state == "ready"]
        names = {machine: node.name for node in ready if (machine := cluster.machine_of(node))}
        read = partial(
            node_state.read_record, cluster, script=VOLUMES_SCRIPT, record_type=NodeListings
        )
        answers = cluster.on_each(read, list(names)).items()
        return {names[each]: it for each, it in answers if not isinstance(it, HostError)}

    def unlisted(self, nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
        return [node for node in nodes if self.cluster.machine_of(node) is None]

    def read_engine(self, logins: Mapping[str, str], network_ids: Sequence[str]) -> EngineFacts:
        script = script_for(on_node.engine_facts, logins, network_ids)
        return node_state.read_record(self.cluster, self.server, script, EngineFacts)

    def read_releases(self, stack: str) -> Sequence[JsonObject]:
        script = script_for(on_node.stored_releases, stack)
        return node_state.read_record(self.cluster, self.server, script, _Releases).configs

    def read_log(self, task_id: str) -> list[str]:
        """Return the last lines of a task's log; none if it cannot be read."""
        with contextlib.suppress(HostError):
            shell = self.cluster.shell
            log = shell.call(self.server.ssh, LOG_SCRIPT, task_id, timeout_s=COMMAND_TIMEOUT_S)
            lines = [line[:MAX_LOG_LINE] for line in log.output.splitlines()]
            return redact("\n".join(lines)).splitlines()
        return []

    def run(self, script: str) -> None:
        self.cluster.shell.run(self.server.ssh, script, timeout_s=COMMAND_TIMEOUT_S)

    def run_docker(self, *words: str, node: SwarmNode | None = None) -> None:
        """Run Docker's client on the manager, or on a node that `list_nodes` has reached."""
        machine = self.cluster.machine_of(node) if node else self.server
        assert machine is not None
        script = shlex.join(["docker", *words])
        self.cluster.shell.run(
            machine.ssh, script, timeout_s=CHANGE_TIMEOUT_S if node else COMMAND_TIMEOUT_S
        )

    def back_up(self) -> tuple[BackupListing, BackupListing, bool]:
        """Run `backup --now`; return the backups before and after it, and whether it succeeded."""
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
        return node_state.read_record(
            self.cluster, self.server, script, SendResult, timeout_s=SEND_TIMEOUT_S
        )

    @property
    def _servers(self) -> list[Target]:
        return sorted(self.cluster.servers, key=lambda each: each != self.server)

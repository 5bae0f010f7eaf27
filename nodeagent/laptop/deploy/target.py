"""The cluster as `deploy` reads and changes it over SSH. All methods raise HostError."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import IO

from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import redact
from nodeagent.laptop import volumes
from nodeagent.laptop.deploy import on_node, versions
from nodeagent.laptop.deploy.stack import Stack
from nodeagent.laptop.deploy.versions import StoredFiles
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S
from nodeagent.machine.docker.cli import DockerCli
from nodeagent.machine.model import Entry, JsonObject
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import node_report
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import LockStore
from nodeagent.shared.volumes.mounts import SharedStorage

DIAL_SCRIPT = "exec docker system dial-stdio"
# `docker service logs` can hang if a node is down.
LOG_SCRIPT = 'timeout 10 docker service logs --raw --tail 10 -- "$1" 2>&1'
VOLUMES_SCRIPT = script_for(on_node.volumes_and_containers)


@frozen_dataclass
class _NodeListings:
    """What `on_node.volumes_and_containers` returns."""

    mounts: str
    volumes: tuple[JsonObject, ...]
    containers: tuple[JsonObject, ...]
    blocked: tuple[str, ...]
    created: Mapping[str, str]
    restored: Mapping[str, str]


@frozen_dataclass
class DeployTarget:
    """A cluster, and the manager through which it is changed."""

    cluster: RemoteCluster
    server: Target
    docker: DockerCli

    def consul(self, *, is_patient: bool = True) -> LockStore:
        consul = RemoteConsul(self.cluster, self._servers, purpose="lock the stack in")
        return consul if is_patient else replace(consul, patience_s=0)

    def read_swarm(self) -> tuple[SwarmListing, float]:
        """Return the listing, and the time on its server."""
        return RemoteServices(self.cluster, self._servers).read()

    def read_records(self, locations: Locations) -> Locations:
        return volumes.with_records(self.cluster, self._servers, locations)

    def ask_nodes(self, locations: Locations, nodes: Collection[SwarmNode]) -> Locations:
        """Replace these nodes' reports, which lag, and which earlier releases do not send."""
        cluster, keys = self.cluster, locations.keys
        ready = [node for node in nodes if node.state == "ready"]
        names = {machine: node.name for node in ready if (machine := cluster.machine_of(node))}
        read = partial(
            node_state.read_record, cluster, script=VOLUMES_SCRIPT, record_type=_NodeListings
        )
        entries = dict(locations.entries)
        for machine, listed in cluster.on_each(read, list(names)).items():
            if isinstance(listed, HostError):
                continue
            report = node_report.build_report(
                [Volume(each) for each in listed.volumes],
                [ListedContainer(each) for each in listed.containers],
                listed.blocked,
                listed.created,
                listed.restored,
            )
            shared = SharedStorage.find(listed.mounts, listed.volumes)
            entries[keys.local_volumes(names[machine])] = Entry(json_records.dump(report), 0)
            entries[keys.shared_storage(names[machine])] = Entry(json_records.dump(shared), 0)
        return replace(locations, entries=entries)

    def unlisted(self, nodes: Sequence[SwarmNode]) -> list[SwarmNode]:
        return [node for node in nodes if self.cluster.machine_of(node) is None]

    def read_stored_files(self) -> StoredFiles:
        return node_state.read_record(self.cluster, self.server, versions.SCRIPT, StoredFiles)

    def read_log(self, task_id: str) -> list[str]:
        """Return the last lines of a task's log; none if it cannot be read."""
        with contextlib.suppress(HostError):
            shell = self.cluster.shell
            log = shell.call(self.server.ssh, LOG_SCRIPT, task_id, timeout_s=COMMAND_TIMEOUT_S)
            return redact(log.output).splitlines()
        return []

    def run(self, script: str) -> None:
        self.cluster.shell.run(self.server.ssh, script, timeout_s=COMMAND_TIMEOUT_S)

    def run_docker(self, *words: str) -> None:
        self.run(shlex.join(["docker", *words]))

    def deploy_stack(self, stack: Stack) -> str:
        """Run `docker stack deploy`, and return its warnings; raises DockerRefuses."""

        def dial(stream: IO[bytes]) -> None:
            self.cluster.shell.attach(self.server.ssh, DIAL_SCRIPT, stdin=stream, output=stream)

        return self.docker.stack_deploy(stack.name, stack.files.copies(), dial)

    @property
    def _servers(self) -> list[Target]:
        return sorted(self.cluster.servers, key=lambda each: each != self.server)

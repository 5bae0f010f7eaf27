"""Restores a whole cluster from a backup. Every new server runs this, and one does the work.

1. A server claims the empty Consul and restores its snapshot. That also restores the claim under
   which the backup was taken, which tells all servers that they must not continue yet.
2. A server claims the rest of the work. It fetches the services' images, joins the surviving
   workers to Consul, makes its Engine the only manager of the restored Swarm, and removes the
   former managers.
3. It marks the restore as complete. The agents continue as on any new machine of a running cluster.
4. For one day, new machines inherit the labels and the volumes of the lost nodes
   (replacements.py). `_next_volume_changes` chooses the snapshots of those volumes.

A rehearsal drops the addresses of the former nodes before anything can use them, because those
nodes are still running. It starts the Swarm only once the firewall confines its containers.

The code is built like a step: each round starts from the current state, so it can be killed at any
point. The agent starts it, and shows what it is waiting for (agent/steps/quorum.py).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from nodeagent.agent.converge.changes import (
    Change,
    RemoveFile,
    RemoveTree,
    WriteFile,
    fetch_from_servers,
)
from nodeagent.agent.converge.cluster_changes import (
    DeleteKeys,
    DeregisterFormerNode,
    LeaveSwarm,
    RemoveSwarmNode,
    SetSwarmNode,
    UpdateRecord,
)
from nodeagent.agent.converge.cycle import Apply
from nodeagent.agent.converge.plan import Plan, block, change, done, wait
from nodeagent.agent.converge.retirement import RetireAllJobs
from nodeagent.agent.features import ports
from nodeagent.agent.features.cluster_backups import backup_job, image_backups
from nodeagent.agent.features.cluster_backups.replacements import assign_replacements
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer import awaited, restore_coordinator
from nodeagent.agent.steps import quorum, swarm_mode
from nodeagent.core import json_records, paths, port_numbers
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import version_numbers
from nodeagent.core.redaction import safe_line
from nodeagent.machine import polling
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.image_store.directories import unpack_directories
from nodeagent.machine.image_store.references import directory_digests
from nodeagent.machine.model import ABSENT, Entries, Entry, Member, Op, SwarmInfo, Token
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import swarm_nodes
from nodeagent.shared.backups import (
    backup_names,
    backup_volumes,
    contents,
    rehearsal,
    restore_advice,
    restore_states,
)
from nodeagent.shared.backups.backed_up_services import of_backup
from nodeagent.shared.backups.choice import (
    Chooser,
    Selection,
    alternatives_for_missing,
    end_for_volumes,
)
from nodeagent.shared.backups.restore_source import check_cluster, newer_keys
from nodeagent.shared.fixes import in_words, safe
from nodeagent.shared.records.backup_records import (
    BackupClaim,
    BackupIndex,
    ClaimedWork,
    FormerNode,
    RestoreProgress,
    RestoreRecord,
    StoredBackup,
)
from nodeagent.shared.records.encryption_records import Tunnels
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.reports import backup_list
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.spec.address import node_address
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

KNOCK_S = 0.5  # long enough for several knocks, in case one is lost
MIN_INTERVAL_S = 0.2  # between two rounds
MAX_INTERVAL_S = 15.0
BACKOFF_FACTOR = 0.02  # the interval grows by this fraction of the time since the start
JOIN_TIMEOUT_S = 120.0  # for all new machines to join, before a volume is given to any of them
# How long to wait for the surviving workers. A worker's Consul may cache for 30 s that the empty
# cluster did not know its token.
WORKERS_TIMEOUT_S = 60.0
IMAGES_TIMEOUT_S = 300.0  # half of the time for which `restore` waits for a node


@frozen_dataclass
class ClusterRestoreState:
    """What a server observes of the cluster that is being restored."""

    node: str
    address: str
    now: float
    entries: Entries  # the cluster's keys in Consul
    members: tuple[Member, ...]  # the live ones
    awaits_restore: bool  # this server has `restore` in its spec, and was never in a Swarm
    has_begun_swarm: bool  # its Engine may have a Swarm from the backup: paths.RESTORING
    catalogue: Mapping[str, str] = field(default_factory=dict)  # Consul's node ids by name
    tokens: Mapping[str, Token] = field(default_factory=dict)
    swarm: SwarmInfo | None = None  # None: the Engine does not answer
    swarm_nodes: tuple[SwarmNode, ...] = ()  # empty unless the Engine is a manager

    def entry(self, key: str) -> Entry:
        return self.entries.get(key, ABSENT)

    def is_alive(self, node: str) -> bool:
        return any(member.name == node for member in self.members)


# -- Changes


@frozen_dataclass
class RestoreConsul:
    """Replace all of Consul's data by the backup's snapshot."""

    tools: BackupTools
    backup: contents.Backup

    def __str__(self) -> str:
        return "restore Consul's data"

    def apply(self, _host: Host) -> None:
        self.tools.restore_consul(self.backup.consul)


@frozen_dataclass
class RegisterMembers:
    """Register the new machines again: the snapshot removed them from the catalogue and DNS."""

    tools: BackupTools
    members: tuple[Member, ...]

    def __str__(self) -> str:
        return "enter the new machines in Consul's catalogue"

    def apply(self, _host: Host) -> None:
        for member in self.members:
            with contextlib.suppress(HostError):  # then Consul's leader does it, a minute later
                self.tools.register_member(member)


@frozen_dataclass
class FetchImages:
    """Get the services' images before their tasks start, which a restart policy may allow once.

    The restore does not depend on it: the storage's credentials in the backup may be outdated. The
    servers fetch what is left later, with the images of earlier releases.
    """

    spec: NodeSpec
    services: tuple[SwarmService, ...] = field(repr=False)

    def __str__(self) -> str:
        return "fetch the services' images from the storage"

    def apply(self, host: Host) -> None:
        images = image_backups.images_of_services(self.services)
        causes = image_backups.fetch(self.spec, host, images, timeout_s=IMAGES_TIMEOUT_S)
        for cause in dict.fromkeys(causes.values()):
            log.warning("%s", cause)
        mounted = {digest for each in self.services for digest in directory_digests(each.spec)}
        try:  # this server gets the first tasks, before its agent has seen the services
            unpack_directories(sorted(mounted.intersection(images) - causes.keys()), ())
        except OSError as error:
            log.warning("%s", error)


@frozen_dataclass
class RejoinWorkers:
    """Join the live workers at these addresses to Consul: they know none of the new servers."""

    tools: BackupTools
    addresses: tuple[str, ...]

    def __str__(self) -> str:
        return "join the surviving workers to Consul"

    def apply(self, host: Host) -> None:
        present = {member.address for member in host.consul.members() if member.alive}
        absent = set(self.addresses) - present
        for address in self.tools.reachable_addresses(absent, port_numbers.CONSUL_GOSSIP_PORT):
            with contextlib.suppress(HostError):  # the address now belongs to another cluster
                host.consul.join(address)


@frozen_dataclass
class RestoreSwarm:
    """Start the Swarm, once the Engines of the surviving workers try to connect to this server.

    A Swarm gives up the tasks of any node that it has not heard from in its first 30 s (swarmkit
    manager/dispatcher, `markNodesUnknown`).
    """

    tools: BackupTools
    backup: contents.Backup
    address: str
    restores: tuple[VolumeRestore, ...] = ()  # the volume restores that services must wait for
    is_isolated: bool = False  # it is a rehearsal, in which some services must not start

    def __str__(self) -> str:
        return "restore the Swarm"

    def apply(self, host: Host) -> None:
        assert self.backup.store is not None
        worker_ids = {node.consul_id for node in self.backup.manifest.nodes if not node.is_server}
        live_members = [member for member in host.consul.members() if member.alive]
        survivors = [member.address for member in live_members if member.node_id in worker_ids]
        self.tools.wait_for_connections(self.address, survivors, WORKERS_TIMEOUT_S)
        directory = swarm_mode.data_root(host) / "swarm"
        swarm_spec = self.backup.listed["swarm"]["Spec"]
        services = self.backup.services.values()
        store = restore_coordinator.with_holds(self.backup.store, services, self.restores)
        if self.is_isolated:
            store = rehearsal.with_blocks(store, self.backup)
        self.tools.restore_swarm(directory, store, swarm_spec, self.address)


@frozen_dataclass
class FinishRestore:
    """Release the claim and let all nodes continue, unless another server has taken it over."""

    tools: BackupTools
    spec: NodeSpec
    restored: RestoreRecord
    entries: Entries = field(repr=False)  # as they were read
    backup: contents.Backup = field(repr=False)

    def __str__(self) -> str:
        return "mark the restore as complete for all nodes"

    def apply(self, host: Host) -> None:
        keys = KvKeys(self.spec.key_prefix)
        restored = replace(self.restored, is_done=True)
        claim_index = self.entries[keys.backup_claim].index
        index = self._first_index(host)
        services = of_backup(index.backups[0].name, self.backup.services.values())
        host.consul.transact(
            Op("cas", keys.backup_claim, json_records.dump(BackupClaim()), index=claim_index),
            Op("set", keys.restored, json_records.dump(restored)),
            Op("set", keys.backup_index, json_records.dump(index)),
            Op("set", keys.backed_up_services, json_records.dump(services)),
        )

    def _first_index(self, host: Host) -> BackupIndex:
        """Store the restored file as the new cluster's first backup, and return the index.

        It counts as sent, because it came from outside the cluster.
        """
        sha256, taken_at = self.restored.sha256, self.restored.taken_at
        name = backup_names.file_name(self.spec.cluster, taken_at, sha256)
        path = paths.BACKUPS / name
        host.files.make_private_directory(paths.BACKUPS)
        host.web.fetch(str(paths.RESTORE_FILES / sha256), path, sha256, lambda: None)
        first = StoredBackup(name, sha256, self.tools.size(path), is_sent=True)
        return BackupIndex((first,), taken_at=taken_at, sent_at=taken_at)


# -- Rounds


def observe(spec: NodeSpec, host: Host) -> ClusterRestoreState:
    engine = host.engine.info()
    swarm = engine.swarm if engine else None
    is_manager = swarm is not None and swarm.is_manager and swarm.state == "active"
    return ClusterRestoreState(
        node=host.network.hostname(),
        address=node_address(spec, host),
        now=host.clock.now(),
        entries=host.consul.get(spec.key_prefix),
        members=tuple(member for member in host.consul.members() if member.alive),
        awaits_restore=quorum.needs_restore(spec, host),
        has_begun_swarm=host.files.exists(paths.RESTORING),
        catalogue=host.consul.node_ids(),
        tokens=host.consul.tokens() if spec.is_secured else {},
        swarm=swarm,
        swarm_nodes=host.engine.swarm_nodes() if is_manager else (),
    )


@dataclass
class Restorer:
    """Runs the rounds of a cluster restore, and caches the decrypted backup."""

    host: Host
    tools: BackupTools
    apply: Apply
    _backup: tuple[str, contents.Backup] | None = None  # with its SHA-256

    def run(self, read_spec: Callable[[], NodeSpec]) -> None:
        """Run rounds until nothing is left to do or to wait for."""
        clock = self.host.clock
        began = clock.monotonic()
        while True:
            plan = self.run_round(read_spec())
            if plan.is_done and not plan.is_pending:
                return
            if not plan.changes:
                clock.wait(
                    min(
                        MIN_INTERVAL_S + BACKOFF_FACTOR * (clock.monotonic() - began),
                        MAX_INTERVAL_S,
                    )
                )

    def run_round(self, spec: NodeSpec) -> Plan:
        """Apply the changes of one plan, report the progress to the agent, and return the plan."""
        try:
            plan = self._plan(spec, observe(spec, self.host))
            for planned in plan.changes:
                self._report_progress(RestoreProgress(f"this server to {planned}"))
                self.apply(planned, self.host)
        except HostError as error:
            plan = wait("a retry after a transient error", private=f": {error}")
        except RefusedError as error:
            plan = block(error.problem, fix=error.fix)
        if not plan.changes:
            message = plan.blocked or plan.waits_for or plan.summary
            self._report_progress(RestoreProgress(message, plan.fix, plan.is_done))
        return plan

    def _report_progress(self, progress: RestoreProgress) -> None:
        """Write the progress file for the agent. "Done" is final, as the agent then continues."""
        files = self.host.files
        reported = RestoreProgress.parse(files.read(paths.RESTORE_PROGRESS))
        if progress != reported and not reported.is_done:
            files.write(paths.RESTORE_PROGRESS, json_records.dump(progress), 0o600)

    def _plan(self, spec: NodeSpec, state: ClusterRestoreState) -> Plan:
        """Return the plan for the restore's current phase; raises RefusedError and HostError."""
        keys = KvKeys(spec.key_prefix)
        restored = RestoreRecord.parse(state.entry(keys.restored).value)
        claim = BackupClaim.parse(state.entry(keys.backup_claim).value)
        has_data = swarm_mode.cluster_mode_key(spec) in state.entries
        is_restored = (
            restored is not None and restored.is_done and restored.sha256 == spec.restore.sha256
        )
        if not state.awaits_restore or is_restored or (has_data and not claim.work):
            return self._plan_cleanup(spec, state, restored)
        backup = self._open_backup(spec, state)
        # A running cluster is taking a backup.
        if has_data and claim.backup_id != backup.manifest.id:
            return self._plan_cleanup(spec, state, restored)
        work: ClaimedWork = "restore swarm" if has_data else "restore consul"
        if claim.work != work or claim.node != state.node:
            return self._plan_claim(spec, state, backup, claim, work)
        if not has_data:
            return change(RestoreConsul(self.tools, backup))
        return self._plan_swarm_restore(spec, state, backup, restored)

    def _open_backup(self, spec: NodeSpec, state: ClusterRestoreState) -> contents.Backup:
        """Return the backup that the spec specifies; raises RefusedError and HostError."""
        sha256 = spec.restore.sha256 or ""
        if self._backup is None or self._backup[0] != sha256:
            servers = [member.address for member in state.members if member.server]
            self._backup = (
                sha256,
                _open_on_server(spec, self.host, self.tools, servers),
            )
            for line in backup_list.describe_backup(self._backup[1]):
                log.info("%s", line)
        return self._backup[1]

    def _plan_claim(
        self,
        spec: NodeSpec,
        state: ClusterRestoreState,
        backup: contents.Backup,
        claim: BackupClaim,
        work: ClaimedWork,
    ) -> Plan:
        """Claim the next phase, unless a live server holds it or the old Swarm is still running."""
        if claim.work == work and state.is_alive(claim.node):
            return wait(f"{claim.node} to restore the cluster from its backup")
        if backup.store is not None:
            servers = {node.address for node in _former_nodes(spec, backup) if node.is_server} - {
                ""
            }
            self._knock(spec, servers)
            servers |= {member.address for member in state.members if member.server}
            live_managers = self.tools.managers_among(
                servers - {state.address}, backup.store.swarm_id
            )
            if live_managers:
                return block(
                    f"the backup's Swarm still has a manager, at {min(live_managers)}, and two "
                    "would fight over its workers",
                    fix="continue from that server with `nodeagent recover`, or power it off "
                    "permanently",
                )
        key = KvKeys(spec.key_prefix).backup_claim
        own_claim = json_records.dump(BackupClaim(work, state.node, backup.manifest.id, state.now))
        return change(
            UpdateRecord(
                key, own_claim, state.entry(key).index, f"take the cluster's claim to {work}"
            )
        )

    def _knock(self, spec: NodeSpec, addresses: Collection[str]) -> None:
        """Knock on servers with filtered ports, which would otherwise appear to be gone."""
        if spec.is_secured and addresses:
            keys = ports.gossip_keys(spec, self.host)
            for _ in polling.attempts(self.host.clock, interval_s=0.2, timeout_s=KNOCK_S):
                self.host.network.knock_ports(keys, tuple(addresses))

    def _plan_swarm_restore(
        self,
        spec: NodeSpec,
        state: ClusterRestoreState,
        backup: contents.Backup,
        restored: RestoreRecord | None,
    ) -> Plan:
        """Plan everything between restoring Consul's snapshot and letting the first node join."""
        key = KvKeys(spec.key_prefix).restored
        former = _stale_catalogue_nodes(spec, state, backup)
        if former:
            return change(*map(DeregisterFormerNode, former))
        sha256, nodes = spec.restore.sha256 or "", _former_nodes(spec, backup)
        records = ClusterRecords(KvKeys(spec.key_prefix), state.entries, {})
        if restored is None or (restored.sha256, restored.node) != (sha256, state.node):
            manifest = backup.manifest
            restored = RestoreRecord(
                sha256,
                manifest.taken_at,
                state.now,
                state.node,
                state.address,
                False,
                nodes,
                workers=tuple(node.swarm_node_id for node in manifest.nodes if not node.is_server),
                stopped=tuple(name for name, each in backup.services.items() if each.is_stopped),
            )
            reason = "publish the address of the restored Swarm's manager to the workers"
            return change(
                RegisterMembers(self.tools, state.members),
                *_forget_tunnels(spec, records),
                *_await_volumes(spec, records, backup, state.now),
                UpdateRecord(key, json_records.dump(restored), state.entry(key).index, reason),
            )
        workers = _workers_addresses(nodes)
        finish = FinishRestore(self.tools, spec, restored, state.entries, backup)
        if backup.store is None:
            return change(RejoinWorkers(self.tools, workers), finish)
        swarm = state.swarm
        if swarm is None:
            return wait("docker.service to answer on its socket")
        if swarm.state == "inactive":
            if spec.is_isolated and not ports.diff(spec, ports.observe(spec, self.host)).is_done:
                return wait("the firewall that isolates the rehearsal's containers")
            restores = tuple(records.unchosen)
            return change(
                *_fetch_images(spec, backup),
                WriteFile(paths.RESTORING, "", 0o600),
                RejoinWorkers(self.tools, workers),
                RestoreSwarm(self.tools, backup, state.address, restores, spec.is_isolated),
            )
        return _swarm_obstacle(state, swarm, backup.store.swarm_id) or change(
            awaited.BlockVolumes(tuple(awaited.observe(spec, self.host).awaited)),
            *_activate_own_node(state, swarm),
            *_remove_former_managers(state, swarm),
            finish,
        )

    def _plan_cleanup(
        self, spec: NodeSpec, state: ClusterRestoreState, restored: RestoreRecord | None
    ) -> Plan:
        """Plan the work in the running cluster: clean up, and replace the missing nodes."""
        if state.has_begun_swarm:
            if restored is not None and restored.node == state.node:
                return change(RemoveFile(paths.RESTORING))
            reason = "another server has restored it while this one was away"
            return change(LeaveSwarm(reason), RemoveFile(paths.RESTORING))
        self._report_progress(RestoreProgress("the cluster runs", is_done=True))
        if self.host.files.exists(paths.RESTORE_FILES):
            return change(RemoveTree(paths.RESTORE_FILES))
        records = ClusterRecords.read(spec, self.host)
        if restored is None or not (restored.unassigned or records.unchosen):
            return done("no node is missing")
        if quorum.assigning_server(restored, state.members) != state.node:
            return done("another server assigns replacements for the missing nodes")
        changes = assign_replacements(
            spec, state.entries, state.members, state.tokens, restored, state.now
        ) or _next_volume_changes(spec, self.host, records, restored)
        if changes:
            return change(*changes)
        # This is not a change of the plan, because that would be logged every few seconds for a
        # day.
        absent = _workers_addresses(restored.unassigned)
        RejoinWorkers(self.tools, absent).apply(self.host)
        return done("nodes are missing", is_pending=True)


def _former_nodes(spec: NodeSpec, backup: contents.Backup) -> tuple[FormerNode, ...]:
    """Return the nodes of a backup; in a rehearsal, without their addresses."""
    nodes = backup.manifest.nodes
    return tuple(replace(node, address="") for node in nodes) if spec.rehearsal else nodes


def _workers_addresses(nodes: Iterable[FormerNode]) -> tuple[str, ...]:
    return tuple(node.address for node in nodes if node.address and not node.is_server)


def _fetch_images(spec: NodeSpec, backup: contents.Backup) -> Iterator[Change]:
    services = tuple(backup.services.values())
    if spec.backups.volumes.repository and image_backups.images_of_services(services):
        yield FetchImages(spec, services)


def _forget_tunnels(spec: NodeSpec, records: ClusterRecords) -> Iterator[Change]:
    """In a rehearsal, remove WireGuard's peers, or it would send handshakes to the former nodes."""
    tunnels = Tunnels.parse(records.value(records.keys.tunnels))
    if spec.rehearsal and tunnels is not None:
        text = json_records.dump(replace(tunnels, peers={}))
        yield from records.write(records.keys.tunnels, text, "forget WireGuard's former peers")


def _await_volumes(
    spec: NodeSpec, records: ClusterRecords, backup: contents.Backup, now: float
) -> Iterator[Change]:
    """Yield the changes that record the volumes to restore, and delete the former nodes' reports.

    Otherwise a new machine with a former node's name would be mistaken for that node and its data.
    """
    keys = records.keys
    names = [node.name for node in backup.manifest.nodes]
    former = [key for name in names for key in (keys.node_volumes(name), keys.volume_grant(name))]
    if stale := tuple(filter(records.value, former)):
        yield DeleteKeys(stale, "forget what the former nodes have reported on their volumes")
    for restore in records.restores:
        yield from records.write_restore(
            restore_states.superseded(restore), "end an earlier restore"
        )
    restores = backup_volumes.of_cluster(backup, now) if spec.backups.volumes.repository else []
    for restore in restores:
        yield from records.write_restore(restore, "record which volumes are to be restored")
    yield from restore_coordinator.publish_awaited(records, restores, SwarmListing((), (), ()))


def _stale_catalogue_nodes(
    spec: NodeSpec, state: ClusterRestoreState, backup: contents.Backup
) -> list[str]:
    """Return the nodes to deregister from Consul's catalogue.

    These are the former servers, and the former nodes whose name a new machine has taken. A
    rehearsal deregisters all former nodes, or DNS would answer with their addresses.
    """
    ids = {member.name: member.node_id for member in state.members}
    former = []
    for node in backup.manifest.nodes:
        is_listed = state.catalogue.get(node.name) == node.consul_id
        is_gone = node.is_server or node.name in ids or spec.rehearsal
        if is_listed and is_gone and ids.get(node.name) != node.consul_id:
            former.append(node.name)
    return former


def _swarm_obstacle(state: ClusterRestoreState, swarm: SwarmInfo, swarm_id: str) -> Plan | None:
    """Return a wait or a block unless the Engine is the manager of the restored Swarm."""
    if swarm.state == "locked":
        return block("the Engine's Swarm is locked", fix=safe("docker swarm unlock"))
    if not state.has_begun_swarm or swarm.cluster_id not in ("", swarm_id):
        return block(
            f"this Engine is in a Swarm already ({swarm.cluster_id or 'id unknown'})",
            fix=in_words("if nobody needs that one: docker swarm leave --force", "loses-data"),
        )
    if not any(node.id == swarm.node_id for node in state.swarm_nodes):
        return wait("the restored Swarm to start", private=f": {swarm.error or swarm.state}")
    return None


def _activate_own_node(state: ClusterRestoreState, swarm: SwarmInfo) -> list[Change]:
    """Return the changes that activate this node, which `BackupTools.restore_swarm` paused."""
    node = swarm_nodes.by_id(state.swarm_nodes, swarm.node_id)
    if node is None or node.availability != "pause":
        return []
    reason = "let the restored Swarm give this node tasks"
    return [RetireAllJobs(), SetSwarmNode(node, "active", node.labels, reason)]


def _remove_former_managers(state: ClusterRestoreState, swarm: SwarmInfo) -> list[Change]:
    """Return the changes that remove the former managers, which are not in the new quorum."""
    former = [node for node in swarm_nodes.managers(state.swarm_nodes) if node.id != swarm.node_id]
    return [RemoveSwarmNode(node.id, f"the former {node.name}") for node in former]


# -- Fetching the backup


def _open_on_server(
    spec: NodeSpec, host: Host, tools: BackupTools, servers: Sequence[str]
) -> contents.Backup:
    """Fetch, decrypt and check the backup in the spec; raises RefusedError and HostError."""
    sha256 = spec.restore.sha256 or ""
    path = paths.RESTORE_FILES / sha256
    if not host.files.exists(path) or tools.digest(path) != sha256:
        _fetch_backup(spec, host, path, servers)
    keys = backup_job.load_node_secrets(spec, host)
    backup = contents.read(tools, path, contents.encryption_key(keys, host.pki))
    check_cluster(backup, spec.cluster)
    if isinstance(keys, ServerSecrets) and newer_keys(backup, keys, host.pki):
        raise RefusedError(
            "the cluster's keys were rotated after this machine's were made",
            fix="create the machines again from what "
            "`nodeagent user-data CLUSTER.yaml --restore FILE` writes",
        )
    _check_compatibility(spec, host, backup)
    return backup


def _fetch_backup(spec: NodeSpec, host: Host, path: Path, servers: Sequence[str]) -> None:
    """Download the backup from another server, or else from `restore.archive` of the spec."""
    try:
        fetch_from_servers(host, servers, path.name, path, lambda: None)
    except HostError:
        if spec.restore.archive is None:
            raise RefusedError(
                "no server has the backup to restore", fix=f"copy it to one of them as {path}"
            ) from None
        host.web.fetch(spec.restore.archive, path, path.name, lambda: None)


def _check_compatibility(spec: NodeSpec, host: Host, backup: contents.Backup) -> None:
    """Refuse a Consul older than the backup's, which would crash, and the other kind of Swarm."""
    agent = host.consul.self()
    if agent is None:
        raise HostError("ask for the version of", "Consul", "it does not run")
    needed = backup.manifest.consul
    if version_numbers(agent.version)[:2] < version_numbers(needed)[:2]:
        raise RefusedError(
            f"the backup is of Consul {needed}, which this {agent.version} cannot read",
            fix=f"set that version or a newer one under `consul` in {paths.SPEC}, on all servers",
        )
    kind = "classic" if backup.store is None else "native"
    if swarm_mode.decide(spec, host, host.engine.info()).kind != kind:
        raise RefusedError(
            f"the backup is of a {kind} Swarm, and this node's would not be",
            fix=f"create the machines again with `swarm.mode: {kind}`",
        )


# -- Choosing volume backups


def _next_volume_changes(
    spec: NodeSpec, host: Host, records: ClusterRecords, restored: RestoreRecord
) -> list[Change]:
    """Return the changes that choose nodes and snapshots for volumes. This reads the storage.

    It makes the same choice that was shown on your computer before any machine was changed. If the
    choice is ambiguous, as it can be with user-data that nobody has checked, the services wait for
    `nodeagent restore`.
    """
    absent = {node.repository for node in restored.unassigned}
    due = [each for each in records.unchosen if each.node or each.repository not in absent]
    if not due:
        return []
    swarm = SwarmListing.read(host)
    if without_node := [restore for restore in due if not restore.node]:
        names = [member.name for member in host.consul.members() if member.alive]
        have_joined = all(name in records.nodes and swarm.ready_node(name) for name in names)
        if have_joined or host.clock.now() - restored.at > JOIN_TIMEOUT_S:
            return list(_place(without_node[0], records, swarm))
        if due == without_node:
            return []
    due = [restore for restore in due if restore.node]
    try:
        chooser = _chooser(spec, host, records, restored, swarm, due)
    except HostError as error:
        chosen = [replace(restore, error=safe_line(str(error))) for restore in due]
    else:
        chosen = [_with_backups(restore, chooser) for restore in due]
    return [
        change
        for restore in chosen
        for change in records.write_restore(restore, f"choose the backups for {restore.node}")
    ]


def _place(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing
) -> Iterator[Change]:
    """Assign the volumes of a lost machine that has no replacement to another node."""
    nodes = [node for node in swarm.nodes if node.name in records.nodes]
    node = restore_advice.free_node(restore, swarm.services, nodes, records.restores)
    if node:
        placed = replace(restore, node=node, consul_id=records.nodes[node].consul_id)
    else:
        placed = replace(restore, is_automatic=False, error="each node has a volume of that name")
    yield from records.write_restore(placed, "choose a node for the volumes of a former one")


def _chooser(
    spec: NodeSpec,
    host: Host,
    records: ClusterRecords,
    restored: RestoreRecord,
    swarm: SwarmListing,
    restores: Sequence[VolumeRestore],
) -> Chooser:
    opened = repositories.open_storage(spec, host)
    names = {name for restore in restores for name in restore.names}
    stored = replace(opened.read_cluster(), problems=())
    stored = opened.read_volumes(stored, records.repository_names, names)
    name = backup_names.file_name(spec.cluster, restored.taken_at, restored.sha256)
    return Chooser(
        stored,
        Selection(spec.restore.at or "", spec.restore.sources),
        host.clock.now(),
        records.repository_names,
        swarm.by_name,
        end_for_volumes(stored, name, restored.taken_at),
    )


def _with_backups(restore: VolumeRestore, chooser: Chooser) -> VolumeRestore:
    """Return the restore with its snapshots chosen, or with the reason why it has to wait."""
    try:
        chosen = chooser.choose(restore)
    except HostError as error:
        return replace(restore, error=safe_line(str(error)))
    if chosen.missing:
        lack = f"there is no backup of {' and '.join(chosen.missing)} from that time"
        _, options = next(alternatives_for_missing(chosen, chooser.selection))
        return replace(restore, is_automatic=False, error=lack, fix=(restore.services[0], *options))
    if chosen.ambiguities:
        return replace(restore, is_automatic=False, error=safe_line(chosen.ambiguities[0].reason))
    return restore_states.after(chosen.restore, "chosen")

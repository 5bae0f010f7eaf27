"""Restores a cluster from a backup. Each new server runs this, and one of them does the work.

1. A server claims the empty Consul and restores its snapshot. That also restores the claim under
   which the backup was taken, which shows all servers that they must not continue yet.
2. A server claims the rest of the work. It joins the surviving workers to Consul, makes its Engine
   the only manager of the restored Swarm, and removes the former managers.
3. It marks the restore as complete. The agents continue as on any new machine of a running cluster.
4. For a day, new machines get the labels and the volumes of the nodes that are gone
   (labels_for_new_nodes.py), from the backups that choose_volume_backups.py chooses.

A rehearsal forgets the addresses of the former nodes before anything can use them, since they run.

It is built like a step: each round starts from the present state, so a kill at any point is
harmless. The agent starts it, and shows what it waits for (agent/steps/consul/wait_for_restore.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from nodeagent.agent.converge.changes import Change, RemoveFile, RemoveTree, WriteFile
from nodeagent.agent.converge.consul_changes import DeleteKeys, DeregisterFormerNode, UpdateRecord
from nodeagent.agent.converge.cycle import Apply
from nodeagent.agent.converge.plan import Plan, block, change, done, wait
from nodeagent.agent.converge.service_and_node_updates import SetSwarmNode
from nodeagent.agent.converge.swarm_changes import LeaveSwarm, RemoveSwarmNode
from nodeagent.agent.features.backups.restore import (
    choose_volume_backups,
    fetch_backup,
    labels_for_new_nodes,
    restore_changes,
)
from nodeagent.agent.features.ports import cluster_firewall
from nodeagent.agent.features.volumes import awaited, hold_services
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.steps.consul import wait_for_restore
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import ABSENT, Entries, Entry, Member, SwarmInfo, Token
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.backups.contents import Backup
from nodeagent.shared.records.backup_records import (
    BackupClaim,
    ClaimedWork,
    FormerNode,
    RestoreProgress,
    RestoreRecord,
)
from nodeagent.shared.records.encryption_records import Tunnels
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports import backup_list
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

KNOCK_S = 0.5  # for a few knocks, of which one may be lost
MIN_INTERVAL_S = 0.2  # between two rounds
MAX_INTERVAL_S = 15.0
BACKOFF_FACTOR = 0.02  # the interval grows by this fraction of the time since the start


@frozen_dataclass
class RestoreState:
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


def observe(spec: NodeSpec, host: Host) -> RestoreState:
    engine = host.engine.info()
    swarm = engine.swarm if engine else None
    is_manager = swarm is not None and swarm.is_manager and swarm.state == "active"
    return RestoreState(
        node=host.network.hostname(),
        address=node_address(spec, host),
        now=host.clock.now(),
        entries=host.consul.get(spec.key_prefix),
        members=tuple(member for member in host.consul.members() if member.alive),
        awaits_restore=wait_for_restore.needs_restore(spec, host),
        has_begun_swarm=host.files.exists(paths.RESTORING),
        catalogue=host.consul.node_ids(),
        tokens=host.consul.tokens() if spec.is_secured else {},
        swarm=swarm,
        swarm_nodes=host.engine.swarm_nodes() if is_manager else (),
    )


@dataclass
class Restorer:
    """Runs the rounds of a restore, and caches the backup once it is open."""

    host: Host
    tools: BackupTools
    apply: Apply
    _backup: tuple[str, Backup] | None = None  # with its SHA-256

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
            plan = wait(f"a retry after a transient error: {error}")
        except RefusedError as error:  # its text has the form "PROBLEM: FIX"
            problem, _, fix = str(error).partition(": ")
            plan = block(problem, fix=fix)
        if not plan.changes:
            message = plan.blocked or plan.waits_for or plan.summary
            self._report_progress(RestoreProgress(message, plan.fix, plan.is_done))
        return plan

    def _report_progress(self, progress: RestoreProgress) -> None:
        """Write the progress for the agent. Once it says "done" it is final: the agent goes on."""
        files = self.host.files
        reported = RestoreProgress.parse(files.read(paths.RESTORE_PROGRESS))
        if progress != reported and not reported.is_done:
            files.write(paths.RESTORE_PROGRESS, json_records.dump(progress), 0o600)

    def _plan(self, spec: NodeSpec, state: RestoreState) -> Plan:
        """Return the plan for the phase that the restore is in. Raises as `_open_backup`."""
        keys = KvKeys(spec.key_prefix)
        restored = RestoreRecord.parse(state.entry(keys.restored).value)
        claim = BackupClaim.parse(state.entry(keys.backup_claim).value)
        has_data = native_or_classic.cluster_mode_key(spec) in state.entries
        is_restored = (
            restored is not None and restored.is_done and restored.sha256 == spec.restore.sha256
        )
        if not state.awaits_restore or is_restored or (has_data and not claim.work):
            return self._plan_cleanup(spec, state, restored)
        backup = self._open_backup(spec, state)
        if has_data and claim.backup_id != backup.manifest.id:  # a live cluster takes a backup
            return self._plan_cleanup(spec, state, restored)
        work: ClaimedWork = "restore swarm" if has_data else "restore consul"
        if claim.work != work or claim.node != state.node:
            return self._plan_claim(spec, state, backup, claim, work)
        if not has_data:
            return change(restore_changes.RestoreConsul(self.tools, backup))
        return self._plan_swarm_restore(spec, state, backup, restored)

    def _open_backup(self, spec: NodeSpec, state: RestoreState) -> Backup:
        """Return the backup that the spec names; raises RefusedError and HostError."""
        sha256 = spec.restore.sha256 or ""
        if self._backup is None or self._backup[0] != sha256:
            servers = [member.address for member in state.members if member.server]
            self._backup = (
                sha256,
                fetch_backup.open_on_server(spec, self.host, self.tools, servers),
            )
            for line in backup_list.describe_backup(self._backup[1]):
                log.info("%s", line)
        return self._backup[1]

    def _plan_claim(
        self,
        spec: NodeSpec,
        state: RestoreState,
        backup: Backup,
        claim: BackupClaim,
        work: ClaimedWork,
    ) -> Plan:
        """Claim the next phase, unless a live server has it or the old Swarm still runs."""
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
                    fix="go on from that server with `nodeagent recover`, or power it off for good",
                )
        key = KvKeys(spec.key_prefix).backup_claim
        own_claim = json_records.dump(BackupClaim(work, state.node, backup.manifest.id, state.now))
        return change(
            UpdateRecord(
                key, own_claim, state.entry(key).index, f"take the cluster's claim to {work}"
            )
        )

    def _knock(self, spec: NodeSpec, addresses: Collection[str]) -> None:
        """Have servers whose ports are closed let this one in, or they would seem to be gone."""
        if spec.is_secured and addresses:
            keys = cluster_firewall.gossip_keys(spec, self.host)
            for _ in polling.attempts(self.host.clock, interval_s=0.2, timeout_s=KNOCK_S):
                self.host.network.knock_ports(keys, tuple(addresses))

    def _plan_swarm_restore(
        self, spec: NodeSpec, state: RestoreState, backup: Backup, restored: RestoreRecord | None
    ) -> Plan:
        """Plan all that comes after Consul's snapshot, and before the first node may join."""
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
            )
            reason = "publish the address of the restored Swarm's manager to the workers"
            return change(
                restore_changes.RegisterMembers(self.tools, state.members),
                *_forget_tunnels(spec, records),
                *_await_volumes(spec, records, backup, state.now),
                UpdateRecord(key, json_records.dump(restored), state.entry(key).index, reason),
            )
        workers = _workers_addresses(nodes)
        finish = restore_changes.FinishRestore(self.tools, spec, restored, state.entries)
        if backup.store is None:
            return change(restore_changes.RejoinWorkers(self.tools, workers), finish)
        swarm = state.swarm
        if swarm is None:
            return wait("docker.service to answer on its socket")
        if swarm.state == "inactive":
            return change(
                WriteFile(paths.RESTORING, "", 0o600),
                restore_changes.RejoinWorkers(self.tools, workers),
                restore_changes.RestoreSwarm(
                    self.tools, backup, state.address, tuple(records.unchosen)
                ),
            )
        return _swarm_obstacle(state, swarm, backup.store.swarm_id) or change(
            awaited.BlockVolumes(tuple(awaited.observe(spec, self.host).awaited)),
            *_activate_own_node(state, swarm),
            *_remove_former_managers(state, swarm),
            finish,
        )

    def _plan_cleanup(
        self, spec: NodeSpec, state: RestoreState, restored: RestoreRecord | None
    ) -> Plan:
        """Plan the work once the cluster runs: clean up, and replace the missing nodes."""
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
        if wait_for_restore.assigning_server(restored, state.members) != state.node:
            return done("another server assigns replacements for the missing nodes")
        changes = labels_for_new_nodes.assign_replacements(
            spec, state.entries, state.members, state.tokens, restored, state.now
        ) or choose_volume_backups.next_changes(spec, self.host, records, restored)
        if changes:
            return change(*changes)
        # This is not a change of the plan, because that would be logged every few seconds for a
        # day.
        absent = _workers_addresses(restored.unassigned)
        restore_changes.RejoinWorkers(self.tools, absent).apply(self.host)
        return done("nodes are missing", is_pending=True)


def _former_nodes(spec: NodeSpec, backup: Backup) -> tuple[FormerNode, ...]:
    """Return the nodes of a backup; in a rehearsal, without their addresses."""
    nodes = backup.manifest.nodes
    return tuple(replace(node, address="") for node in nodes) if spec.rehearsal else nodes


def _workers_addresses(nodes: Iterable[FormerNode]) -> tuple[str, ...]:
    return tuple(node.address for node in nodes if node.address and not node.is_server)


def _forget_tunnels(spec: NodeSpec, records: ClusterRecords) -> Iterator[Change]:
    """In a rehearsal, WireGuard would send its handshakes to the former nodes."""
    tunnels = Tunnels.parse(records.value(records.keys.tunnels))
    if spec.rehearsal and tunnels is not None:
        text = json_records.dump(replace(tunnels, peers={}))
        yield from records.write(records.keys.tunnels, text, "forget WireGuard's former peers")


def _await_volumes(
    spec: NodeSpec, records: ClusterRecords, backup: Backup, now: float
) -> Iterator[Change]:
    """Yield the records of the volumes to restore, in place of what the former nodes had written.

    Otherwise a new machine with a former one's name would pass for that, with its data.
    """
    keys = records.keys
    names = [node.name for node in backup.manifest.nodes]
    former = [key for name in names for key in (keys.node_volumes(name), keys.volume_grant(name))]
    if stale := tuple(filter(records.value, former)):
        yield DeleteKeys(stale, "forget what the former nodes have reported on their volumes")
    for restore in records.restores:
        yield from records.write_restore(replace(restore, state="ended"), "end an earlier restore")
    restores = backup_volumes.of_cluster(backup, now) if spec.backups.volumes.repository else []
    for restore in restores:
        yield from records.write_restore(restore, "record which volumes are to be restored")
    yield from hold_services.publish_awaited(records, restores, hold_services.Swarm((), (), ()))


def _stale_catalogue_nodes(spec: NodeSpec, state: RestoreState, backup: Backup) -> list[str]:
    """Return the nodes to deregister from Consul's catalogue.

    Those are the former servers, and the former nodes whose name a new machine has. In a rehearsal
    they are all, or DNS would answer with their addresses.
    """
    ids = {member.name: member.node_id for member in state.members}
    former = []
    for node in backup.manifest.nodes:
        is_listed = state.catalogue.get(node.name) == node.consul_id
        is_gone = node.is_server or node.name in ids or spec.rehearsal
        if is_listed and is_gone and ids.get(node.name) != node.consul_id:
            former.append(node.name)
    return former


def _swarm_obstacle(state: RestoreState, swarm: SwarmInfo, swarm_id: str) -> Plan | None:
    """Return a wait or a block unless the Engine is the manager of the restored Swarm."""
    if swarm.state == "locked":
        return block("the Engine's Swarm is locked", fix="docker swarm unlock")
    if not state.has_begun_swarm or swarm.cluster_id not in ("", swarm_id):
        return block(
            f"this Engine is in a Swarm already ({swarm.cluster_id or 'id unknown'})",
            fix="if nobody needs that one: docker swarm leave --force",
        )
    if not any(node.id == swarm.node_id for node in state.swarm_nodes):
        return wait(f"the restored Swarm to start: {swarm.error or swarm.state}")
    return None


def _activate_own_node(state: RestoreState, swarm: SwarmInfo) -> list[Change]:
    """Return the end of the pause with which `BackupTools.restore_swarm` has started this node."""
    return [
        SetSwarmNode(node, "active", node.labels, "let the restored Swarm give this node tasks")
        for node in state.swarm_nodes
        if node.id == swarm.node_id and node.availability == "pause"
    ]


def _remove_former_managers(state: RestoreState, swarm: SwarmInfo) -> list[Change]:
    """Return the removals of the former managers: they are listed, but not in the new quorum."""
    former = [node for node in swarm_nodes.managers(state.swarm_nodes) if node.id != swarm.node_id]
    return [RemoveSwarmNode(node.id, f"the former {node.name}") for node in former]

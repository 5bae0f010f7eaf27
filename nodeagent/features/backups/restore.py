"""New servers bring their cluster back from a backup; each runs this, and one does the work.

1. A server claims the empty Consul, and restores its snapshot. That brings back the claim under
   which the backup was taken, by which all servers know that they must not go on yet.
2. A server claims the rest. It calls the workers that have survived, makes its Engine the only
   manager of the restored Swarm, and removes the former ones.
3. It says that the cluster is back. The agents go on as for any new machine of a running cluster.
4. For a day, new machines get the places of those that are gone (heirs.py).

It is built like a step: each round starts from what is there, so a kill at any point is harmless.
The agent starts it, and shows what it waits for (steps/consul/wait_for_restore.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from nodeagent import paths
from nodeagent.converge.changes import Change, RemoveFile, RemoveTree, WriteFile
from nodeagent.converge.cluster_changes import (
    DeregisterFormer,
    LeaveSwarm,
    RemoveSwarmNode,
    UpdateRecord,
)
from nodeagent.converge.cycle import Apply
from nodeagent.converge.plan import Plan, block, change, done, wait
from nodeagent.errors import HostError, RefusedError
from nodeagent.features.backups import contents, replacement_nodes, restore_changes, restore_source
from nodeagent.features.backups.contents import Backup
from nodeagent.machine.backup_tools import BackupTools
from nodeagent.machine.model import ABSENT, Entries, Entry, Member, SwarmInfo, SwarmNode, Token
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul import wait_for_restore
from nodeagent.steps.records import backup_records
from nodeagent.steps.records.backup_records import Claim, Progress, Restored, Work
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm import mode, swarm_nodes

log = logging.getLogger(__name__)

SHORTEST_S = 0.2  # between two rounds; more as time goes by
LONGEST_S = 15.0
SHARE = 0.02  # of the time since the start


@dataclass(frozen=True)
class RestoreState:
    """What a server sees of the cluster that is to come back."""

    node: str
    address: str
    now: float
    entries: Entries  # the cluster's keys in Consul
    members: tuple[Member, ...]  # the living ones
    is_new: bool  # this server waits for the restoration
    has_begun_swarm: bool  # its Engine may have a Swarm from the backup: paths.RESTORING
    catalogue: Mapping[str, str] = field(default_factory=dict)  # ids of nodes by their names
    tokens: Mapping[str, Token] = field(default_factory=dict)
    swarm: SwarmInfo | None = None  # None: the Engine does not answer
    swarm_nodes: tuple[SwarmNode, ...] = ()  # where it is a manager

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
        address=address_of(spec, host),
        now=host.clock.now(),
        entries=host.consul.get(spec.key_prefix),
        members=tuple(member for member in host.consul.members() if member.alive),
        is_new=wait_for_restore.is_to_restore(spec, host),
        has_begun_swarm=host.files.exists(paths.RESTORING),
        catalogue=host.consul.node_ids(),
        tokens=host.consul.tokens() if spec.is_secured else {},
        swarm=swarm,
        swarm_nodes=host.engine.swarm_nodes() if is_manager else (),
    )


@dataclass
class Restorer:
    """Makes the rounds, and remembers the backup once it is open."""

    host: Host
    tools: BackupTools
    apply: Apply
    _backup: tuple[str, Backup] | None = None  # with its digest

    def run(self, read_spec: Callable[[], NodeSpec]) -> None:
        """Return when nothing is left to do, or to wait for."""
        clock = self.host.clock
        began = clock.monotonic()
        while True:
            plan = self.round(read_spec())
            if plan.is_done and not plan.is_pending:
                return
            if not plan.changes:
                clock.wait(min(SHORTEST_S + SHARE * (clock.monotonic() - began), LONGEST_S))

    def round(self, spec: NodeSpec) -> Plan:
        """Make the changes of one plan, and tell the agent how it stands."""
        try:
            plan = self._plan(spec, observe(spec, self.host))
            for planned in plan.changes:
                self._tell(Progress(f"this server to {planned}"))
                self.apply(planned, self.host)
        except HostError as error:
            plan = wait(f"this to pass: {error}")
        except RefusedError as error:
            problem, _, fix = str(error).partition(": ")
            plan = block(problem, fix=fix)
        if not plan.changes:
            sentence = plan.blocked or plan.waits_for or plan.summary
            self._tell(Progress(sentence, plan.fix, plan.is_done))
        return plan

    def _tell(self, progress: Progress) -> None:
        """Once the agent has been let go on, nothing holds it again."""
        files = self.host.files
        told = Progress.parse(files.read(paths.RESTORE_PROGRESS))
        if progress != told and not told.is_done:
            files.write(paths.RESTORE_PROGRESS, backup_records.dump(progress), 0o600)

    def _plan(self, spec: NodeSpec, state: RestoreState) -> Plan:
        keys = Keys(spec.key_prefix)
        restored = Restored.parse(state.entry(keys.restored).value)
        claim = Claim.parse(state.entry(keys.backup_claim).value)
        has_data = mode.agreed_key(spec) in state.entries
        is_back = (
            restored is not None and restored.is_done and restored.sha256 == spec.restore.sha256
        )
        if not state.is_new or is_back or (has_data and not claim.work):
            return self._afterwards(spec, state, restored)
        backup = self._open(spec, state)
        if has_data and claim.backup != backup.manifest.id:  # it runs, and takes another backup
            return self._afterwards(spec, state, restored)
        work: Work = "restore swarm" if has_data else "restore consul"
        if claim.work != work or claim.node != state.node:
            return self._claim(spec, state, backup, claim, work)
        if not has_data:
            return change(restore_changes.RestoreConsul(self.tools, backup))
        return self._restore_swarm(spec, state, backup, restored)

    def _open(self, spec: NodeSpec, state: RestoreState) -> Backup:
        sha256 = spec.restore.sha256 or ""
        if self._backup is None or self._backup[0] != sha256:
            servers = [member.address for member in state.members if member.server]
            self._backup = (
                sha256,
                restore_source.open_on_server(spec, self.host, self.tools, servers),
            )
            for line in contents.describe(self._backup[1]):
                log.info("%s", line)
        return self._backup[1]

    def _claim(
        self, spec: NodeSpec, state: RestoreState, backup: Backup, claim: Claim, work: Work
    ) -> Plan:
        """Take the next part of the work, unless a living server has it or the old Swarm lives."""
        if claim.work == work and state.is_alive(claim.node):
            return wait(f"{claim.node} to restore the cluster from its backup")
        if backup.store is not None:
            servers = {node.address for node in backup.manifest.nodes if node.is_server}
            servers |= {member.address for member in state.members if member.server}
            living = self.tools.managers_among(servers - {state.address}, backup.store.swarm_id)
            if living:
                return block(
                    f"the backup's Swarm still has a manager, at {min(living)}, and two would "
                    "fight over its workers",
                    fix="go on from that server with `nodeagent recover`, or power it off for good",
                )
        key = Keys(spec.key_prefix).backup_claim
        own = backup_records.dump(Claim(work, state.node, backup.manifest.id, state.now))
        return change(UpdateRecord(key, own, state.entry(key).index, f"take the turn to {work}"))

    def _restore_swarm(
        self, spec: NodeSpec, state: RestoreState, backup: Backup, restored: Restored | None
    ) -> Plan:
        """Do all that comes between Consul's snapshot and the first node that joins."""
        key = Keys(spec.key_prefix).restored
        former = _former_in_catalogue(state, backup)
        if former:
            return change(*map(DeregisterFormer, former))
        sha256 = spec.restore.sha256 or ""
        if restored is None or (restored.sha256, restored.node) != (sha256, state.node):
            manifest = backup.manifest
            restored = Restored(
                sha256,
                manifest.taken_at,
                state.now,
                state.node,
                state.address,
                False,
                manifest.nodes,
                workers=tuple(node.entry for node in manifest.nodes if not node.is_server),
            )
            reason = "tell the workers where the Swarm will be"
            return change(
                restore_changes.EnterMembers(self.tools, state.members),
                UpdateRecord(key, backup_records.dump(restored), state.entry(key).index, reason),
            )
        workers = tuple(node.address for node in backup.manifest.nodes if not node.is_server)
        finish = restore_changes.Finish(self.tools, spec, restored, state.entries)
        if backup.store is None:
            return change(restore_changes.CallWorkers(self.tools, workers), finish)
        swarm = state.swarm
        if swarm is None:
            return wait("docker.service to answer on its socket")
        if swarm.state == "inactive":
            return change(
                WriteFile(paths.RESTORING, "", 0o600),
                restore_changes.CallWorkers(self.tools, workers),
                restore_changes.RestoreSwarm(self.tools, backup, state.address),
            )
        return _obstacle(state, swarm, backup.store.swarm_id) or change(
            *_remove_former_managers(state, swarm), finish
        )

    def _afterwards(self, spec: NodeSpec, state: RestoreState, restored: Restored | None) -> Plan:
        """The cluster runs: tidy up, and see to the places that are vacant."""
        if state.has_begun_swarm:
            if restored is not None and restored.node == state.node:
                return change(RemoveFile(paths.RESTORING))
            reason = "another server has restored it while this one was away"
            return change(LeaveSwarm(reason), RemoveFile(paths.RESTORING))
        self._tell(Progress("the cluster runs", is_done=True))
        if self.host.files.exists(paths.RESTORE_FILES):
            return change(RemoveTree(paths.RESTORE_FILES))
        if restored is None or not restored.vacant:
            return done("no node is missed")
        if wait_for_restore.seating_server(restored, state.members) != state.node:
            return done("another server sees to the nodes that are missed")
        changes = replacement_nodes.seat(
            spec, state.entries, state.members, state.tokens, restored, state.now
        )
        if changes:
            return change(*changes)
        # No change of the plan, for it would stand in the log every few seconds for a day.
        absent = tuple(node.address for node in restored.vacant if not node.is_server)
        restore_changes.CallWorkers(self.tools, absent).apply(self.host)
        return done("nodes are missed", is_pending=True)


def _former_in_catalogue(state: RestoreState, backup: Backup) -> list[str]:
    """Return the old servers in Consul's catalogue, and the old nodes whose names new ones have."""
    ids = {member.name: member.node_id for member in state.members}
    former = []
    for node in backup.manifest.nodes:
        is_listed = state.catalogue.get(node.name) == node.machine
        is_gone = node.is_server or node.name in ids
        if is_listed and is_gone and ids.get(node.name) != node.machine:
            former.append(node.name)
    return former


def _obstacle(state: RestoreState, swarm: SwarmInfo, swarm_id: str) -> Plan | None:
    """Return why an Engine that is in a Swarm is not yet the manager of the restored one."""
    if swarm.state == "locked":
        return block("the Engine's Swarm is locked", fix="docker swarm unlock")
    if not state.has_begun_swarm or swarm.cluster_id not in ("", swarm_id):
        return block(
            f"this Engine is in a Swarm already ({swarm.cluster_id or 'id unknown'})",
            fix="if nobody needs that one: docker swarm leave --force",
        )
    if not state.swarm_nodes:
        return wait(f"the restored Swarm to start: {swarm.error or swarm.state}")
    return None


def _remove_former_managers(state: RestoreState, swarm: SwarmInfo) -> list[Change]:
    """They are managers by name alone, and no part of the new quorum."""
    former = [node for node in swarm_nodes.managers(state.swarm_nodes) if node.id != swarm.node_id]
    return [RemoveSwarmNode(node.id, f"the former {node.name}") for node in former]

"""The part of the step `swarm` that makes sure that a manager has the Swarm's state.

A manager with a damaged copy votes and answers like any other. If it is elected, it replaces the
Swarm with what it has. So each server checks its own snapshot (machine/swarm/raft_snapshots.py):

1. If the snapshot is damaged, the server labels its node. `shared/disruption.py` then allows
   nothing that causes an election.
2. It demotes itself, and its Engine discards the copy. Its containers keep running.
3. It is promoted like any server that is a worker, receives a new copy, and removes the label.

A server whose Engine cannot send its snapshot records that in Consul, and no manager joins then.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.agent.converge.cluster_changes import (
    DeleteKeys,
    DemoteThisNode,
    SetSwarmNode,
    UpdateRecord,
)
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import majority
from nodeagent.machine.model import ABSENT, EngineInfo, Entries, SwarmInfo, SwarmSnapshot
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm import raft_snapshots
from nodeagent.machine.swarm.nodes import DAMAGED_COPY_LABEL, SwarmNode
from nodeagent.shared import state_transfer, swarm_nodes
from nodeagent.shared.backups.restore_advice import directory_name
from nodeagent.shared.fixes import in_words, restarts_engine_in_words
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.recovery_records import REJOIN_COMMAND, laptop_command
from nodeagent.spec.spec import NodeSpec

MAX_DISCARDED = 3  # damaged copies in a row, after which the server stays a worker
_UPGRADE = (
    f"upgrade Docker to {raft_snapshots.FIXED_VERSION} or later (docs/upgrade.md#upgrade-docker)"
)
# Every manager then writes a snapshot of the state in its memory. 10000 is Docker's default.
REWRITE_COMMAND = (
    "docker swarm update --snapshot-interval 1 && docker swarm update --snapshot-interval 10000"
)


@frozen_dataclass
class CopyState:
    """A server's copy of the Swarm's state, and whether it could receive a new one."""

    node: str = ""
    engine_version: str = ""
    snapshot: SwarmSnapshot | None = None  # None: it has none, as a young Swarm or a worker
    nodes: tuple[SwarmNode, ...] = ()  # empty unless it is a manager with a leader
    discarded: tuple[str, ...] = ()  # the names of its damaged snapshots, since the last intact one
    has_tasks: bool = False  # only known if the snapshot is damaged
    obstacle: str = ""  # why no manager can join; only on a server that is not a manager

    @property
    def can_send(self) -> bool:
        return raft_snapshots.can_send(self.engine_version, self.snapshot)


def observe(spec: NodeSpec, host: Host, engine: EngineInfo, entries: Entries) -> CopyState:
    """Observe a server's copy; `entries` are the keys about the Swarm."""
    if not spec.is_server:
        return CopyState()
    swarm, keys = engine.swarm, KvKeys(spec.key_prefix)
    discarded = (host.files.read(paths.DISCARDED_COPIES) or "").split()
    state = CopyState(host.network.hostname(), engine.version, discarded=tuple(discarded))
    if not swarm.is_manager and swarm.state != "error":
        if not any(key.startswith(keys.unsendable_state("")) for key in entries):
            return state
        servers = [each.name for each in host.consul.members() if each.server and each.alive]
        return replace(state, obstacle=state_transfer.obstacle(keys, entries, servers))
    has_leader = swarm.state == "active" and not swarm.error
    unlock_key = host.engine.swarm_unlock_key if has_leader else None
    snapshot = host.engine_program.swarm_snapshot(Path(engine.data_root, "swarm"), unlock_key)
    state = replace(state, snapshot=snapshot)
    if has_leader:
        with contextlib.suppress(HostError):  # an election has begun since
            state = replace(state, nodes=host.engine.swarm_nodes())
    if state.nodes and snapshot is not None and snapshot.is_damaged:
        state = replace(state, has_tasks=host.engine.has_tasks())
    return state


def diff(spec: NodeSpec, state: CopyState, swarm: SwarmInfo, entries: Entries) -> Plan | None:
    """Return the plan for a server of a published Swarm; None if its copy needs nothing."""
    keys = KvKeys(spec.key_prefix)
    own = swarm_nodes.by_id(state.nodes, swarm.node_id)
    if state.snapshot is not None and state.snapshot.is_damaged:
        return _replace_copy(spec, state, state.snapshot, swarm, entries)
    if state.snapshot is not None and not state.snapshot.size_bytes:  # it is being replaced
        return None
    if changes := _record_whether_sendable(keys, state, entries):
        return change(*changes)
    if not swarm.is_manager:
        return None if swarm.state == "error" else _block_joining(spec, state, entries)
    is_intact = state.snapshot is None or state.snapshot.condition == "intact"
    if own is None or own.role != "manager" or not is_intact:
        return None
    if DAMAGED_COPY_LABEL in own.labels:
        labels = {name: value for name, value in own.labels.items() if name != DAMAGED_COPY_LABEL}
        reason = f"record that {state.node} has the Swarm's state again"
        return change(SetSwarmNode(own, own.availability, labels, reason))
    return change(RemoveFile(paths.DISCARDED_COPIES)) if state.discarded else None


def notice(state: CopyState) -> str:
    """Return a ready manager's warning for its status line; "" for none."""
    if state.can_send:
        return ""
    problem = state_transfer.describe(state.node, state.engine_version)
    return f"{problem}, so no server can be added: {_UPGRADE}"


def _record_whether_sendable(keys: KvKeys, state: CopyState, entries: Entries) -> list[Change]:
    key = keys.unsendable_state(state.node)
    stored = entries.get(key, ABSENT)
    if state.can_send and key in entries:
        return [DeleteKeys((key,), f"record that {state.node} no longer keeps managers out")]
    if not state.can_send and stored.value != state.engine_version:
        reason = f"record that {state_transfer.describe(state.node, state.engine_version)}"
        return [UpdateRecord(key, state.engine_version, stored.index, reason)]
    return []


def _block_joining(spec: NodeSpec, state: CopyState, entries: Entries) -> Plan | None:
    """Keep a server from becoming a manager if it would receive a damaged copy."""
    if state.obstacle:
        fix = f"{_UPGRADE}, and this server joins automatically"
        plan = block(f"{state.node} cannot become a manager: {state.obstacle}", fix=fix)
    elif len(state.discarded) >= MAX_DISCARDED:
        plan = block(
            f"{state.node} stays a worker of the Swarm, because its last {len(state.discarded)} "
            "copies of the Swarm's state were damaged",
            fix="check this machine's disk, and upgrade Docker on all servers; then: "
            + shell_command("rm", paths.DISCARDED_COPIES),
        )
    else:
        return None
    withdrawal = _withdraw_promotion(spec, state, entries)
    return change(*withdrawal) if withdrawal else plan


def _withdraw_promotion(spec: NodeSpec, state: CopyState, entries: Entries) -> list[Change]:
    """Delete the key for which the step `members` promotes this server. `swarm` writes it again."""
    key = KvKeys(spec.key_prefix).server_swarm_id(state.node)
    reason = f"withdraw the request to promote {state.node}"
    return [DeleteKeys((key,), reason)] if key in entries else []


# -- A damaged copy


def _replace_copy(
    spec: NodeSpec, state: CopyState, snapshot: SwarmSnapshot, swarm: SwarmInfo, entries: Entries
) -> Plan:
    """Label this manager, and demote it if the Swarm continues without it."""
    problem = f"the copy of the Swarm's state on {state.node} is damaged"
    own = swarm_nodes.by_id(state.nodes, swarm.node_id)
    if own is None:
        return _plan_without_leader(spec, swarm, problem)
    if not own.has_damaged_copy:
        labels = {**own.labels, DAMAGED_COPY_LABEL: own.id}
        return change(SetSwarmNode(own, own.availability, labels, f"record that {problem}"))
    if own.role != "manager":
        return wait(f"the demotion of this manager, because {problem}")
    refusal = _block_demotion(spec, snapshot, own, state.nodes, problem)
    if refusal is not None:
        return refusal
    discarded = dict.fromkeys((*state.discarded, snapshot.name))
    return change(
        *_withdraw_promotion(spec, state, entries),
        WriteFile(paths.DISCARDED_COPIES, "\n".join(discarded) + "\n", 0o600),
        DemoteThisNode(own.id, own.name, state.has_tasks, problem),
    )


def _plan_without_leader(spec: NodeSpec, swarm: SwarmInfo, problem: str) -> Plan:
    recover = f"on your computer: {laptop_command(directory_name(spec))}"
    if swarm.state != "error":
        hint = f"; if most managers are lost, {recover}"
        return wait(
            f"a leader of the Swarm, because {problem}", private=hint, code="recovery-advised"
        )
    problem += f": {swarm.error}"
    if spec.servers == 1:
        return block(problem, fix=restarts_engine_in_words(_restore_advice(spec)))
    fix = f"if the other managers have a quorum: {REJOIN_COMMAND}; otherwise, {recover}"
    return block(problem, fix=restarts_engine_in_words(fix), code="recovery-advised")


def _block_demotion(
    spec: NodeSpec,
    snapshot: SwarmSnapshot,
    own: SwarmNode,
    nodes: tuple[SwarmNode, ...],
    problem: str,
) -> Plan | None:
    """Block if the demotion would lose the quorum or the last good copy; None if it would not.

    An Engine whose file has become unreadable still has the state in its memory. One that has
    written an incomplete snapshot has not, so as a follower it has nothing to lose.
    """
    others = [node for node in swarm_nodes.managers(nodes) if node.id != own.id]
    answering = [node for node in others if node.is_reachable]
    is_in_memory = snapshot.condition == "unreadable"
    is_state_elsewhere = any(not node.has_damaged_copy for node in answering)
    is_dispensable = is_state_elsewhere or not (is_in_memory or own.is_leader)
    if is_dispensable and len(answering) >= majority(len(others)):
        return None
    if is_in_memory:
        fix = f"do not restart Docker, and write a new copy from its memory: {REWRITE_COMMAND}"
        return block(f"{problem}, and the Swarm needs this manager", fix=in_words(fix, "safe"))
    if is_dispensable:
        absent = " and ".join(node.name for node in others if not node.is_reachable)
        return block(f"{problem}, and the quorum needs this manager", fix=f"start {absent}")
    return block(f"{problem}, and no other manager has it", fix=_restore_advice(spec))


def _restore_advice(spec: NodeSpec) -> str:
    restore = shell_command("nodeagent", "restore", directory_name(spec), "--machines", "FILE")
    return f"restore a backup onto new machines, on your computer: {restore}"

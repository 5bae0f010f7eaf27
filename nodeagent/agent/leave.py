"""The step `leave`, which takes this node out of its cluster for `nodeagent leave`.

Other nodes take over first: this node's tasks move, and it gives up its votes. Only then does it
leave the Swarm. It leaves Consul last, because it communicates with the servers through Consul.
`diff` lists these phases in order, and `departure.py` observes the node.

Tasks move without downtime if a server can arrange that (`agent/features/drain/`). In any case, a
worker asks the servers to drain it, and they confirm when no task is left on it. A server drains
itself and leaves the managers' quorum. `--without-quorum` is for a cluster that no longer responds,
or that would lose its quorum without this node. Only `--drop-swarm` lets the last manager leave.
"""

from __future__ import annotations

import functools
from dataclasses import replace

from nodeagent.agent.converge.changes import (
    Change,
    DisableUnit,
    MoveFile,
    RemoveContainer,
    RemoveFile,
    RemoveTree,
)
from nodeagent.agent.converge.cluster_changes import (
    ChangeSwarmNode,
    LeaveSwarm,
    UpdateRecord,
)
from nodeagent.agent.converge.plan import AnyStep, Plan, Step, block, change, done, wait
from nodeagent.agent.converge.swarm_copies import LAST_COPY
from nodeagent.agent.departure import (
    AWAITED_DEMOTION,
    CLUSTER_FILES,
    DepartureState,
    can_demote,
    demote,
    deregister_services,
    leave_consul,
    objection_to_leaving,
    observe,
    start_consul,
    start_system_engine,
)
from nodeagent.agent.steps import consul_config
from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.disruption import (
    Objection,
    data_objection,
)
from nodeagent.shared.records.drain_records import LEAVE, DrainRequest, DrainStatus
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.recovery_records import laptop_command
from nodeagent.shared.records.volume_records import Grant
from nodeagent.shared.volumes.locks import nodes_in_use
from nodeagent.spec.spec import NodeSpec

_LEAVE_ANYWAY = "nodeagent leave --without-quorum"
_LEAVE_SWARM = LeaveSwarm("this node leaves its cluster")


@frozen_dataclass
class LeavingRecord:
    """The key `nodes/NODE/leaving` in Consul, which records the progress of leaving."""

    key: str
    index: int  # the key's ModifyIndex, for compare-and-set
    phase: str  # asked (to be drained) | drained | left; "": nothing yet
    swarm_id: str  # the id of its Engine in the Swarm; "-" for none


def diff(
    spec: NodeSpec,
    state: DepartureState,
    *,
    without_quorum: bool = False,
    is_forced: bool = False,
    drops_swarm: bool = False,
    attempt: str = "1",
) -> Plan:
    """Leave the cluster: the Swarm first, then Consul, and this node's record last.

    With `is_forced`, services may start elsewhere without the data that they have here.
    With `drops_swarm`, the Swarm may end with this node.
    `attempt` is a number that distinguishes this run from earlier ones.
    """
    if state.identity is None:
        return done(
            f"this node is in no cluster; its Engine keeps running, and {paths.SECRETS} stays"
        )
    if state.has_last_copy and not drops_swarm:
        return _block_on_last_copy(spec)
    is_asking_servers = bool(state.machine) and not without_quorum  # they know its data best
    if is_forced or is_asking_servers:
        state = replace(state, local_data=())
    return (
        _prepare(spec, state, without_quorum=without_quorum)
        or (None if without_quorum else _move_tasks(spec, state, attempt, is_forced=is_forced))
        or _stop_agent(state)
        or _leave_swarm(spec, state, without_quorum=without_quorum, drops_swarm=drops_swarm)
        or _undo_classic_swarm(spec, state)
        or _report_departure(spec, state)
        or leave_consul(state)
        or _forget_cluster(state)
    )


def _prepare(spec: NodeSpec, state: DepartureState, *, without_quorum: bool) -> Plan | None:
    """Check that the cluster can spare this node, and start the daemons that are needed."""
    if objection := objection_to_leaving(spec, state, "leave", has_quorums=not without_quorum):
        return _block_on(objection)
    plan = start_system_engine(state)
    if plan or without_quorum:
        return plan
    hint = f"; to leave anyway: {_LEAVE_ANYWAY}"
    if state.was_server:  # without a leader, it may have the only copy of Consul's newest data
        hint = f"; if the quorum is lost, on your computer: {laptop_command(spec.cluster)}"
    return start_consul(state, hint)


def _block_on_last_copy(spec: NodeSpec) -> Plan:
    uninstall = shell_command("nodeagent", "uninstall", spec.cluster)
    return block(
        f"{LAST_COPY}, so its services and secrets would be lost",
        fix=f"first start or add another server; to remove the whole cluster, on your computer: "
        f"{uninstall}; to delete the Swarm here: {_LEAVE_ANYWAY} --drop-swarm",
    )


def _block_on(objection: Objection) -> Plan:
    regardless = "nodeagent leave --force" if objection.local_data else _LEAVE_ANYWAY
    return block(objection.message, fix=f"{objection.fix}; or {regardless}")


def _move_tasks(
    spec: NodeSpec, state: DepartureState, attempt: str, *, is_forced: bool
) -> Plan | None:
    """Ask the servers to move this node's tasks away while it is still a regular member."""
    if not state.machine:
        return None
    keys = KvKeys(spec.key_prefix)
    request_entry = state.entry(keys.drain_request(state.node))
    request = DrainRequest(attempt, LEAVE, state.machine, is_forced=is_forced)
    if DrainRequest.parse(request_entry.value) != request:
        if not (state.has_tasks or _may_be_in_use(keys, state)):
            return None
        reason = "ask the servers to start this node's tasks on others"
        return change(
            UpdateRecord(
                keys.drain_request(state.node), request.dump(), request_entry.index, reason
            )
        )
    answer = request.matching(DrainStatus.parse(state.entry(keys.drain_status(state.node)).value))
    if answer is None:
        return wait("a server to move this node's tasks")
    if objection := data_objection(answer.local_data):
        return _block_on(objection)
    if answer.state == "stopped":
        return block(answer.message, fix="correct that; or first: nodeagent drain --force")
    if answer.state == "done":
        return None
    awaited = "this node's tasks to move to others"
    return Plan(waits_for=answer.waits_for or f"{awaited}: {answer.message}", public_wait=awaited)


def _may_be_in_use(keys: KvKeys, state: DepartureState) -> bool:
    """Whether a move or a restore may be using this node. Its drain then waits for that.

    A worker cannot read their records, but only the work that the servers have given it.
    """
    grant = json_records.parse(Grant, state.entry(keys.volume_grant(state.node)).value)
    has_work = grant is not None and bool(grant.restores or grant.saves)
    return has_work or state.node in nodes_in_use(keys, state.entries or {})


def _stop_agent(state: DepartureState) -> Plan | None:
    """Stop the agent's loop, which would join the cluster again."""
    agent = state.agent
    has_ended = agent.active in ("inactive", "failed")
    if has_ended and agent.enabled != "enabled":
        return None
    return change(DisableUnit(paths.AGENT_UNIT))


def _leave_swarm(
    spec: NodeSpec, state: DepartureState, *, without_quorum: bool, drops_swarm: bool
) -> Plan | None:
    """Drain and demote this node, and leave the Swarm; None once the Engine has left."""
    if state.swarm is None:
        if without_quorum:
            return None
        return wait("docker.service to answer on its socket")
    if state.swarm.state == "inactive":
        return None
    if state.has_last_copy and drops_swarm:
        return change(replace(_LEAVE_SWARM, may_end_swarm=True))
    if state.swarm.is_manager:
        return _leave_swarm_as_manager(spec, state, without_quorum=without_quorum)
    record = _read_leaving_record(spec, state)
    if record.phase == "drained" or without_quorum:  # the Swarm moves its tasks when it is gone
        return change(_LEAVE_SWARM)
    if state.entries is None:
        node = state.swarm.node_id or state.node  # a former entry may have its name
        drain = shell_command("docker", "node", "update", "--availability", "drain", node)
        return block(
            "the servers no longer know this node's token, so it cannot ask them for anything",
            fix=f"on a server: {drain}; then here: {_LEAVE_ANYWAY}",
        )
    if record.phase != "asked":
        reason = "ask the servers to move this node's tasks to others"
        return _write_leaving_record(record, "asked", reason)
    return wait("a server to confirm that no task of a service is left on this node")


def _leave_swarm_as_manager(spec: NodeSpec, state: DepartureState, *, without_quorum: bool) -> Plan:
    """Drain this manager and demote it to a worker, which can leave."""
    own = state.own_swarm_node
    record = _read_leaving_record(spec, state)
    is_recorded_as_drained = record.phase == "drained"
    if own is None:
        if without_quorum:
            return change(_LEAVE_SWARM)
        if is_recorded_as_drained:  # it is demoted, so the managers no longer answer its Engine
            return wait(AWAITED_DEMOTION)
        return wait("the Swarm's managers to have a quorum")
    if own.availability != "drain":
        reason = f"drain {own.name}, which leaves"
        return change(ChangeSwarmNode(own.id, reason, availability="drain"))
    if state.tasks:
        return wait(f"{state.tasks} tasks of services to move to other nodes")
    is_manager = own.role == "manager"
    if is_manager and not can_demote(state):
        return change(_LEAVE_SWARM)  # only with --without-quorum; otherwise `_prepare` has blocked
    if state.entries is not None and not is_recorded_as_drained:
        reason = "record that this node is drained"
        return _write_leaving_record(record, "drained", reason)
    if is_manager:
        return demote(own)
    return wait(AWAITED_DEMOTION)


def _undo_classic_swarm(spec: NodeSpec, state: DepartureState) -> Plan | None:
    """Remove a classic Swarm's containers, and the Engine's options for that Swarm.

    In a classic Swarm the Engine stores its networks in Consul, so it cannot keep those options.
    The options of a native Swarm stay until `nodeagent reset`.
    """
    removals = []
    for name in state.containers:
        if name != consul_config.CONTAINER:
            removals.append(RemoveContainer(name))
    if removals:
        return change(*removals)
    for step, step_state in state.classic_steps:
        assert step.undo is not None
        plan = step.undo(spec, step_state)
        if not plan.is_done:
            return plan
    return None


def _report_departure(spec: NodeSpec, state: DepartureState) -> Plan | None:
    """Deregister this node's services from Consul, and record there that it has left."""
    if state.entries is None:
        return None
    if state.services:
        return deregister_services(state)
    record = _read_leaving_record(spec, state)
    if record.phase == "left":
        return None
    reason = "tell the servers that this node has left"
    return _write_leaving_record(record, "left", reason)


def _forget_cluster(state: DepartureState) -> Plan:
    """Prepare to join any cluster: move Consul's data away, and remove identity.json last."""
    changes: list[Change] = []
    unit = state.system_engine
    is_in_use = unit.enabled == "enabled" or unit.is_active
    if unit.exists and is_in_use:
        changes.append(DisableUnit(paths.SYSTEM_ENGINE_UNIT))
    if state.consul_data:
        directory = paths.QUARANTINE / f"consul-{state.now_s:.0f}"
        changes.append(MoveFile(paths.CONSUL_DATA, directory))
    changes.append(RemoveTree(paths.CONSUL_CONFIG.parent))
    changes.append(RemoveTree(paths.CONSUL_TOKENS))
    for path in CLUSTER_FILES:
        if str(path) in state.cluster_files:
            changes.append(RemoveFile(path))
    changes.append(RemoveFile(paths.IDENTITY))
    return change(*changes)


def _read_leaving_record(spec: NodeSpec, state: DepartureState) -> LeavingRecord:
    """Read this node's record; a record for an earlier Swarm id counts as empty."""
    keys = KvKeys(spec.key_prefix)
    key = keys.leaving(state.node)
    entry = state.entry(key)
    phase, _, recorded_id = entry.value.partition(" ")
    own_id = state.swarm.node_id if state.swarm else ""
    if own_id and own_id != recorded_id:
        return LeavingRecord(key, entry.index, "", own_id)
    return LeavingRecord(key, entry.index, phase, recorded_id or "-")


def _write_leaving_record(record: LeavingRecord, phase: str, reason: str) -> Plan:
    """Return the plan that advances the record to another phase, by compare-and-set."""
    text = f"{phase} {record.swarm_id}"
    return change(UpdateRecord(record.key, text, record.index, reason))


def leave_step(
    *, without_quorum: bool, is_forced: bool = False, drops_swarm: bool = False, attempt: str = "1"
) -> AnyStep:
    """Return the one step of `nodeagent leave`."""
    leave_cluster = functools.partial(
        diff,
        without_quorum=without_quorum,
        is_forced=is_forced,
        drops_swarm=drops_swarm,
        attempt=attempt,
    )
    return Step("leave", requires=(), observe=observe, diff=leave_cluster)

"""The step `swarm`: makes this node a member of the cluster's one Swarm.

There are two kinds: the Engine's own (native) Swarm, which `diff_native` handles, and a classic
Swarm, which runs in containers (`agent/classic/classic_swarm.py`). The first server that gets here
records the cluster's kind in Consul, and each node records its own on its disk; neither changes
automatically. This module makes the two agree, and then plans the membership for that kind. A node
that has no kind of its own yet follows the cluster; a node that has already recorded the other
kind, or does not support the cluster's kind, is blocked.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from nodeagent.agent.classic import classic_swarm
from nodeagent.agent.converge.changes import (
    Change,
    RemoveContainer,
    RemoveFile,
    RestartUnit,
    StartTransientUnit,
    WriteFile,
)
from nodeagent.agent.converge.cluster_changes import (
    CERTIFICATE_LIFE_LABEL,
    CLUSTER_LABEL,
    ChangeSwarmNode,
    InitSwarm,
    JoinSwarm,
    LeaveSwarm,
    PublishSwarm,
    ReleaseLock,
    RemoveSwarmNode,
    SetCertificateLife,
    TakeLock,
    UpdateRecord,
)
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps import (
    manager_copy,
    saved_labels,
    surviving_worker,
    swarm_mode,
    swarm_state,
)
from nodeagent.agent.steps.engine_state import mark_restart_pending
from nodeagent.agent.steps.swarm_state import NativeState
from nodeagent.core import json_records, paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S, majority
from nodeagent.machine.model import ABSENT, Entry, SwarmInfo
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.fixes import in_words, loses_data, restarts_engine_in_words, safe
from nodeagent.shared.records.kv_keys import KvKeys, readable_entries
from nodeagent.shared.records.recovery_records import REJOIN_COMMAND, RecoveryTask, laptop_command
from nodeagent.shared.records.swarm_records import SwarmKeys, SwarmRecord, record_text
from nodeagent.spec.spec import NodeSpec

_AWAITED_MANAGER = "a Swarm manager to be registered in Consul"  # what a node waits for
_LEFT_OVER_REASON = "it is left over from an interrupted start, alone and never published"
_HINT_IF_REMOVED = (
    "; if it was off for so long that they removed it: docker swarm leave, and it joins again"
)
_RESTART_ENGINE = "systemctl restart docker.service"

_DEFAULT_CERTIFICATE_LIFE_S = 90 * DAY_S  # swarmkit ca/certificates.go
# An Engine renews its certificate after 50 to 80 % of its validity (swarmkit ca/config.go), so more
# than a year is left whenever a machine is switched off.
CERTIFICATE_LIFE_S = 6 * 365 * DAY_S
_EXPIRED_ERROR = "not valid after"  # swarmkit ca/certificates.go, `checkExpiry`


@frozen_dataclass
class SwarmState:
    """This node's membership in its Swarm, and which kind of Swarm the cluster has agreed on."""

    mode: swarm_mode.Mode  # this node's kind of Swarm
    agreed: Entry | None  # the cluster's kind in Consul; None until a server has recorded it
    member: (
        NativeState | classic_swarm.MembershipState | None
    )  # None if the Engine does not support the kind
    containers: tuple[str, ...] = ()  # left over on a node whose Swarm was classic before


def observe(spec: NodeSpec, host: Host) -> SwarmState:
    engine = host.engine.info()
    chosen = swarm_mode.decide(spec, host, engine)
    agreed = readable_entries(spec, host).get(swarm_mode.cluster_mode_key(spec))
    if chosen.is_classic:
        classic_state = classic_swarm.observe(spec, host)
        return SwarmState(chosen, agreed, classic_state)
    containers = _left_over_containers(host, chosen)
    if chosen.kind == "classic":
        return SwarmState(chosen, agreed, None, containers)
    native_state = swarm_state.observe(spec, host, engine)
    return SwarmState(chosen, agreed, native_state, containers)


def _left_over_containers(host: Host, chosen: swarm_mode.Mode) -> tuple[str, ...]:
    if chosen.recorded != "classic":
        return ()
    if host.system_engine.info() is None:
        return ()
    containers = classic_swarm.existing_containers(host)
    return tuple(containers)


def diff(spec: NodeSpec, state: SwarmState) -> Plan:
    if state.containers:
        removals = [RemoveContainer(name) for name in state.containers]
        return change(*removals)
    kind = state.mode.kind
    if kind == "classic" and state.mode.classic_obstacle:
        return block(
            "this node's Engine is running, but cannot join a classic Swarm: "
            f"{state.mode.classic_obstacle}",
            fix="install a Docker Engine 20.10 that supports it, or give every node "
            "`swarm.mode: native`",
        )
    disagreement = _agree_on_kind(spec, state)
    if disagreement is not None:
        return disagreement
    if state.mode.recorded != kind:
        return change(WriteFile(paths.SWARM_MODE, f"{kind}\n", 0o600))
    if isinstance(state.member, NativeState):
        return diff_native(spec, state.member)
    assert state.member is not None
    return classic_swarm.diff(spec, state.member)


def _agree_on_kind(spec: NodeSpec, state: SwarmState) -> Plan | None:
    """Return the plan that makes the cluster's kind and this node's agree; None once they do."""
    chosen = state.mode
    if state.agreed is None:
        return _record_kind(spec, chosen.kind)
    agreed = state.agreed.value
    if agreed == chosen.kind:
        return None
    if swarm_mode.should_follow_cluster(spec, chosen, agreed):
        return change(WriteFile(paths.SWARM_MODE, "native\n", 0o600))
    return _block_on_other_kind(spec, chosen, agreed)


def _record_kind(spec: NodeSpec, kind: swarm_mode.Kind) -> Plan | None:
    """Record the cluster's kind on a server; a native worker need not wait for that."""
    if spec.is_server:
        key = swarm_mode.cluster_mode_key(spec)
        reason = f"record that the cluster's Swarm is {kind}"
        return change(UpdateRecord(key, kind, 0, reason))
    if kind == "classic":
        return wait("a server to record which Swarm the cluster has")
    return None


def _block_on_other_kind(spec: NodeSpec, chosen: swarm_mode.Mode, agreed: str) -> Plan:
    key = swarm_mode.cluster_mode_key(spec)
    delete_key = shell_command("nodeagent", "consul", "kv", "delete", key)
    if agreed not in ("classic", "native"):
        problem = f"Consul's key {key} contains neither classic nor native"
        return block(problem, fix=loses_data(delete_key))
    problem = f"the cluster's Swarm is {agreed}, and this node's is {chosen.kind}"
    if chosen.classic_obstacle:
        problem += f": {chosen.classic_obstacle}"
    return block(
        problem,
        fix=in_words(
            f"give every node the same swarm.mode in {paths.SPEC}; if that is to be "
            f"{chosen.kind}: {delete_key}",
            "loses-data",
        ),
    )


# -- The native Swarm


def diff_native(spec: NodeSpec, state: NativeState) -> Plan:
    """Make this Engine a member of the cluster's native Swarm, in the role of the spec.

    The first server that claims the cluster's record in Consul initialises the Swarm. The record
    identifies that Swarm and the phase of its initialisation; `shared/records/swarm_records.py`
    describes the phases. This function follows them:

    - Before the record is published, a server advances it by one phase per round (`_initialise`).
    - Afterwards, each node joins the recorded Swarm, and leaves any other one that nobody needs.

    A server that lost the race, or was interrupted, may have created a Swarm of its own: with the
    cluster's label, but with no other nodes and nothing in it. Such a Swarm is left. Only an
    operator may leave a Swarm that has other nodes or services, because a Swarm is gone once all
    its managers have left. If the record itself is lost, with all of Consul's data, the Swarm that
    the managers are in is recorded again. An adopted Swarm is recorded in the same way
    (`deferred.py`).

    Managers join one at a time, under a lock in Consul, because each join changes the size of their
    quorum. The second and third may join together, since two managers cannot tolerate a failure
    either. The Swarm's leader adds them one after the other (swarmkit manager/state/raft, `Join`).
    """
    swarm = state.swarm
    if swarm is None:
        return wait("docker.service to answer on its socket")
    keys = SwarmKeys.from_spec(spec)
    record_key = keys.state if spec.is_server else keys.worker_entry
    try:
        record = SwarmRecord.parse(state.entries.get(record_key))
    except ValueError:
        get = shell_command("nodeagent", "consul", "kv", "get", record_key)
        return block(
            f"Consul's key {record_key} does not hold a record from nodeagent",
            fix=in_words(f"{get}; if nobody needs it, kv delete", "loses-data"),
        )
    is_member = record is not None and swarm.cluster_id in ("", record.swarm_id)
    certificates = _plan_certificates(spec, state, swarm) if is_member or spec.is_server else None
    if certificates is not None:
        return certificates
    if state.has_new_address and is_member and swarm.state != "locked":
        return _rejoin_at_new_address(spec, state, swarm)
    if spec.is_server and is_member and record is not None and record.phase == "published":
        copy = manager_copy.diff(spec, state.copy, swarm, state.entries)
        if copy is not None:
            return copy
    unusable = _handle_unusable_engine(spec, state, swarm)
    if unusable is not None:
        return unusable
    if record is not None and record.phase == "published":
        return _plan_membership(spec, state, swarm, record)
    return _plan_before_publication(spec, state, swarm, record)


def _handle_unusable_engine(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> Plan | None:
    """Return the plan for an Engine that cannot be in any Swarm in its present state, or None."""
    if state.unloaded_membership is not None:  # to initialise or to join would overwrite it
        # `docker swarm leave` also has this state, for as long as it removes the containers.
        return wait(
            "the Engine to load or to remove the Swarm membership on its disk",
            private=f", in {state.unloaded_membership}; unless it is leaving: {_RESTART_ENGINE}",
            code="membership-not-loaded",
        )
    if f"{_manager_endpoint(state.address)}: bind: cannot assign" in swarm.error:
        # The Engine never retries. Some machines get their private network late in the boot.
        reason = f"it started before {state.address} was there"
        return change(RestartUnit(paths.ENGINE_UNIT, reason))
    problem = f"the Engine's Swarm state is {swarm.state}"
    if swarm.error:
        problem += f": {swarm.error}"
    if swarm.state == "locked":
        return block(problem, fix=safe("docker swarm unlock"), code="swarm-locked")
    if swarm.state == "error":
        return block(problem, fix=restarts_engine_in_words(_fix_for_failed_start(spec)))
    if swarm.state == "pending" and not swarm.cluster_id:
        return change(LeaveSwarm("an earlier join to it never finished"))
    return None


def _fix_for_failed_start(spec: NodeSpec) -> str:
    if not spec.is_server:
        return (
            f"{_RESTART_ENGINE}; if that changes nothing: docker swarm leave --force, to join again"
        )
    if spec.servers == 1:
        return f"{_RESTART_ENGINE}; if that changes nothing, restore a backup onto a new machine"
    return f"{_RESTART_ENGINE}; if that changes nothing: {REJOIN_COMMAND}"


# -- Before publication


def _plan_before_publication(
    spec: NodeSpec, state: NativeState, swarm: SwarmInfo, record: SwarmRecord | None
) -> Plan:
    """Plan for a cluster without a Swarm: a server creates it. Never leave a Swarm in use."""
    if swarm.state == "pending":
        return wait("the Engine to reach its Swarm's managers")
    is_active = swarm.state == "active"
    if state.is_adopted and not spec.is_server:
        return wait("a server to record that this Swarm is the cluster's")
    if is_active and not state.is_adopted and not _is_of_this_cluster(spec, state, swarm):
        return _refuse_other_swarm(swarm, "has no Swarm yet")
    if spec.is_server:
        return _initialise(spec, state, swarm, record)
    if is_active:
        return change(LeaveSwarm(_LEFT_OVER_REASON))
    return wait("a server to initialise the cluster's Swarm")


def _is_of_this_cluster(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> bool:
    """Whether an agent of this cluster created this Engine's Swarm, which Consul does not know.

    A server records it again even if it is in use: then all servers have lost Consul's data. A
    worker can only leave it, so for a worker it must also be unused.
    """
    if spec.is_server:
        return _is_made_by_cluster(spec, swarm)
    return _is_left_over(spec, state, swarm)


def _initialise(
    spec: NodeSpec, state: NativeState, swarm: SwarmInfo, record: SwarmRecord | None
) -> Plan:
    """Advance the record by one phase, unless another server holds it."""
    if record is None:
        return _claim_init(spec, state, ABSENT, "claim the cluster's one swarm init")
    session = record.entry.session
    if record.node != state.node:
        if session:
            return wait(f"{record.node} to initialise the cluster's Swarm")
        reason = f"take over swarm init from {record.node}, which is gone"
        return _claim_init(spec, state, record.entry, reason)
    if swarm.state != "active":
        if record.phase == "intent" and session:
            return _init_swarm(spec, state, session)
        return _claim_init(spec, state, record.entry, "claim the cluster's swarm init again")
    if record.swarm_id != swarm.cluster_id:
        keys = SwarmKeys.from_spec(spec)
        initialised = record_text("initialised", state.node, swarm.cluster_id)
        reason = "record the Swarm's id"
        return change(UpdateRecord(keys.state, initialised, record.entry.index, reason))
    if state.new_ingress is not None:  # the Engine takes the new one down with the old (20.10.24)
        return change(mark_restart_pending(), state.new_ingress)
    return change(_publish(spec, state, swarm, record))


def _init_swarm(spec: NodeSpec, state: NativeState, session: str) -> Plan:
    """Initialise the Swarm on this Engine; `session` is the session that wrote the intent."""
    swarm_init = InitSwarm(
        address=state.address,
        cluster=spec.cluster,
        session=session,
        pool=state.pool,
    )
    return change(swarm_init)


def _claim_init(spec: NodeSpec, state: NativeState, seen: Entry, reason: str) -> Plan:
    """Write the intent to initialise the Swarm, under a new session."""
    key = SwarmKeys.from_spec(spec).state
    intent = record_text("intent", state.node)
    return change(TakeLock(key, intent, (seen.unchanged(key),), reason))


def _publish(
    spec: NodeSpec, state: NativeState, swarm: SwarmInfo, record: SwarmRecord
) -> PublishSwarm:
    """Make this Engine's Swarm the cluster's."""
    keys = SwarmKeys.from_spec(spec)
    return PublishSwarm(
        key=keys.state,
        value=record_text("published", state.node, swarm.cluster_id),
        seen_index=record.entry.index,
        worker_entry=keys.worker_entry,
        manager_token=keys.manager_token,
    )


# -- After publication


def _plan_membership(
    spec: NodeSpec, state: NativeState, swarm: SwarmInfo, record: SwarmRecord
) -> Plan:
    """Make this Engine a member of the recorded Swarm, and of no other."""
    if swarm.state == "inactive":
        return _join(spec, state, record)
    if swarm.cluster_id and swarm.cluster_id != record.swarm_id:
        return _plan_for_other_swarm(spec, state, swarm, record)
    is_removed = saved_labels.is_removed(state.removal_status, swarm.node_id)
    if is_removed and not swarm.is_manager:
        return change(LeaveSwarm("its managers have removed this node"))
    if state.restore_with_old_keys is not None:
        return surviving_worker.plan_restart_after_restore(state.restore_with_old_keys)
    if state.lost_managers is not None:  # a Swarm from before this node joined never answers it
        query = saved_labels.query_removal(spec, state.node, state.removal_status, swarm.node_id)
        return (
            change(query)
            if query
            else surviving_worker.diff_after_restore(spec, state.lost_managers)
        )
    if swarm.state != "active":
        return _wait_for_managers(spec, state, swarm)
    if spec.is_server != swarm.is_manager:
        return _plan_for_wrong_role(spec, state, swarm)
    if swarm.error:
        return wait("the Swarm", private=f": {swarm.error}{_recovery_hint(spec, state)}")
    clean_up = _clean_up_after_join(spec, state, record)
    if clean_up is not None:
        return clean_up
    role = "manager" if swarm.is_manager else "worker"
    return done(f"{role} in Swarm {record.swarm_id}", notice=manager_copy.notice(state.copy))


def _wait_for_managers(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> Plan:
    """Wait for the managers, and ask the servers whether the managers have removed this node.

    A manager does not ask: it leaves its Swarm only when the owner abandons that Swarm (`recover`).
    """
    if swarm.node_id and not swarm.is_manager:
        query = saved_labels.query_removal(spec, state.node, state.removal_status, swarm.node_id)
        if query is not None:
            return change(query)
    hints = "" if spec.is_server else _HINT_IF_REMOVED
    hints += _recovery_hint(spec, state)
    return wait(
        "the Engine to reach its Swarm's managers",
        private=hints,
        code="recovery-advised" if state.has_lost_managers else "",
    )


def _recovery_hint(spec: NodeSpec, state: NativeState) -> str:
    if not state.has_lost_managers:
        return ""
    return (
        f"; too few of its managers are left, so on your computer: {laptop_command(spec.cluster)}"
    )


def _plan_for_other_swarm(
    spec: NodeSpec, state: NativeState, swarm: SwarmInfo, record: SwarmRecord
) -> Plan:
    """Decide which Swarm to keep when this Engine's Swarm is not the recorded one."""
    if _is_left_over(spec, state, swarm):
        return change(LeaveSwarm(_LEFT_OVER_REASON))
    if state.is_swarm_of_most_servers:  # somebody has moved most servers to it by hand
        reason = f"make Swarm {swarm.cluster_id} the cluster's: "
        reason += f"most servers have left {record.swarm_id}"
        publication = _publish(spec, state, swarm, record)
        return change(replace(publication, reason=reason))
    own_swarm = f"is {record.swarm_id}"
    if spec.is_server and not state.is_empty:
        return _refuse_other_swarm(swarm, own_swarm, needed_elsewhere=record.swarm_id)
    return _refuse_other_swarm(swarm, own_swarm)


def _plan_for_wrong_role(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> Plan:
    """Wait for another server to promote this server; block if a worker is a manager."""
    if not spec.is_server:
        return block(
            f"this node is a manager in the Swarm, and {paths.SPEC} says {spec.role}",
            fix=f"on a manager: {shell_command('docker', 'node', 'demote', swarm.node_id)}",
            code="worker-is-manager",
        )
    keys = KvKeys(spec.key_prefix)
    key = keys.server_swarm_id(state.node)
    claimed = state.entry(key)
    if claimed.value != swarm.node_id:
        reason = "record which Engine is this server's"
        return change(UpdateRecord(key, swarm.node_id, claimed.index, reason))
    return wait("another server to make this node a manager of the Swarm")


def _clean_up_after_join(spec: NodeSpec, state: NativeState, record: SwarmRecord) -> Plan | None:
    """Remove this node's former Swarm entries, and release its locks; None if that is done."""
    if state.former_entries:  # before another manager joins: a former one counts in the quorum
        changes: list[Change] = []
        for entry in state.former_entries:
            changes += saved_labels.save_before_removal(
                spec, state.entries, entry, state.machine_id
            )
        changes += [_remove_former_entry(entry) for entry in state.former_entries]
        return change(*changes)
    join_lock = state.own_join_lock(spec)
    if join_lock:
        return change(ReleaseLock(join_lock, state.entry(join_lock).session))
    init_session = record.entry.session
    if record.node == state.node and init_session:
        return change(ReleaseLock(SwarmKeys.from_spec(spec).state, init_session))
    return None


def _remove_former_entry(former: SwarmNode) -> Change:
    """Remove an entry. A manager cannot be removed, so it is only demoted in this round."""
    if former.role == "manager":
        reason = f"demote the former {former.name} in the Swarm ({former.id})"
        return ChangeSwarmNode(former.id, reason, role="worker")
    return RemoveSwarmNode(former.id, former.name)


# -- Joining


def _join(spec: NodeSpec, state: NativeState, record: SwarmRecord) -> Plan:
    if spec.is_server:
        return _join_as_manager(spec, state, record)
    managers = _managers_to_join(state)
    if not managers:
        return wait(_AWAITED_MANAGER)
    join = JoinSwarm(
        address=state.address,
        managers=managers,
        role="worker",
        token=record.worker_token,
    )
    return change(join)


def _join_as_manager(spec: NodeSpec, state: NativeState, record: SwarmRecord) -> Plan:
    keys = SwarmKeys.from_spec(spec)
    token = state.entries.get(keys.manager_token)
    if token is None:
        return wait("the cluster's join token in Consul")
    managers = _managers_to_join(state)
    if not managers and state.has_set_aside_swarm:
        return block(
            f"Swarm {record.swarm_id} has no manager, and its state is in {paths.RECOVERY_COPIES}",
            fix=restarts_engine_in_words(f"on your computer: {laptop_command(spec.cluster)}"),
            code="recovery-advised",
        )
    if not managers and state.has_left_state_behind:
        return block(
            f"Swarm {record.swarm_id} has no manager: the Engine has a new data-root, and its "
            f"state is still in {paths.DEFAULT_DATA_ROOT}",
            fix=restarts_engine_in_words(
                f"set data-root back to {paths.DEFAULT_DATA_ROOT}; then {_RESTART_ENGINE}"
            ),
        )
    if not managers and spec.servers == 1:
        restore = shell_command("nodeagent", "restore", spec.cluster, "--machines", "FILE")
        delete = shell_command("nodeagent", "consul", "kv", "delete", keys.state)
        return block(
            f"Swarm {record.swarm_id} is gone: its one manager, this machine, has left it",
            fix=in_words(
                f"to get it back from a backup, on your computer: {restore}; "
                f"if there is none, to create a new Swarm: {delete}",
                "loses-data",
            ),
        )
    if not managers:
        return wait(_AWAITED_MANAGER)
    session = _join_lock_session(spec, state, max_holders=2 if len(state.managers) == 1 else 1)
    if isinstance(session, Plan):
        return session
    join = JoinSwarm(
        address=state.address,
        managers=managers,
        role="manager",
        token=Secret(token.value),
        session=session,
    )
    return change(join)


def _managers_to_join(state: NativeState) -> tuple[str, ...]:
    """Return the other managers whose checks pass, or else all others in the catalogue.

    No list is kept on disk: a node that can read the join token can read the catalogue, too.
    """
    own_endpoint = _manager_endpoint(state.address)
    other_managers = sorted(state.managers.keys() - {own_endpoint})
    healthy_managers = [manager for manager in other_managers if state.managers[manager]]
    return tuple(healthy_managers or other_managers)


def _manager_endpoint(address: str) -> str:
    """Return a manager's address as managers are registered in Consul, with the port."""
    return f"{address}:{port_numbers.SWARM_MANAGER_PORT}"


def _join_lock_session(spec: NodeSpec, state: NativeState, max_holders: int = 1) -> str | Plan:
    """Return the session with which this node holds a join lock, or the plan to get one.

    `max_holders` is how many servers may hold one now.
    """
    own_lock = state.own_join_lock(spec)
    if own_lock:
        return state.entry(own_lock).session
    locks = {key: state.entry(key) for key in SwarmKeys.from_spec(spec).join_locks}
    holders = [lock.value for lock in locks.values() if lock.session]
    if len(holders) >= max_holders:
        return wait(f"{holders[0]} to finish joining the Swarm as manager")
    key = next(key for key, lock in locks.items() if not lock.session)
    reason = "take the managers' join lock"
    return change(TakeLock(key, state.node, (locks[key].unchanged(key),), reason))


def _rejoin_at_new_address(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> Plan:
    """Leave the Swarm and rejoin it, because the Engine advertises the machine's old address.

    A manager's Engine cannot be given a new address
    (docs/decisions.md#new-addresses-and-copied-disks). Its old entry counts in the managers' quorum
    until it is demoted, so the others need a quorum without it.
    """
    reason = f"this machine's address was {swarm.address} and is {state.address} now"
    if not spec.is_server:
        return change(LeaveSwarm(reason))
    own_endpoints = (_manager_endpoint(swarm.address), _manager_endpoint(state.address))
    other_managers = [manager for manager in state.managers if manager not in own_endpoints]
    unreachable_managers = [manager for manager in other_managers if not state.managers[manager]]
    answering = len(other_managers) - len(unreachable_managers)
    managers = len(other_managers) + 1
    needed = majority(max(spec.servers, managers))
    problem = f"this server's address was {swarm.address} and is {state.address} now"
    fix = f"give this machine {swarm.address} back; otherwise, on your computer: "
    fix += laptop_command(spec.cluster)
    if answering < needed and not unreachable_managers:
        return block(
            f"{problem}, and the Swarm has no quorum without it", fix=fix, code="recovery-advised"
        )
    if answering < needed:
        unreachable = _describe_unreachable(state, unreachable_managers)
        return block(
            f"{problem}; it can re-join the Swarm once {needed} of the other managers answer: "
            f"{unreachable}",
            fix=f"bring them back, or {fix}",
            code="recovery-advised",
        )
    session = _join_lock_session(spec, state)
    if isinstance(session, Plan):
        return session
    return change(LeaveSwarm(reason, session))


def _describe_unreachable(state: NativeState, managers: Sequence[str]) -> str:
    """Report that these managers (by ip:port) do not answer, by their nodes' names if known."""
    names = []
    for manager in managers:
        address = manager.rpartition(":")[0]
        names.append(state.names.get(address, address))
    subject = " and ".join(sorted(names))
    verb = "do" if len(names) > 1 else "does"
    return f"{subject} {verb} not"


# -- Certificates


def _plan_certificates(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> Plan | None:
    """Extend the certificates' validity, and replace an expired one; None if that is done."""
    if _EXPIRED_ERROR in swarm.error:
        return _replace_expired_certificate(spec, state, swarm)
    if state.was_renewal_started and swarm.state == "active":
        return change(RemoveFile(paths.RENEWAL_STARTED))
    if not swarm.error and _has_default_certificate_life(spec, swarm):
        return change(SetCertificateLife(CERTIFICATE_LIFE_S))
    return None


def _has_default_certificate_life(spec: NodeSpec, swarm: SwarmInfo) -> bool:
    """Whether nobody has set the validity. An adopted Swarm keeps its owner's settings."""
    is_default = swarm.certificate_life_s == _DEFAULT_CERTIFICATE_LIFE_S
    is_ours = _is_made_by_cluster(spec, swarm)
    return is_default and is_ours and CERTIFICATE_LIFE_LABEL not in swarm.labels


def _replace_expired_certificate(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> Plan:
    """Replace an expired certificate: a worker rejoins, and a manager signs a new one itself.

    A manager has the CA's key. It renews the certificate outside the agent's sandbox, and makes
    only one attempt.
    """
    if not spec.is_server:
        return change(LeaveSwarm("its certificate has expired"))
    if not state.was_renewal_started:
        task = json_records.dump(RecoveryTask("restart-engine"))
        command = (str(paths.LAUNCHER), "recovery-task", task)
        purpose = "renew this manager's expired certificate"
        start = StartTransientUnit(paths.RENEWAL_UNIT, purpose, command)
        return change(start, WriteFile(paths.RENEWAL_STARTED, "", 0o600))
    if state.is_renewing:
        return wait("the renewal of this manager's expired certificate")
    return block(
        f"this manager's certificate has expired, and {paths.RENEWAL_UNIT} could not renew it: "
        f"{swarm.error}",
        fix=restarts_engine_in_words(
            f"if the other managers have a quorum: {REJOIN_COMMAND}; "
            f"otherwise, on your computer: {laptop_command(spec.cluster)}"
        ),
        code="recovery-advised",
    )


# -- Other Swarms


def _is_made_by_cluster(spec: NodeSpec, swarm: SwarmInfo) -> bool:
    """Whether an agent of this cluster initialised this Swarm; only its managers know."""
    return swarm.labels.get(CLUSTER_LABEL) == spec.cluster


def _is_left_over(spec: NodeSpec, state: NativeState, swarm: SwarmInfo) -> bool:
    """Whether an agent of this cluster made this Engine's Swarm, and nobody uses it."""
    return _is_made_by_cluster(spec, swarm) and state.is_empty


def _refuse_other_swarm(swarm: SwarmInfo, own_swarm: str, needed_elsewhere: str = "") -> Plan:
    """Block, so that an operator decides about a Swarm that may be in use.

    `own_swarm` completes "this cluster …". `needed_elsewhere` is the id of the Swarm that another
    server has to be in before this one is left: once all its managers leave a Swarm, it is gone
    with its services.
    """
    swarm_id = swarm.cluster_id or "id unknown"
    condition = "nobody needs that one"
    if needed_elsewhere:
        condition = (
            f"another server's `docker info` has ClusterID {needed_elsewhere}, and {condition}"
        )
    return block(
        f"this Engine is in another Swarm ({swarm_id}); this cluster {own_swarm}",
        fix=in_words(f"if {condition}: docker swarm leave --force", "loses-data"),
    )


STEP = Step(
    "swarm",
    requires=("engine", "access", "signing", "guard", "ports", "encryption", "awaited"),
    observe=observe,
    diff=diff,
    is_in_status_line=True,
)

"""The step `drain`: one server moves tasks off the nodes that are to be drained.

A node is drained if it has a `DrainRequest` or holds the update slot. A drain has three phases: the
node is paused, so that it keeps its tasks but receives no new ones; tasks move; and only then is
the node drained. Only the tasks of start-first services that run nowhere else are moved first. All
others are left to the Swarm's own drain. The node stays paused while a job depends on it.

This module decides what happens to the node, and `moves.py` what happens to each service. All
progress is stored in the node's labels and in Consul, so another server can take over.

On every node, the step also cancels a shutdown's drain request after the next boot, and publishes
the records from which `agent/steps/disruption.py` decides whether a disruption would leave data
behind.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace

from nodeagent.agent.converge.changes import Change, RemoveFile
from nodeagent.agent.converge.cluster_changes import DeleteKeys, SetSwarmNode, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.features.drain import moves
from nodeagent.agent.features.drain.service_updates import (
    MoveRecord,
    Workload,
    collect,
    has_legacy_label,
)
from nodeagent.agent.steps import disruption
from nodeagent.agent.steps.acting_server import (
    MembersState,
    is_disposable,
    node_names,
    observe_on_drain_server,
)
from nodeagent.core import json_records, paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_duration
from nodeagent.machine.model import ABSENT, Entries, Entry
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared import swarm_nodes
from nodeagent.shared.disruption import (
    describe_stopped,
    find_anonymous_data,
    find_local_data,
    find_stopped_data,
    may_leave_data,
    reported_anonymous,
)
from nodeagent.shared.findings import join_first
from nodeagent.shared.jobs import RunningJob, running_jobs
from nodeagent.shared.maintenance_lock import command_to_finish, draining_command
from nodeagent.shared.records.drain_records import (
    CORDON_LABEL,
    MAX_MOVE_TIMEOUT_S,
    SHUTDOWN_REASONS,
    UPDATE,
    Cordon,
    DrainRequest,
    DrainStatus,
    availability_without_cordon,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import data_risks
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.locks import nodes_in_use
from nodeagent.shared.volumes.mounts import NOTHING_SHARED, SharedStorage, local_mounts
from nodeagent.spec.spec import NodeSpec

IDLE_SUMMARY = "this node is not moving any tasks"
COMMAND_POLL_S = 1.0  # while a command such as `reboot` keeps this node drained
_MAX_NAMES = 5


@frozen_dataclass
class DrainState:
    """This node's own request, and on the server that handles drains, the whole Swarm."""

    node: str
    has_rebooted: bool  # it requested a drain at its shutdown, and has booted since
    drained_marker: str | None = None  # the text of `paths.PUSH_DRAINED`
    own_entries: Entries = field(default_factory=dict)  # this node's keys in Consul
    shared_storage: SharedStorage | None = None  # None: it is not known
    cluster: MembersState | None = None
    workloads: Sequence[Workload] = ()
    local_data: Sequence[LocalData] = ()
    data_warnings: Sequence[str] = ()
    jobs: Mapping[str, RunningJob] = field(default_factory=dict)  # see `running_jobs`
    are_tasks_listed: bool = False  # tasks are listed only if there may be something to do
    attached_nodes: frozenset[str] = frozenset()  # ids; listed only while a node is being drained
    now: float = 0.0  # in s since 1970
    boot_id: str = ""

    def own_value(self, key: str) -> str:
        return self.own_entries.get(key, ABSENT).value


def observe(spec: NodeSpec, host: Host) -> DrainState:
    node = host.network.hostname()
    boot_of_request = host.files.read(paths.DRAINED_AT_SHUTDOWN)
    boot_id = host.files.read(paths.BOOT_ID) or ""
    state = DrainState(node, has_rebooted=boot_of_request not in (None, boot_id))
    state = replace(state, drained_marker=host.files.read(paths.PUSH_DRAINED))
    keys, now = KvKeys(spec.key_prefix), host.clock.now()
    state = replace(state, own_entries=host.consul.get(keys.node_prefix(node)))
    with contextlib.suppress(HostError):  # a volume plugin that hangs must not stop the drains
        state = replace(state, shared_storage=disruption.own_shared_storage(host))
    cluster = observe_on_drain_server(spec, host)
    if cluster is None:
        return state
    services = host.engine.swarm_services()
    is_cordoned = any(CORDON_LABEL in entry.labels for entry in cluster.swarm)
    has_work = spec.balance or is_cordoned or bool(_requests_by_swarm_id(spec, cluster))
    are_tasks_listed = has_work or any(
        _may_need_update(keys, cluster, each, now) for each in services
    )
    movable = [each for each in services if may_leave_data(each, cluster.swarm)]
    reported = reported_anonymous(keys, cluster.entries, cluster.swarm)
    tasks = host.engine.swarm_service_tasks() if are_tasks_listed or movable or reported else ()
    swarm = SwarmListing(services, tasks, cluster.swarm)
    anonymous, stopped = find_anonymous_data(swarm, reported), find_stopped_data(swarm, reported)
    shared = disruption.shared_storage_by_node(keys, cluster.entries, cluster.swarm)
    risks = data_risks.find_risks(services, SharedStorage.union(shared.values()))
    at_risk = {risk.service for risk in risks if risk.kind != "ambiguous-name"}
    at_risk |= {each.service for each in anonymous}  # a move replaces its tasks on all nodes
    listed = tasks if are_tasks_listed else ()
    return replace(
        state,
        cluster=cluster,
        workloads=[
            replace(each, must_run_once=each.name in at_risk)
            for each in collect(services, listed, keys, cluster.entries)
        ],
        local_data=(
            *find_local_data(SwarmListing(movable, tasks, cluster.swarm), shared),
            *anonymous,
            *stopped,
        ),
        data_warnings=[
            *dict.fromkeys(describe_stopped([each]) for each in stopped),
            *_describe_left_data(movable, tasks, cluster.swarm, shared),
            *(risk.message for risk in risks),
        ],
        jobs=running_jobs(swarm) if has_work else {},
        are_tasks_listed=are_tasks_listed,
        attached_nodes=host.engine.swarm_attached_nodes() if is_cordoned else frozenset(),
        now=now,
        boot_id=boot_id,
    )


def _describe_left_data(
    services: Sequence[SwarmService],
    tasks: Sequence[SwarmTask],
    nodes: Sequence[SwarmNode],
    shared_by_node: Mapping[str, SharedStorage],
) -> Iterator[str]:
    for service in services:
        left = data_risks.find_left_data(service, tasks, nodes)
        if left and local_mounts(service, shared_by_node[left.home.name]):
            yield f"service {service.name} has left its data on {left.home.name}"


def _may_need_update(
    keys: KvKeys, cluster: MembersState, service: SwarmService, now: float
) -> bool:
    """Whether an earlier move, including one by release 0.2.0, may need a follow-up."""
    if has_legacy_label(service.spec) or has_legacy_label(service.previous):
        return True
    record = MoveRecord.parse(cluster.entry(keys.move_record(service.id)).value)
    if record is None:
        return False
    if record.chain:
        return service.is_rolled_back
    return service.update_state != "completed" or abs(now - record.since) < MAX_MOVE_TIMEOUT_S


def diff(spec: NodeSpec, state: DrainState) -> Plan:
    keys = KvKeys(spec.key_prefix)
    if state.has_rebooted:
        return change(*_cancel_shutdown_request(keys, state))
    if records := list(_publish_storage(keys, state)):
        return change(*records)
    plan = done(IDLE_SUMMARY) if state.cluster is None else _plan_drains(spec, state, state.cluster)
    notices = (_own_drain_notice(keys, state), _data_notice(state.data_warnings))
    if notices[0] and state.drained_marker is not None and not spec.is_server:
        # A worker does not watch its own keys, and this advice must end with the drain.
        plan = replace(plan, is_pending=True, poll_s=COMMAND_POLL_S)
    return replace(plan, notice="; ".join(filter(None, notices)))


def _publish_storage(keys: KvKeys, state: DrainState) -> Iterator[Change]:
    if state.shared_storage is not None:
        yield from _publish_shared_storage(
            keys, state.own_entries, state.node, state.shared_storage
        )
    if state.cluster is not None:
        yield from _publish_local_data(keys, state.cluster.entries, state.local_data)


def _own_drain_notice(keys: KvKeys, state: DrainState) -> str:
    """Return a notice if this node stays drained until an operator ends the drain."""
    request = DrainRequest.parse(state.own_value(keys.drain_request(state.node)))
    if request is None or request.reason in SHUTDOWN_REASONS:
        return ""
    status = request.matching(DrainStatus.parse(state.own_value(keys.drain_status(state.node))))
    if status is None or status.state == "stopped":
        return ""
    if state.drained_marker is None:
        return "it is drained (to undo: nodeagent drain --back)"
    command = draining_command(state.drained_marker)
    fix = command_to_finish(command, keys.cluster, state.node)
    return f"`{command}` has drained it (if that was interrupted: {fix})"


def _data_notice(warnings: Sequence[str]) -> str:
    """Return the first warning and a count of the others, to fit into a status line."""
    which = f"this and {len(warnings) - 1} more" if len(warnings) > 1 else "this"
    return f"{warnings[0]} (nodeagent diagnose explains {which})" if warnings else ""


def _plan_drains(spec: NodeSpec, state: DrainState, cluster: MembersState) -> Plan:
    """Advance all drains, on the server that handles them."""
    keys = KvKeys(spec.key_prefix)
    drains = _collect_drains(spec, state, cluster)
    updates: list[Change] = []
    updated = []
    for workload in state.workloads if state.are_tasks_listed else ():
        if changes := moves.plan_service_updates(keys, workload, drains, state.now):
            updates += changes
            updated.append(workload)
    # Services come last, so that one whose update fails does not delay any node's status.
    changes = (
        _plan_phase(drains, updated)
        or list(_report_progress(spec, cluster, drains, updated))
        or updates
        or list(moves.delete_outdated_records(keys, cluster.entries, state.workloads, drains))
    )
    if changes:
        return change(*changes)
    return _plan_without_changes(spec, state, cluster, drains)


def _plan_without_changes(
    spec: NodeSpec,
    state: DrainState,
    cluster: MembersState,
    drains: Sequence[moves.Drain],
) -> Plan:
    """Report what the drains are waiting for. If none is waiting, tasks may be rebalanced."""
    keys = KvKeys(spec.key_prefix)
    statuses = [status for drain in drains if (status := _drain_status(drain, ()))]
    moving = [status.message for status in statuses if status.state == "moving"]
    is_moving = any(moves.is_moving(workload, state.now) for workload in state.workloads)
    if moving or is_moving or any(drain.request is None for drain in drains):
        return done("; ".join(moving) or "a move of tasks is finishing", is_pending=True)
    is_updating = bool(UpdateSlot.parse(cluster.entry(keys.update_slot).value).node)
    if spec.balance and not is_updating:
        entry = cluster.entry(keys.balance)
        return moves.Rebalancer(
            keys, entry, cluster.swarm, state.workloads, state.local_data, state.boot_id, state.now
        ).plan()
    messages = [status.message for status in statuses]
    for workload in state.workloads:
        if workload.refusal:
            messages.append(f"the Swarm refuses to update {workload.name}: {workload.refusal}")
    return done("; ".join(messages) or IDLE_SUMMARY)


def _cancel_shutdown_request(keys: KvKeys, state: DrainState) -> Iterator[Change]:
    """Delete the request that this node made at its shutdown, and its marker file."""
    request = DrainRequest.parse(state.own_value(keys.drain_request(state.node)))
    if request is not None and request.reason in SHUTDOWN_REASONS:
        reason = "report to the servers that this node is up again"
        yield DeleteKeys((keys.drain_request(state.node),), reason)
    yield RemoveFile(paths.DRAINED_AT_SHUTDOWN)


def _requests_by_swarm_id(spec: NodeSpec, cluster: MembersState) -> dict[str, DrainRequest]:
    """Return the active drain requests, by Swarm node id."""
    keys = KvKeys(spec.key_prefix)
    requests = {}
    slot = UpdateSlot.parse(cluster.entry(keys.update_slot).value)
    if slot.availability and slot.phase in ("drain", "update"):
        request = DrainRequest(str(slot.number), UPDATE, is_forced=slot.is_forced)
        if entry := _swarm_entry_for_request(cluster, slot.node, request):
            requests[entry.id] = request
    for node in node_names(spec, cluster):
        requested = DrainRequest.parse(cluster.entry(keys.drain_request(node)).value)
        status = DrainStatus.parse(cluster.entry(keys.drain_status(node)).value)
        if requested is None or (status and (status.id, status.state) == (requested.id, "stopped")):
            continue
        if entry := _swarm_entry_for_request(cluster, node, requested):
            requests[entry.id] = requested
    return requests


def _swarm_entry_for_request(
    cluster: MembersState, node: str, request: DrainRequest
) -> SwarmNode | None:
    """Return the Swarm node that a request refers to; None if it is for an earlier machine."""
    machine_ids = [each.node_id for each in cluster.members if each.alive and each.name == node]
    if machine_ids and request.machine_id not in ("", *machine_ids):
        return None
    registration = cluster.registered.get(node)
    if registration is not None:
        return swarm_nodes.by_id(
            cluster.swarm_entries(node), swarm_nodes.registered_id(registration)
        )
    for entry in cluster.swarm_entries(node):  # a Consul that stops loses its registrations
        cordon = Cordon.from_node(entry)
        if cordon is not None and cordon.id == request.id:
            return entry
    return None


def _collect_drains(spec: NodeSpec, state: DrainState, cluster: MembersState) -> list[moves.Drain]:
    """Return a `Drain` for each node that has a request or a cordon."""
    requests = _requests_by_swarm_id(spec, cluster)
    uses = nodes_in_use(KvKeys(spec.key_prefix), cluster.entries) if requests else {}
    drains = []
    for entry in cluster.swarm:
        request = requests.get(entry.id)
        if request is not None or CORDON_LABEL in entry.labels:
            is_attached = entry.id in state.attached_nodes
            local_data = [each for each in state.local_data if each.node == entry.name]
            drains.append(
                moves.Drain(
                    entry,
                    request,
                    cluster.swarm,
                    state.workloads,
                    state.now,
                    is_attached,
                    local_data,
                    uses.get(entry.name, ""),
                    state.jobs.get(entry.name),
                )
            )
    return drains


def _report_progress(
    spec: NodeSpec,
    cluster: MembersState,
    drains: Sequence[moves.Drain],
    updated: Sequence[Workload],
) -> Iterator[Change]:
    """Report the progress of each node's request, and delete the requests that have ended."""
    keys = KvKeys(spec.key_prefix)
    for node in node_names(spec, cluster):
        request = DrainRequest.parse(cluster.entry(keys.drain_request(node)).value)
        stored = cluster.entry(keys.drain_status(node))
        own_drains = [drain for drain in drains if drain.node.name == node]
        if request is None:
            is_cordoned = any(drain.request is None for drain in own_drains)
            if keys.drain_status(node) in cluster.entries and not is_cordoned:
                yield DeleteKeys(
                    (keys.drain_status(node),), f"report to {node} that its drain is over"
                )
            continue
        is_shutdown = request.reason in SHUTDOWN_REASONS
        if is_shutdown and not is_disposable(spec, cluster, node) and cluster.is_gone(node):
            # The node then receives tasks as soon as it is back, without cancelling its request.
            yield DeleteKeys((keys.drain_request(node),), f"{node} has gone down")
            continue
        for drain in own_drains:
            status = _drain_status(drain, updated) if drain.request == request else None
            if status is not None and status.dump() != stored.value:
                yield _write_status(keys.drain_status(node), stored, status, node)


def _write_status(key: str, stored: Entry, status: DrainStatus, node: str) -> Change:
    return UpdateRecord(key, status.dump(), stored.index, f"report to {node}: {status.message}")


# -- Phases of a drain


def _plan_phase(drains: Sequence[moves.Drain], updated: Sequence[Workload]) -> list[Change]:
    """Return the changes to nodes that advance all drains.

    `updated` are the services that are about to be updated. A node waits for those that are updated
    for its own drain.
    """
    # A task that cannot be scheduled now never will be, unless a node is about to become usable
    # again.
    is_swarm_stable = all(drain.request is not None for drain in drains)
    changes: list[Change] = []
    for drain in drains:
        is_known = all(node.state != swarm_nodes.UNKNOWN for node in drain.swarm)
        changes += _plan_node(drain, updated, is_swarm_stable=is_swarm_stable and is_known)
    return changes


def _plan_node(
    drain: moves.Drain, updated: Sequence[Workload], *, is_swarm_stable: bool
) -> Iterator[Change]:
    node, request, cordon = drain.node, drain.request, drain.cordon
    if request is None:
        if not drain.awaited_services:
            yield _uncordon(node)
        return
    if cordon is None:
        if drain.objection is None and not drain.waits_for_use:
            yield _pause(node, request, drain.now)
        return
    if node.availability != cordon.availability:
        yield _accept_manual_availability(node, cordon)
        return
    if drain.is_paused and drain.objection and not cordon.problem:  # a constraint was removed
        stopped = replace(cordon, problem=drain.objection.message)
        yield _write_cordon(node, stopped, f"record that {node.name} has to keep its tasks")
        return
    checked = _with_unmovable_services(drain, cordon, is_swarm_stable=is_swarm_stable)
    if checked != cordon:
        names = ", ".join(sorted(checked.unmovable.keys() - cordon.unmovable.keys()))
        yield _write_cordon(node, checked, f"record that {names} cannot move off {node.name}")
        return
    if drain.is_paused and not any(map(drain.has_moved, updated)):
        yield from _end_pause(drain, cordon)


def _end_pause(drain: moves.Drain, cordon: Cordon) -> Iterator[Change]:
    """Drain a paused node once its services have moved, or let it keep its tasks."""
    node = drain.node
    availability = drain.final_availability
    is_waiting = drain.awaited_services or drain.waits_for_job
    if availability == cordon.availability or (is_waiting and not drain.is_stopped):
        return
    reason = f"keep the tasks on {node.name}: {cordon.problem or 'it is only rebooted'}"
    if availability == "drain":
        reason = f"drain {node.name}"
    labels = replace(cordon, availability=availability).added_to(node.labels)
    yield SetSwarmNode(node, availability, labels, reason, drain.is_forced)


def _pause(node: SwarmNode, request: DrainRequest, now: float) -> Change:
    """Pause a node for a request. A node that is already drained stays drained."""
    cordon = Cordon(
        id=request.id,
        reason=request.reason,
        original_availability=availability_without_cordon(node),
        availability="drain" if node.availability == "drain" else "pause",
        since=now,
    )
    return _write_cordon(node, cordon, f"keep new tasks off {node.name} ({request.reason})")


def _accept_manual_availability(node: SwarmNode, cordon: Cordon) -> Change:
    """Accept an availability that was set manually as the node's original availability."""
    problem = ""
    if node.availability != "drain":
        problem = f"somebody has set its availability to {node.availability}"
    cordon = replace(
        cordon,
        original_availability=node.availability,
        availability=node.availability,
        problem=problem,
    )
    reason = f"record that somebody has set {node.name} to {node.availability}"
    return _write_cordon(node, cordon, reason)


def _uncordon(node: SwarmNode) -> Change:
    """Remove a node's cordon, and restore its availability."""
    labels = {name: value for name, value in node.labels.items() if name != CORDON_LABEL}
    availability = availability_without_cordon(node)
    reason = f"give {node.name} its availability back: {availability}"
    return SetSwarmNode(node, availability, labels, reason)


def _write_cordon(node: SwarmNode, cordon: Cordon, reason: str) -> Change:
    return SetSwarmNode(node, cordon.availability, cordon.added_to(node.labels), reason)


def _with_unmovable_services(
    drain: moves.Drain, cordon: Cordon, *, is_swarm_stable: bool
) -> Cordon:
    """Return the cordon, with the services added that turn out to be unmovable."""
    unmovable = dict(cordon.unmovable)
    problem = cordon.problem
    for workload in drain.services_to_move:
        has_target = any(map(workload.may_run_on, drain.target_nodes))
        if is_swarm_stable and (workload.has_no_suitable_node or not has_target):
            unmovable[workload.name] = moves.NO_SUITABLE_NODE
        elif failure := _move_failure(drain, workload):
            unmovable[workload.name] = failure
            problem = problem or f"{workload.name} cannot move: {failure}"
    if drain.job and drain.is_paused and not drain.waits_for_job:
        unmovable[drain.job.name] = "it is a job, which this drain may have interrupted"
    return replace(cordon, unmovable=unmovable, problem=problem)


def _move_failure(drain: moves.Drain, workload: Workload) -> str:
    """Return why a service's move has failed; "" while it may still succeed.

    Workers can read this text, so it does not quote the Swarm's errors, which may contain a
    password.
    """
    assert drain.request is not None
    if workload.refusal:
        return "the Swarm refuses to update it"
    is_own_update = drain.has_moved(workload) and workload.valid_record is not None
    if is_own_update and workload.has_move_failed:
        look = shell_command("docker", "service", "ps", "--no-trunc", workload.name)
        return f"its new task fails (on a server: {look})"
    is_stuck = workload.service.is_paused or not drain.is_within_timeout
    if workload.is_being_deployed and is_stuck and not is_own_update:
        return "its deployment has not ended"
    if not drain.is_within_timeout:
        return f"its new task is not running after {format_duration(drain.request.timeout_s)}"
    return ""


def _drain_status(drain: moves.Drain, updated: Sequence[Workload]) -> DrainStatus | None:
    """Return the progress of a drain; None before it has begun."""
    cordon, node = drain.cordon, drain.node
    if cordon is None:
        if drain.request and drain.waits_for_use:
            force = shell_command("sudo", "nodeagent", "drain", "--force", node.name)
            awaited_use = f"{node.name}, because {drain.use}; if that is stuck: {force}"
            return _waiting(drain.request.id, awaited_use)
        objection = drain.objection
        if drain.request is None or objection is None:
            return None
        return DrainStatus(drain.request.id, "stopped", objection.message, objection.local_data)
    awaited = [workload for workload in updated if drain.has_moved(workload)]
    if drain.is_stopped:
        is_over = not awaited and node.availability == cordon.original_availability
        return DrainStatus(cordon.id, "stopped" if is_over else "moving", cordon.problem)
    if awaited := drain.awaited_services or awaited:
        names = join_first([workload.name for workload in awaited], _MAX_NAMES)
        return _waiting(cordon.id, f"the new tasks of {names}")
    if drain.waits_for_job:
        force = shell_command("sudo", "nodeagent", "drain", "--force", node.name)
        return _waiting(cordon.id, f"{node.name}, because {drain.job}; to interrupt it: {force}")
    stopping = [each.name for each in drain.workloads if _has_task_stopping_on(each, node)]
    if stopping and node.state == swarm_nodes.READY:
        names = join_first(stopping, _MAX_NAMES)
        return _waiting(cordon.id, f"the old tasks of {names} to end")
    messages = [
        f"{node.name} {'is drained' if cordon.availability == 'drain' else 'keeps its tasks'}"
    ]
    for name, reason in list(cordon.unmovable.items())[:_MAX_NAMES]:
        messages.append(f"{name} was not moved first: {reason}")
    return DrainStatus(cordon.id, "done", "; ".join(messages))


def _waiting(request_id: str, awaited: str) -> DrainStatus:
    return DrainStatus(request_id, "moving", f"waiting for {awaited}", waits_for=awaited)


def _has_task_stopping_on(workload: Workload, node: SwarmNode) -> bool:
    """Whether a task of the service is still running on the node, although it should stop."""
    for task in workload.tasks:
        is_to_end = node.availability == "drain" or workload.service.is_job or not task.is_wanted
        if task.node_id == node.id and task.state == "running" and is_to_end:
            return True
    return False


# -- Records of local data


def _publish_shared_storage(
    keys: KvKeys, entries: Entries, node: str, shared: SharedStorage
) -> Iterator[Change]:
    text = "" if shared == NOTHING_SHARED else json_records.dump(shared)
    reason = "report this node's shared storage to the servers"
    return _publish(keys.shared_storage(node), entries, text, reason)


def _publish_local_data(
    keys: KvKeys, entries: Entries, local_data: Sequence[LocalData]
) -> Iterator[Change]:
    reason = "publish which services could start away from their data"
    return _publish(keys.local_data, entries, disruption.dump_local_data(local_data), reason)


def _publish(key: str, entries: Entries, text: str, reason: str) -> Iterator[Change]:
    """Write a key, or delete it if `text` is empty."""
    entry = entries.get(key, ABSENT)
    if entry.value != text:
        yield UpdateRecord(key, text, entry.index, reason) if text else DeleteKeys((key,), reason)


STEP = Step("drain", requires=("services",), observe=observe, diff=diff, is_vital=False)

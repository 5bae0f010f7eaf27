"""The step `updates`: updates this node when it has the update slot, if the spec wants updates.

The package manager runs in nodeagent-update.service (`job.py`), outside the agent's sandbox. This
step starts that unit every few hours to check for updates, and in the node's slot to install them.
Then it reboots the machine if an update needs that, and reports the result to the servers.
The acting server, which assigns the slot, has the second half of this file.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import field, replace
from pathlib import Path

from nodeagent import __version__
from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import Change, Reboot, RemoveFile, StartUnitNoBlock, WriteFile
from nodeagent.agent.converge.cluster_changes import ChangeSwarmNode, DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.features.updates.due import ENGINE_PACKAGES, choose_release
from nodeagent.agent.steps import acting_server, swarm_mode
from nodeagent.agent.steps.acting_server import MembersState, node_names
from nodeagent.agent.steps.disruption import own_objection, read_lock, swarm_local_data
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entry, Unit
from nodeagent.machine.network import downloads
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import disruption as shared_disruption
from nodeagent.shared import maintenance_lock, swarm_nodes
from nodeagent.shared.disruption import LocalData, Objection
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.shared.records.drain_records import UPDATE, Cordon, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import (
    FORCED_SUFFIX,
    NEVER_RUN,
    UpdateJobState,
    UpdateReport,
    UpdateSlot,
)
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class UpdatesState:
    """What this node knows of its updates; from `now` on, only if the spec wants updates."""

    node: str
    exclusion_files: Mapping[Path, str | None]  # the text of each such file, if it applies here
    has_job_state: bool  # paths.UPDATES exists
    now: float = 0.0  # in s since 1970
    job: UpdateJobState = NEVER_RUN
    started_slot: str = ""  # the number of the slot that the unit was started for
    request: str = ""  # what `nodeagent update --now` has left for the servers
    unit: Unit = Unit("loaded", "inactive")  # nodeagent-update.service
    unit_age_s: float = 0.0  # since its last start
    journal: tuple[str, ...] = ()
    boot_id: str = ""
    is_going_down: bool = False
    engine: Unit = Unit("loaded", "active")
    engine_journal: tuple[str, ...] = ()
    is_restart_pending: bool = False  # the Engine has yet to be restarted for its options
    slot: UpdateSlot = UpdateSlot()
    release: str = ""  # the nodeagent that this server offers to all nodes, as `VERSION SHA256`
    entries: Mapping[str, Entry] = field(default_factory=dict)  # this node's keys in Consul
    rollout: RollingUpdateState | None = None  # on the acting server
    objection: Objection | None = None  # to the updates that are due here


def observe(spec: NodeSpec, host: Host) -> UpdatesState:
    files = host.files
    node = host.network.hostname()
    exclusion_files = {}
    for program, (path, _) in EXCLUSION_FILES.items():
        if files.exists(program) or files.exists(path):
            exclusion_files[path] = files.read(path)
    has_job_state = files.exists(paths.UPDATES)
    if spec.updates.window is None:
        rollout = observe_rolling_update(spec, host) if _is_slot_left(spec, host) else None
        return UpdatesState(node, exclusion_files, has_job_state, rollout=rollout)
    keys = KvKeys(spec.key_prefix)
    unit, journal = units.observe_unit(paths.UPDATE_UNIT, host)
    engine, engine_journal = units.observe_unit(paths.ENGINE_UNIT, host)
    slot_entry = host.consul.get(keys.update_slot).get(keys.update_slot, ABSENT)
    state = UpdatesState(
        node=node,
        exclusion_files=exclusion_files,
        has_job_state=has_job_state,
        now=host.clock.now(),
        job=UpdateJobState.parse(files.read(paths.UPDATES)),
        started_slot=files.read(paths.UPDATE_SLOT) or "",
        request=files.read(paths.UPDATE_REQUESTED) or "",
        unit=unit,
        unit_age_s=host.clock.monotonic() - unit.started_at_s,
        journal=journal,
        boot_id=(files.read(paths.BOOT_ID) or "").strip(),
        is_going_down=files.exists(paths.REBOOT_REQUESTED),
        engine=engine,
        engine_journal=engine_journal,
        is_restart_pending=files.exists(paths.ENGINE_RESTART_PENDING),
        slot=UpdateSlot.parse(slot_entry.value),
        release=_own_release(spec, host),
        entries=host.consul.get(keys.update_report(node), keys.release(node)),
        rollout=observe_rolling_update(spec, host) if engine.is_active else None,
    )
    report = _build_report(spec, state)
    if not report.due or state.slot.node:
        return state
    disruption = _disruption_of_update(stops_containers=report.stops_containers)
    return replace(state, objection=own_objection(spec, host, disruption))


def _is_slot_left(spec: NodeSpec, host: Host) -> bool:
    """Whether updates were turned off during a node's slot, which would hold the lock for ever."""
    holders = read_lock(spec, host).holders if spec.is_server else []
    return any(holder.purpose == maintenance_lock.UPDATE for holder in holders)


def _own_release(spec: NodeSpec, host: Host) -> str:
    """Return the release that this server offers; "" on a worker, or if the spec wants none."""
    if not spec.is_server or "nodeagent" not in spec.updates.packages:
        return ""
    digest = (host.files.read(paths.RELEASE_DIGEST) or "").strip()
    return f"{__version__} {digest}" if digest else ""


def diff(spec: NodeSpec, state: UpdatesState) -> Plan:
    changes = _update_exclusion_files(spec, state)
    if spec.updates.window is None:
        changes += _withdraw_from_updates(spec, state)
        if state.rollout is not None:
            changes.append(_end_slot(spec, state.rollout))
        return change(*changes) if changes else done("updates are left to you")
    if state.rollout is not None:
        changes += plan_rolling_update(spec, state.rollout)
    changes += _publish_report(spec, state)
    if changes:
        return change(*changes)
    return _plan_own_slot(spec, state) or _plan_check(state) or _done_with_summary(spec, state)


def _update_exclusion_files(spec: NodeSpec, state: UpdatesState) -> list[Change]:
    """Write the files that keep other programs from restarting an Engine, or remove them."""
    wanted = dict(EXCLUSION_FILES.values()) if spec.updates.window is not None else {}
    changes: list[Change] = []
    for path, text in state.exclusion_files.items():
        if path in wanted and text != wanted[path]:
            changes.append(WriteFile(path, wanted[path], 0o644))
        if path not in wanted and text is not None:
            changes.append(RemoveFile(path))
    return changes


def _withdraw_from_updates(spec: NodeSpec, state: UpdatesState) -> list[Change]:
    """Delete what this node has published about updates, and its files; the job's goes last."""
    if not state.has_job_state:
        return []
    keys = KvKeys(spec.key_prefix)
    own_keys = [keys.update_report(state.node)]
    if spec.is_server:
        own_keys.append(keys.release(state.node))
    reason = "withdraw this node from updates"
    return [
        DeleteKeys(tuple(own_keys), reason),
        RemoveFile(paths.UPDATE_SLOT),
        RemoveFile(paths.UPDATE_REQUESTED),
        RemoveFile(paths.UPDATES),
    ]


def _publish_report(spec: NodeSpec, state: UpdatesState) -> list[Change]:
    """Publish what is due here, how the last slot ended, and which release this server offers.

    A request for an update that the servers have taken is removed first.
    """
    if state.request and state.slot.requests.get(state.node) == state.request:
        return [RemoveFile(paths.UPDATE_REQUESTED)]
    keys = KvKeys(spec.key_prefix)
    changes: list[Change] = []
    report = state.entries.get(keys.update_report(state.node), ABSENT)
    text = _build_report(spec, state).dump()
    if report.value != text:
        reason = "report this node's updates to the servers"
        changes.append(UpdateRecord(keys.update_report(state.node), text, report.index, reason))
    release = state.entries.get(keys.release(state.node), ABSENT)
    if spec.is_server and release.value != state.release:
        reason = "publish which nodeagent this server has"
        changes.append(UpdateRecord(keys.release(state.node), state.release, release.index, reason))
    return changes


def _build_report(spec: NodeSpec, state: UpdatesState) -> UpdateReport:
    job = state.job
    due = job.due
    needs_reboot = _needs_reboot(spec, state)
    if needs_reboot:
        due = (*due, "reboot")
    finished_slot = job.last_slot
    error = _error_in_slot(job, job.last_slot)
    if _is_updating_or_has_failed(state):
        error = _error_in_slot(job, state.slot.number) or _unit_failure(state)
        is_over = job.last_slot >= state.slot.number and not _awaits_reboot_or_engine(spec, state)
        finished_slot = state.slot.number if is_over or error else state.slot.number - 1
    return UpdateReport(
        due=due,
        stops_containers=job.stops_containers or needs_reboot,
        is_window_open=is_window_open(spec.updates.window or "never", state.now),
        request=state.request,
        check_serial=_last_check_serial(state),
        finished_slot=finished_slot,
        error=error,
    )


def _last_check_serial(state: UpdatesState) -> int:
    """Return the last `check_serial` for which this node has checked, or has failed to."""
    return state.slot.check_serial if state.unit.has_failed else state.job.check_serial


def _error_in_slot(job: UpdateJobState, slot_number: int) -> str:
    """Return why the updates in a slot failed; "" if they did not, or are yet to be installed."""
    has_ended = bool(job.history) and job.history[-1].slot_number == slot_number
    return job.history[-1].error if has_ended else ""


def _is_updating_or_has_failed(state: UpdatesState) -> bool:
    """Whether this node is to update itself now, or updates have stopped at this node."""
    return state.slot.node == state.node and state.slot.phase in ("update", "failed")


def _needs_reboot(spec: NodeSpec, state: UpdatesState) -> bool:
    is_of_this_boot = bool(state.boot_id) and state.job.boot_needing_reboot == state.boot_id
    return is_of_this_boot and spec.updates.reboot == "needed"


def _awaits_reboot_or_engine(spec: NodeSpec, state: UpdatesState) -> bool:
    """Whether the reboot or the Engine's start is still to come, after the job has finished."""
    is_engine_up = state.engine.is_active and not state.is_restart_pending
    return _needs_reboot(spec, state) or state.is_going_down or not is_engine_up


def _unit_failure(state: UpdatesState) -> str:
    """Return the failure of a unit that keeps this node from finishing its slot; "" for none."""
    if state.started_slot == str(state.slot.number) and state.unit.has_failed:
        last_line = f": {state.journal[-1]}" if state.journal else ""
        return f"{paths.UPDATE_UNIT} fails{last_line}"
    has_tried = state.job.last_slot >= state.slot.number
    if has_tried and state.engine.active == "failed":
        last_line = f": {state.engine_journal[-1]}" if state.engine_journal else ""
        return f"{paths.ENGINE_UNIT} does not start{last_line}"
    return ""


def _plan_own_slot(spec: NodeSpec, state: UpdatesState) -> Plan | None:
    """Do what is next in this node's slot; None if it does not have the slot, or has finished."""
    if state.slot.node != state.node or state.slot.phase not in ("drain", "update"):
        return None
    if state.slot.phase == "drain":
        return wait("this node's tasks to move to others, before it is updated")
    if _build_report(spec, state).finished_slot >= state.slot.number:
        return None
    if state.is_going_down:
        return wait("the reboot")
    if state.job.last_slot < state.slot.number:
        number = str(state.slot.number)
        start_job = StartUnitNoBlock(paths.UPDATE_UNIT, "this node has the update slot")
        if state.started_slot != number:
            return change(WriteFile(paths.UPDATE_SLOT, number, 0o600), start_job)
        if state.unit.active == "inactive":  # it was only checking, or the power was cut
            return change(start_job)
        return wait("this node's updates to be made")
    if state.unit.active == "activating":  # it has recorded its result, and has yet to exit
        return wait("this node's updates to be made")
    if _needs_reboot(spec, state):
        return change(Reboot(paths.REBOOT_REQUESTED, "its updates need that"))
    return wait("the Engine to run after its update")


def _plan_check(state: UpdatesState) -> Plan | None:
    """Check for updates every few hours, and when the servers request it; None otherwise."""
    if state.unit.active == "activating":
        return None
    if _last_check_serial(state) < state.slot.check_serial:
        return change(
            StartUnitNoBlock(paths.UPDATE_UNIT, "look for updates, as somebody wants them now")
        )
    # No node waits for a check, so a failed one has the longest back-off at once.
    retry_s = downloads.wait_s(math.inf, state.job.retry_after_s)
    interval_s = retry_s if state.job.check_error else CHECK_INTERVAL_S
    if state.now - state.job.checked_at < interval_s:
        return None
    if state.unit.started_at_s and state.unit_age_s < retry_s:
        return None
    return change(StartUnitNoBlock(paths.UPDATE_UNIT, "look for updates"))


def _done_with_summary(spec: NodeSpec, state: UpdatesState) -> Plan:
    """Report what is due here, and which node is being updated."""
    slot = state.slot
    report = _build_report(spec, state)
    messages = [f"due here: {', '.join(report.due)}" if report.due else "none is due here"]
    if state.job.check_error:
        messages = [f"none is known: {state.job.check_error}"]
    notice = f"updates have stopped: {slot.problem}" if slot.problem else ""
    if state.objection:
        notice = f"its updates are postponed: {state.objection.summary}"
    if notice:
        messages.append(notice)
    elif slot.node:
        messages.append(f"{slot.node} is updated now")
    if slot.phase == "failed" and slot.node == state.node:  # not in the notice, which workers read
        messages += filter(None, [report.error])
    is_acting_soon = state.rollout is not None and bool(slot.node)
    code: ReasonCode = state.objection.code if state.objection else ""
    return done("; ".join(messages), is_pending=is_acting_soon, notice=notice, code=code)


def undo(_spec: NodeSpec, state: UpdatesState) -> Plan:
    """Remove the configuration files for unattended-upgrades and needrestart."""
    changes = [RemoveFile(path) for path, text in state.exclusion_files.items() if text is not None]
    return change(*changes) if changes else done("no package is kept from restarting an Engine")


# -- Keeps unattended-upgrades and needrestart from restarting an Engine outside its node's slot.
#
# Two configuration files do that, as their manuals describe. needrestart is also kept from
# nodeagent-update.service, which it would restart in the middle of an update of libc or Python.

_REASON = f"Put here by nodeagent, for `updates` in {paths.SPEC}; `nodeagent reset` removes it."
_PATTERNS = "".join(f'    "^{package.replace(".", "[.]")}$";\n' for package in ENGINE_PACKAGES)
#: Each configuration file with its text, by the path that shows that its program is installed.
EXCLUSION_FILES: Mapping[Path, tuple[Path, str]] = {
    Path("/usr/bin/unattended-upgrade"): (
        paths.UNATTENDED_UPGRADES,
        f"// {_REASON}\n"
        f"Unattended-Upgrade::Package-Blacklist {{\n{_PATTERNS}}};\n"
        'Unattended-Upgrade::Automatic-Reboot "false";\n',
    ),
    paths.NEEDRESTART.parent: (
        paths.NEEDRESTART,
        f"# {_REASON}\n"
        "$nrconf{override_rc}{qr(^(docker|containerd|nodeagent-engine)\\.service$)} = 0;\n"
        "$nrconf{override_rc}{qr(^nodeagent-update\\.service$)} = 0;\n",
    ),
}


# -- The acting server gives the update slot to one node at a time, managers last.
#
# The step `members` says which server acts. All that it does follows from what is in Consul and in
# the Swarm, so another server can continue at any point. The next part does the rest.
#
# No node gets the slot while any node is away, so at most one node is missing for an update. A node
# whose services could lose their data is passed over, and says so in its own status.


def observe_rolling_update(spec: NodeSpec, host: Host) -> RollingUpdateState | None:
    """Return None on all nodes but the acting server."""
    if not spec.is_server:
        return None
    cluster = acting_server.observe_servers(host)
    if cluster.acting != cluster.node:
        return None
    return observe_cluster(spec, host, cluster)


def observe_cluster(spec: NodeSpec, host: Host, cluster: MembersState) -> RollingUpdateState:
    """Read the slot and the nodes' reports; `cluster` is what `observe_servers` returned."""
    is_classic = swarm_mode.decide(spec, host, host.engine.info()).is_classic
    cluster = acting_server.observe_nodes(spec, host, cluster, is_classic=is_classic)
    keys = KvKeys(spec.key_prefix)
    slot_entry = cluster.entry(keys.update_slot)
    reports = {}
    for node in node_names(spec, cluster):
        report = UpdateReport.parse(cluster.entry(keys.update_report(node)).value)
        if report is not None:
            reports[node] = report
    state = RollingUpdateState(
        cluster=cluster,
        now=host.clock.now(),
        slot=UpdateSlot.parse(slot_entry.value),
        lock=MaintenanceLock.among(keys, cluster.entries),
        reports=reports,
    )
    if is_classic or not (state.slot.node or _due_nodes(spec, state)):
        return state
    entry = state.slot_node_entry
    return replace(
        state,
        tasks=host.engine.swarm_active_task_count(entry.id) if entry else 0,
        missing_tasks=host.engine.swarm_missing_task_count(),
        local_data=swarm_local_data(spec, host, cluster.swarm),
    )


def plan_rolling_update(spec: NodeSpec, state: RollingUpdateState) -> list[Change]:
    """Return the changes that advance the current slot, or begin the next one."""
    newest_release = choose_release(spec, state.cluster, state.slot.release)
    if newest_release != state.slot.release:
        slot = replace(state.slot, release=newest_release)
        return [_write_slot(spec, state, slot, "publish the servers' newest release of nodeagent")]
    new_requesters = _nodes_with_new_request(state)
    if new_requesters:
        return [_accept_requests(spec, state, new_requesters)]
    if state.slot.node:
        return list(_advance_slot(spec, state))
    return list(_begin_next_slot(spec, state))


# -- requests from `nodeagent update --now`


def _nodes_with_new_request(state: RollingUpdateState) -> list[str]:
    """Return the nodes whose last request has not been accepted yet."""
    return [
        node
        for node, report in state.reports.items()
        if report.request not in ("", state.slot.requests.get(node))
    ]


def _accept_requests(
    spec: NodeSpec, state: RollingUpdateState, requesters: Collection[str]
) -> Change:
    """Record who has requested updates. After a server's request, all nodes check for them."""
    slot = state.slot
    is_for_all = any(node in state.cluster.voters for node in requesters)
    slot = replace(
        slot,
        requests={node: each.request for node, each in state.reports.items() if each.request},
        requesting_nodes=tuple(sorted({*slot.requesting_nodes, *requesters})),
        check_serial=slot.check_serial + is_for_all,
    )
    reason = f"accept the request for updates from {', '.join(requesters)}"
    return _write_slot(spec, state, slot, reason)


# -- the next slot


def _begin_next_slot(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Give the slot to the next node, unless a node is away or has yet to check for updates."""
    if _is_check_outstanding(state):
        return
    due_nodes = _due_nodes(spec, state)
    if not due_nodes:
        if state.slot.requesting_nodes:
            slot = replace(state.slot, requesting_nodes=())
            yield _write_slot(spec, state, slot, "record that all requested updates are installed")
        return
    if awaited_before_next_slot(spec, state):
        return
    node = due_nodes[0]
    report = state.reports[node]
    entry = state.swarm_entry(node)
    slot = replace(
        state.slot,
        # Nodes recognise a new slot by a higher number, also if Consul has lost the last one.
        number=max(state.slot.number + 1, int(state.now)),
        node=node,
        phase="drain",
        since=state.now,
        availability=availability_without_cordon(entry)
        if entry and report.stops_containers
        else "",
        missing_tasks=state.missing_tasks,
        problem="",
        is_forced=_is_forced(state, node),
    )
    yield _write_slot(spec, state, slot, f"give {node} the update slot")


def _is_check_outstanding(state: RollingUpdateState) -> bool:
    """Whether a ready node has yet to check for updates since a server has requested that."""
    serials = [
        report.check_serial
        for node, report in state.reports.items()
        if node in state.cluster.passing
    ]
    return min(serials, default=state.slot.check_serial) < state.slot.check_serial


def _due_nodes(spec: NodeSpec, state: RollingUpdateState) -> list[str]:
    """Return the nodes that can be updated now: workers, then managers, the leader last."""
    due = []
    for node in sorted(state.reports, key=lambda node: update_order(state, node)):
        if state.reports[node].due and _may_update_now(spec, state, node):
            objection = _objection_to_update(spec, state, node)
            if objection is None or not objection.local_data:  # a missing server may come back
                due.append(node)
    return due


def update_order(state: RollingUpdateState, node: str) -> tuple[bool, bool, str]:
    """Return the key by which nodes are sorted for their updates."""
    entry = state.swarm_entry(node)
    is_leader = entry is not None and entry.is_leader
    return node in state.cluster.voters, is_leader, node


def _may_update_now(spec: NodeSpec, state: RollingUpdateState, node: str) -> bool:
    """Whether the node may be updated: the window is open, or somebody has requested it.

    With one or two servers, any update loses the quorum, so they are updated only on request.
    """
    if _open_requests(state, node):
        return True
    voters = state.cluster.voters
    if node in voters and len(voters) < shared_disruption.MIN_REDUNDANT_SERVERS:
        return False
    hours = spec.updates.window or "never"
    is_open = is_window_open(hours, state.now)
    was_open = is_window_open(hours, state.now - WINDOW_DELAY_S)
    return is_open and was_open and state.reports[node].is_window_open


def awaited_before_next_slot(spec: NodeSpec, state: RollingUpdateState) -> str:
    """Return what has to happen before any node gets the slot; "" for nothing."""
    cluster = state.cluster
    away = []
    for node in node_names(spec, cluster):
        entry = state.swarm_entry(node)
        is_in_swarm = entry is None or not swarm_nodes.is_missing(entry.state)
        if node not in cluster.alive or not is_in_swarm:
            away.append(node)
    if away:
        return f"{', '.join(away)} to be back"
    if state.lock.entry.session:
        return f"{state.lock.holders[0].node} to be in service again"
    first = _due_nodes(spec, state)[0]
    if first not in cluster.passing:
        return f"{first} to be ready"
    objection = _objection_to_update(spec, state, first)
    return objection.message if objection else ""


# -- Takes the node that has the update slot through its phases, and says when it is overdue.
#
# A slot goes through these phases:
#
# - `drain`: the step `drain` moves the node's tasks to others, unless the updates stop no
#   container;
# - `update`: the node updates itself and reports when it has finished;
# - `return`: its availability is restored, and the Swarm's services get all tasks that they had;
# - `failed`, instead: no other node gets the slot until somebody requests updates again. It proves
#   nothing that the node is ready and has nothing due: apt counts a package that could not be
#   configured as up to date.

CONSUL_TIMEOUT_S = 180  # how long a newer Consul may take until it has a leader

OVERDUE_S = 1200  # for a node to come back: enough for a slow disk, updates and two reboots


def _advance_slot(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Advance the current slot; yield nothing while it waits for the node or its tasks."""
    slot = state.slot
    report = state.reports.get(slot.node)
    if report is None:  # the node has left, or its spec asks for no updates any more
        yield from _undo_legacy_drain(state)
        yield _end_slot(spec, state)
    elif slot.phase == "drain":
        yield from _advance_drain_phase(spec, state)
    elif slot.phase == "update":
        yield from _advance_update_phase(spec, state, report)
    elif slot.phase == "return":
        yield from _advance_return_phase(spec, state)
    else:
        yield from _undo_legacy_drain(state)
        if _open_requests(state, slot.node):
            yield _end_slot(spec, state)


def _advance_drain_phase(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Begin the phase `update` once the node is drained; fail if it cannot be drained."""
    slot = state.slot
    if _objection_to_update(spec, state, slot.node):  # it has arisen since the slot began
        yield _end_slot(spec, state)
        return
    entry = state.slot_node_entry
    if slot.availability and entry is not None:
        cordon = Cordon.from_node(entry)
        is_for_this_slot = cordon is not None and cordon.id == str(slot.number)
        if (
            cordon is not None
            and is_for_this_slot
            and cordon.problem
            and cordon.availability == cordon.original_availability != "drain"
        ):
            yield _fail_slot(spec, state, cordon.problem)
            return
        if entry.availability != "drain" or state.tasks:
            return
    if state.lock.entry.session:
        return
    yield _write_slot(spec, state, replace(slot, phase="update"), f"have {slot.node} update itself")


def _advance_update_phase(
    spec: NodeSpec, state: RollingUpdateState, report: UpdateReport
) -> Iterator[Change]:
    """Begin the phase `return` once the node has finished its update; report if it is overdue."""
    slot = state.slot
    if report.finished_slot >= slot.number:
        if report.error:
            yield _fail_slot(spec, state, "its update has failed")
            return
        slot = replace(slot, phase="return", problem="")
        yield _write_slot(spec, state, slot, f"record that the update of {slot.node} has ended")
        return
    yield from _report_if_overdue(spec, state, f"{slot.node} has not come back from its update")


def _fail_slot(spec: NodeSpec, state: RollingUpdateState, cause: str) -> Change:
    node = state.slot.node
    # Only a new request resumes the updates.
    slot = replace(state.slot, phase="failed", problem=f"{node}: {cause}", requesting_nodes=())
    return _write_slot(spec, state, slot, f"record that the update of {node} has failed")


def _advance_return_phase(spec: NodeSpec, state: RollingUpdateState) -> Iterator[Change]:
    """Restore the node's availability, and end the slot once the services have their tasks."""
    changes = list(_undo_legacy_drain(state))
    if changes:
        yield from changes
        return
    if _is_back(state) and state.missing_tasks <= state.slot.missing_tasks:
        yield _end_slot(spec, state)
        return
    problem = (
        f"{state.slot.node} is updated, and the Swarm's services lack {state.missing_tasks} tasks"
    )
    yield from _report_if_overdue(spec, state, problem)


def _is_back(state: RollingUpdateState) -> bool:
    """Whether the node is ready, by its own check and according to the Swarm."""
    entry = state.slot_node_entry
    cordon = Cordon.from_node(entry) if entry else None
    if cordon is not None and cordon.reason == UPDATE:
        return False
    is_ready_in_swarm = entry is None or entry.state == swarm_nodes.READY
    return is_ready_in_swarm and state.slot.node in state.cluster.passing


def _report_if_overdue(spec: NodeSpec, state: RollingUpdateState, problem: str) -> Iterator[Change]:
    """Publish the problem in the slot's record, once, when the slot has lasted for too long."""
    slot = state.slot
    if slot.problem or state.now - slot.since < OVERDUE_S:
        return
    began = time.strftime("%H:%M UTC", time.gmtime(slot.since))
    slot = replace(slot, problem=f"{problem} (since {began})")
    yield _write_slot(spec, state, slot, f"report to all nodes that {slot.node} is overdue")


def _undo_legacy_drain(state: RollingUpdateState) -> Iterator[Change]:
    """Restore the node's availability, if a server of release 0.1.0 has drained it."""
    entry = state.slot_node_entry
    availability = state.slot.availability
    if entry is None or not availability or availability == "drain":
        return
    if entry.availability == "drain" and Cordon.from_node(entry) is None:
        reason = f"give {state.slot.node} its tasks back"
        yield ChangeSwarmNode(entry.id, reason, availability=availability)


def _end_slot(spec: NodeSpec, state: RollingUpdateState) -> Change:
    slot = replace(state.slot, node="", phase="", availability="", problem="")
    return _write_slot(spec, state, slot, f"end the update slot of {state.slot.node}")


# -- The state of a rolling update, and what both the choice of a node and its slot ask of it.


@frozen_dataclass
class RollingUpdateState:
    """The cluster as the acting server sees it."""

    cluster: MembersState
    now: float  # in s since 1970
    slot: UpdateSlot
    lock: MaintenanceLock  # of which the slot is a part
    reports: Mapping[str, UpdateReport] = field(default_factory=dict)  # by node
    tasks: int = 0  # left on the node that has the slot
    missing_tasks: int = 0  # of all the Swarm's services
    local_data: tuple[LocalData, ...] = ()  # only while a node has the slot, or could get it

    @property
    def slot_node_entry(self) -> SwarmNode | None:
        """The Swarm's entry of the node that has the slot; None in a classic Swarm."""
        return self.swarm_entry(self.slot.node)

    def swarm_entry(self, node: str) -> SwarmNode | None:
        """Return the Swarm's entry with the id that a node has registered; None for none."""
        service = self.cluster.registered.get(node)
        if service is None:
            return None
        own_id = swarm_nodes.registered_id(service)
        return swarm_nodes.by_id(self.cluster.swarm_entries(node), own_id)


def _write_slot(spec: NodeSpec, state: RollingUpdateState, slot: UpdateSlot, reason: str) -> Change:
    key, lock = KvKeys(spec.key_prefix).update_slot, state.lock
    checks = lock.checks_for_slot if slot.node else ()
    return UpdateRecord(key, slot.dump(), lock.slot_entry.index, reason, checks)


def _open_requests(state: RollingUpdateState, node: str) -> list[str]:
    """Return the requests for this node's updates, made on the node or on a server."""
    slot = state.slot
    requesters = [each for each in slot.requesting_nodes if each in (node, *state.cluster.voters)]
    return [slot.requests.get(requester, "") for requester in requesters]


def _is_forced(state: RollingUpdateState, node: str) -> bool:
    return any(request.endswith(FORCED_SUFFIX) for request in _open_requests(state, node))


def _disruption_of_update(*, stops_containers: bool) -> shared_disruption.Disruption:
    """Return the most that a node's updates can do to it."""
    return "reboot" if stops_containers else "restart-consul"


def _objection_to_update(
    spec: NodeSpec, state: RollingUpdateState, node: str
) -> shared_disruption.Objection | None:
    """Return why this node must not be updated now; None if it may."""
    cluster = state.cluster
    view = shared_disruption.ClusterView(
        consul_servers={name: name in cluster.alive for name in cluster.voters},
        managers=shared_disruption.reachable_managers(cluster.swarm),
        local_data=state.local_data,
        servers=spec.servers,
    )
    disruption = _disruption_of_update(stops_containers=state.reports[node].stops_containers)
    return shared_disruption.objection(view, node, disruption, is_forced=_is_forced(state, node))


# -- How often nodes check for updates, and the hours in which they may be updated.
#
# The window (`updates.window` in the spec) is always in UTC, so the time zones of machines do not
# matter. Their clocks do: see `UpdateReport.is_window_open`.

WINDOW_DELAY_S = 90  # until all nodes have noticed the open window, so that workers go first

CHECK_INTERVAL_S = 6 * 3600  # between two checks for updates

_DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_DAY_MINUTES = 24 * 60


def is_window_open(window: str, now: float) -> bool:
    """Whether `now`, in seconds since 1970, is in a window such as `Sat,Sun 22:00-02:00`.

    One that ends after midnight belongs to the day on which it begins.
    """
    if window == "never":
        return False
    days, _, hours = window.rpartition(" ")
    begin, end = map(_minute_of_day, hours.split("-"))
    moment = time.gmtime(now)
    minute = moment.tm_hour * 60 + moment.tm_min
    length = (end - begin) % _DAY_MINUTES or _DAY_MINUTES
    since_begin = (minute - begin) % _DAY_MINUTES
    has_begun_yesterday = minute < begin
    day = (moment.tm_wday - has_begun_yesterday) % 7
    return since_begin < length and day in _parse_days(days)


def _minute_of_day(text: str) -> int:
    """Return how many minutes after midnight `02:30` is."""
    hours, _, minutes = text.partition(":")
    return int(hours) * 60 + int(minutes)


def _parse_days(days: str) -> set[int]:
    """Return the days in a text such as `Mon-Wed,Sun`, Monday being 0; all days for ""."""
    if not days:
        return set(range(7))
    named_days = set()
    for part in days.split(","):
        first, _, last = part.partition("-")
        first_day = _DAYS.index(first)
        last_day = _DAYS.index(last or first)
        for offset in range((last_day - first_day) % 7 + 1):
            named_days.add((first_day + offset) % 7)
    return named_days


STEP = Step("updates", requires=("access",), observe=observe, diff=diff, undo=undo, is_vital=False)

"""The step `updates`: updates this node when it holds the update slot, if updates are enabled.

The package manager runs in nodeagent-update.service (`job.py`), outside the agent's sandbox. This
step starts that unit every few hours to check for updates, and during the node's slot to install
them. Then it reboots the machine if an update requires it, and reports the result to the servers.
On the acting server, the step also runs `coordinator.py`, which assigns the slot.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import field, replace
from pathlib import Path

from nodeagent import __version__
from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import Change, Reboot, RemoveFile, StartUnitNoBlock, WriteFile
from nodeagent.agent.converge.cluster_changes import DeleteKeys, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done, wait
from nodeagent.agent.features.updates import coordinator
from nodeagent.agent.features.updates.due import ENGINE_PACKAGES
from nodeagent.agent.features.updates.window import is_window_open
from nodeagent.agent.steps.disruption import own_objection, read_lock
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Entry, Unit
from nodeagent.machine.network import downloads
from nodeagent.machine.protocols import Host
from nodeagent.shared import maintenance_lock
from nodeagent.shared.disruption import Objection
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import (
    NEVER_RUN,
    UpdateJobState,
    UpdateReport,
    UpdateSlot,
)
from nodeagent.spec.spec import NodeSpec

CHECK_INTERVAL_S = 6 * 3600  # between two checks for updates

# Two configuration files keep unattended-upgrades and needrestart from restarting the Engine
# outside its node's slot, as their manuals describe. needrestart must also skip
# nodeagent-update.service, which it would restart in the middle of an update of libc or Python.
_REASON = f"Put here by nodeagent, for `updates` in {paths.SPEC}; `nodeagent reset` removes it."
_PATTERNS = "".join(f'    "^{package.replace(".", "[.]")}$";\n' for package in ENGINE_PACKAGES)
#: The path and text of each configuration file, keyed by a path that exists if its program is
#: installed.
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


@frozen_dataclass
class UpdatesState:
    """The state of this node's updates. Most fields are set only if updates are enabled."""

    node: str
    exclusion_files: Mapping[Path, str | None]  # the current text of each applicable file
    has_job_state: bool  # paths.UPDATES exists
    now: float = 0.0  # in s since 1970
    job: UpdateJobState = NEVER_RUN
    started_slot: str = ""  # the number of the slot that the unit was started for
    request: str = ""  # written by `nodeagent update --now`, to be passed to the servers
    unit: Unit = Unit("loaded", "inactive")  # nodeagent-update.service
    unit_age_s: float = 0.0  # since its last start
    journal: tuple[str, ...] = ()
    boot_id: str = ""
    is_going_down: bool = False
    engine: Unit = Unit("loaded", "active")
    engine_journal: tuple[str, ...] = ()
    is_restart_pending: bool = False  # the Engine must be restarted to apply its options
    slot: UpdateSlot = UpdateSlot()
    release: str = ""  # the nodeagent that this server offers to all nodes, as `VERSION SHA256`
    entries: Mapping[str, Entry] = field(default_factory=dict)  # this node's keys in Consul
    rollout: coordinator.RollingUpdateState | None = None  # on the acting server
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
        rollout = (
            coordinator.observe_rolling_update(spec, host)
            if _has_leftover_slot(spec, host)
            else None
        )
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
        rollout=coordinator.observe_rolling_update(spec, host) if engine.is_active else None,
    )
    report = _build_report(spec, state)
    if not report.due or state.slot.node:
        return state
    disruption = coordinator.disruption_of_update(stops_containers=report.stops_containers)
    return replace(state, objection=own_objection(spec, host, disruption))


def _has_leftover_slot(spec: NodeSpec, host: Host) -> bool:
    """Whether updates were turned off during a slot, which would then hold the lock forever."""
    holders = read_lock(spec, host).holders if spec.is_server else []
    return any(holder.purpose == maintenance_lock.UPDATE for holder in holders)


def _own_release(spec: NodeSpec, host: Host) -> str:
    """Return the release that this server offers; "" on a worker, or if self-updates are off."""
    if not spec.is_server or "nodeagent" not in spec.updates.packages:
        return ""
    if coordinator.too_old_nodes(host.consul.registrations(NODE_SERVICE)):
        return ""  # an acting server of another release would install it on them
    digest = (host.files.read(paths.RELEASE_DIGEST) or "").strip()
    return f"{__version__} {digest}" if digest else ""


def diff(spec: NodeSpec, state: UpdatesState) -> Plan:
    changes = _update_exclusion_files(spec, state)
    if spec.updates.window is None:
        changes += _withdraw_from_updates(spec, state)
        if state.rollout is not None:
            changes.append(coordinator.end_slot(spec, state.rollout))
        return change(*changes) if changes else done("automatic updates are off")
    if state.rollout is not None:
        changes += coordinator.plan_rolling_update(spec, state.rollout)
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
    """Delete this node's update records in Consul, and its files; the job's state file last."""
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
    """Publish the updates due here, the result of the last slot, and this server's release.

    An update request that the servers have accepted is removed first.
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
    """Return the last `check_serial` for which this node has run a check, successful or not."""
    return state.slot.check_serial if state.unit.has_failed else state.job.check_serial


def _error_in_slot(job: UpdateJobState, slot_number: int) -> str:
    """Return why the updates in a slot failed; "" if they succeeded or have not run yet."""
    has_ended = bool(job.history) and job.history[-1].slot_number == slot_number
    return job.history[-1].error if has_ended else ""


def _is_updating_or_has_failed(state: UpdatesState) -> bool:
    """Whether this node should update itself now, or the rolling update has failed here."""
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
    """Plan the next action in this node's slot; None if it has no slot, or has finished."""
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
        return wait("this node's updates to be installed")
    if state.unit.active == "activating":  # it has recorded its result, and has yet to exit
        return wait("this node's updates to be installed")
    if _needs_reboot(spec, state):
        return change(Reboot(paths.REBOOT_REQUESTED, "its updates require it"))
    return wait("the Engine to run after its update")


def _plan_check(state: UpdatesState) -> Plan | None:
    """Check for updates every few hours, and when the servers request it; None otherwise."""
    if state.unit.active == "activating":
        return None
    if _last_check_serial(state) < state.slot.check_serial:
        return change(StartUnitNoBlock(paths.UPDATE_UNIT, "check for updates, as requested"))
    # No node waits for a check, so a failed check is retried after the longest back-off.
    retry_s = downloads.wait_s(math.inf, state.job.retry_after_s)
    interval_s = retry_s if state.job.check_error else CHECK_INTERVAL_S
    if state.now - state.job.checked_at < interval_s:
        return None
    if state.unit.started_at_s and state.unit_age_s < retry_s:
        return None
    return change(StartUnitNoBlock(paths.UPDATE_UNIT, "check for updates"))


def _done_with_summary(spec: NodeSpec, state: UpdatesState) -> Plan:
    """Report what is due here, and which node is being updated."""
    slot = state.slot
    report = _build_report(spec, state)
    messages = [f"due here: {', '.join(report.due)}" if report.due else "none is due here"]
    if state.job.check_error:
        messages = [f"none is known: {state.job.check_error}"]
    notice = f"updates have stopped: {slot.problem}" if slot.problem else ""
    if state.rollout is not None and not notice:
        notice = coordinator.describe_wait(spec, state.rollout)
    if state.objection:
        notice = f"its updates are postponed: {state.objection.summary}"
    if notice:
        messages.append(notice)
    elif slot.node:
        messages.append(f"{slot.node} is being updated")
    if slot.phase == "failed" and slot.node == state.node:  # not in the notice, which workers read
        messages += filter(None, [report.error])
    is_acting_soon = state.rollout is not None and bool(slot.node)
    code: ReasonCode = state.objection.code if state.objection else ""
    return done("; ".join(messages), is_pending=is_acting_soon, notice=notice, code=code)


def undo(_spec: NodeSpec, state: UpdatesState) -> Plan:
    """Remove the configuration files for unattended-upgrades and needrestart."""
    changes = [RemoveFile(path) for path, text in state.exclusion_files.items() if text is not None]
    return (
        change(*changes)
        if changes
        else done("unattended-upgrades and needrestart have no settings from nodeagent")
    )


STEP = Step("updates", requires=("access",), observe=observe, diff=diff, undo=undo, is_vital=False)

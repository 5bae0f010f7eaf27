"""The step `engine`: runs the user's Engine with the spec's options, in addition to the owner's.

`engine_state.py` observes the Engine and its files. `diff` merges the spec's options into
daemon.json, by the rules of `spec/daemon_json.py`, and refuses what this Engine does not support.
It then activates the new file, or restores the old one.

New options are unconfirmed until the Engine has been seen to run with them. A change is a
transaction over several rounds:

1. `_begin_change`: dockerd validates the new file before it is written. Then the working file and
   the new options are recorded, a reload or restart is marked as pending, and the new file is
   written.
2. `_activate_file`: the Engine reads the file and is asked which options it runs with. If it shows
   the new ones, they are confirmed.
3. `_roll_back`: after any failure until then, the old file is restored. The same attempt is not
   repeated until the spec, the file or the Engine's version changes.

The agent can be killed between any two changes, so each round decides from what is on disk: the
record in `paths.ENGINE_RECORD` shows what was done to daemon.json, and `PendingAction` what the
Engine has yet to do.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import (
    KEEP_MODE,
    Change,
    EnableUnit,
    ReloadUnit,
    RemoveFile,
    RestartUnit,
    StartUnit,
    WriteFile,
)
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.agent.steps import mounts, mtu
from nodeagent.agent.steps.engine_state import (
    ROUTINE_LOG_LINE,
    EngineState,
    PendingAction,
    awaits_restart,
    mark_restart_pending,
    observe,
    plan_network_database_reset,
)
from nodeagent.core import paths
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker import dockerd
from nodeagent.machine.docker.socket_owner import OtherEngineError
from nodeagent.machine.model import EngineInfo, SwarmInfo
from nodeagent.shared.engine_upgrade import UPGRADE_IN_PLACE
from nodeagent.shared.fixes import restarts, restarts_engine_in_words, safe
from nodeagent.shared.reason_codes import ReasonCode
from nodeagent.spec import daemon_json, start_failures
from nodeagent.spec.daemon_json import STORAGE_OPTIONS, EngineOptionsRecord, Options
from nodeagent.spec.spec import NodeSpec

# How long an Engine may take to show options that it has reloaded.
RELOAD_DEADLINE_S = 10.0


@frozen_dataclass
class OptionMismatch:
    """An option whose value in the running Engine differs from daemon.json."""

    option: str
    message: str

    @property
    def fix(self) -> str:
        """The advice to look for a command-line flag, which applies on top of daemon.json."""
        find_flag = f"systemctl cat docker.service; look for --{self.option}"
        return f"{find_flag}; then systemctl restart docker.service"


def diff(spec: NodeSpec, state: EngineState) -> Plan:
    """Merge the spec's options into daemon.json, and make the Engine run with that file.

    Options that the Engine did not run with are rolled back first, whatever else is wrong. If the
    file has the merged options already, there is nothing to write, and
    `_activate_file` verifies that the Engine runs with them.
    """
    unusable = _block_if_unusable(state)
    if unusable is not None:
        return unusable
    try:
        record = EngineOptionsRecord.parse(state.record)
    except ValueError:
        return block(
            f"{paths.ENGINE_RECORD} does not record which options are nodeagent's",
            fix=f"rm {paths.ENGINE_RECORD}; the options in {paths.DAEMON_JSON} are then yours",
            code="options-record-damaged",
        )
    if record.rollback_reason:
        return _roll_back(state, record)
    try:
        file_options = state.file_options
    except ValueError as error:
        return block(
            f"{paths.DAEMON_JSON} cannot be read: {error}", fix=f"correct {paths.DAEMON_JSON}"
        )
    obstacle = _revert_if_unsafe(state, record) or _block_if_too_old(state)
    if obstacle is not None:
        return obstacle
    new_mtu = mtu.track_interface_mtu(state.mtus)
    if new_mtu is not None:
        return change(new_mtu)
    merged = _merge_options(spec, state, record)
    if isinstance(merged, Plan):
        return merged
    if merged != file_options:
        storage_plan = _check_storage_change(state, record, merged)
        return storage_plan or _begin_change(state, record, merged)
    if state.candidate is not None:
        return change(RemoveFile(paths.OPTIONS_CANDIDATE))
    return _activate_file(state, record)


def _merge_options(
    spec: NodeSpec, state: EngineState, record: EngineOptionsRecord
) -> Options | Plan:
    """Return the options for daemon.json, or a block if this Engine does not support them.

    In a classic Swarm, the Engine gets `cluster-store` once Consul knows its token. The marker for
    that is gone after a reboot, so a `cluster-store` that is in the file already stays there.
    """
    file_options = state.file_options
    flags = daemon_json.parse_flags(state.unit.command)
    classic: Options = {}
    if state.mode.is_classic:
        is_in_file = file_options.get("cluster-store") == daemon_json.CLUSTER_STORE_URL
        has_store = state.store_ready or is_in_file
        classic = daemon_json.classic_swarm_options(state.address, has_store=has_store)
    has_mtu_option = dockerd.major_minor(state.version) >= mtu.MTU_OPTION_MIN_VERSION
    is_below_default = state.mtus.for_overlays < mtu.DEFAULT_MTU
    overlay_mtu = state.mtus.for_overlays if has_mtu_option and is_below_default else None
    merged = daemon_json.merge(
        spec.engine, state.dns, file_options, record, flags, classic, overlay_mtu
    )
    if merged.conflict:
        is_classic_option = merged.conflicting_key in classic
        code: ReasonCode = "classic-option-conflict" if is_classic_option else ""
        return block(merged.conflict, fix=merged.fix, code=code)
    refusal, fix = start_failures.problem_and_fix(
        merged.options,
        state.version,
        has_consul=state.has_consul,
        is_classic=state.mode.is_classic,
        flags=daemon_json.flag_values(flags),
    )
    if refusal:
        return block(refusal, fix=restarts_engine_in_words(fix))
    return merged.options


def diff_as_found(spec: NodeSpec, state: EngineState) -> Plan:
    """Leave an adopted Engine as it is, and report which of the spec's options it lacks."""
    if state.info is None:
        return wait("docker.service to answer on its socket")
    new_mtu = mtu.track_interface_mtu(state.mtus)
    if new_mtu is not None:  # it is only recorded, so that one restart applies all options
        return change(new_mtu)
    summary = f"Docker Engine {state.info.version}, as found"
    try:
        merged = _merge_options(spec, state, EngineOptionsRecord.parse(None))
        present = state.file_options
    except ValueError:
        return done(summary)
    if isinstance(merged, Plan):
        return done(f"{summary}; the spec's options cannot be applied: {merged.blocked}")
    names = ", ".join(name for name, value in sorted(merged.items()) if present.get(name) != value)
    return done(f"{summary}; later: {names}" if names else summary)


def undo(_spec: NodeSpec, state: EngineState) -> Plan:
    """Take our options out of daemon.json, restart the Engine, and remove our state files.

    If the owner's options are unchanged, the original file is restored byte for byte. A `data-root`
    or `storage-driver` from the spec stays, so that the Engine keeps its data.
    """
    if state.record is None:
        return done("the Engine has no options from nodeagent")
    if state.other_engine is not None:
        return _block_on_other_engine(state.other_engine)
    try:
        record = EngineOptionsRecord.parse(state.record)
        file_options = state.file_options
    except ValueError as error:
        return block(
            f"{paths.DAEMON_JSON} or {paths.ENGINE_RECORD} cannot be read: {error}",
            fix=f"correct {paths.DAEMON_JSON}, or rm {paths.ENGINE_RECORD}; then try again",
        )
    revert = _revert_if_unsafe(state, record)
    if revert is not None:
        return revert
    owner_options = daemon_json.without_our_options(file_options, record)
    if owner_options != file_options:
        return _restore_owner_options(state, owner_options)
    if state.pending_action is not None and state.unit.is_active:
        if state.pending_action.kind != "restart":
            return change(_mark_pending("restart", state))
        if not state.is_restarted:
            return change(RestartUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed"))
    state_files = (
        paths.ENGINE_RESTART_PENDING,
        paths.OPTIONS_CANDIDATE,
        paths.ORIGINAL_DAEMON_JSON,
        paths.ENGINE_RECORD,
    )
    return change(*(RemoveFile(path) for path in state_files))


def _restore_owner_options(state: EngineState, owner_options: Options) -> Plan:
    """Write daemon.json with only the owner's options; remove it if the owner had no such file."""
    restart = _mark_pending("restart", state)
    if state.original is None and daemon_json.is_same(owner_options, {}):
        return change(restart, RemoveFile(paths.DAEMON_JSON))
    text = daemon_json.dump(owner_options)
    if state.original is not None:
        original_options = daemon_json.parse(state.original)
        if daemon_json.is_same(original_options, owner_options):
            text = state.original
    return change(restart, WriteFile(paths.DAEMON_JSON, text, KEEP_MODE))


# -- Writing a new file


def _begin_change(state: EngineState, record: EngineOptionsRecord, merged: Options) -> Plan:
    """Validate the options `merged`, and write them to daemon.json as unconfirmed."""
    text = daemon_json.dump(merged)
    if record.failed_attempt == _attempt_digest(state, text):
        return _keep_last_good_file(state, record)
    if state.candidate != text:
        return change(WriteFile(paths.OPTIONS_CANDIDATE, text, 0o600))
    if state.validation_error:
        return block(
            f"the Engine refuses {paths.DAEMON_JSON} with the options of {paths.SPEC}, so nothing "
            f"was changed: {state.validation_error}",
            fix=f"edit engine in {paths.SPEC} or {paths.DAEMON_JSON}",
        )
    if _is_reverted_before_restart(state, record, merged):
        return _revert_unread_file(record)
    return _write_new_file(state, record, merged)


def _may_be_unread(state: EngineState, record: EngineOptionsRecord) -> bool:
    """Whether daemon.json is unconfirmed, and the restart for it is not known to have happened."""
    action = state.pending_action
    if action is None or action.kind != "restart" or not _is_file_unconfirmed(state, record):
        return False
    return not action.at_s or not state.is_restarted


def _revert_unread_file(record: EngineOptionsRecord) -> Plan:
    """Restore the good file without a restart, because the Engine still runs with it."""
    ended = record.without_unconfirmed()
    reverted = replace(ended, options=record.good_options, previous_options={})
    return change(
        _restore_good_file(record),
        _write_record(reverted),
        RemoveFile(paths.ENGINE_RESTART_PENDING),
    )


def _attempt_digest(state: EngineState, text: str) -> str:
    """Return the digest of an attempt: the Engine's version, the current file and the new text."""
    return daemon_json.digest(state.daemon_json, text, state.version)


def _keep_last_good_file(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """Keep the Engine on its last good options and block, because the new ones have failed."""
    plan = _activate_file(state, record)
    if not plan.is_done:
        return plan
    if not record.is_failure_caused_by_options:  # then they may be retried
        without_refusal = replace(
            record, failed_attempt="", engine_error="", is_cause_unknown=False
        )
        return change(_write_record(without_refusal))
    return block(
        f"the Engine is back on its last good options, because it does not run with those of "
        f"{paths.SPEC}: {record.engine_error}",
        fix=f"edit engine in {paths.SPEC} or {paths.DAEMON_JSON}",
        code="options-rolled-back",
    )


def _is_reverted_before_restart(
    state: EngineState, record: EngineOptionsRecord, merged: Options
) -> bool:
    """Whether the spec reverts the unconfirmed file before the Engine has read it.

    The Engine has then run with the good file all along, and needs no restart. This does not apply
    in a classic Swarm, where the restart may also be pending for the certificate of its port.
    """
    if state.mode.is_classic or not state.unit.is_active:
        return False
    if not _is_file_unconfirmed(state, record):
        return False
    action = state.pending_action
    if action is None or action.kind != "restart":
        return False
    if not action.at_s or state.is_restarted:
        return False
    good_options = daemon_json.parse(record.good_text)
    return daemon_json.is_same(good_options, merged)


def _write_new_file(state: EngineState, record: EngineOptionsRecord, merged: Options) -> Plan:
    """Write the new file. The record comes first, so a kill in between leaves the old file."""
    changes: list[Change] = []
    if state.record is None and state.daemon_json is not None:
        changes.append(WriteFile(paths.ORIGINAL_DAEMON_JSON, state.daemon_json, 0o600))
    changes.append(_write_record(_unconfirmed_record(state, record, merged)))
    if _is_reload_enough(state, merged):
        changes.append(_mark_pending("reload", state))
    else:
        changes.append(mark_restart_pending())
    text = daemon_json.dump(merged)
    changes.append(WriteFile(paths.DAEMON_JSON, text, KEEP_MODE))
    changes.append(RemoveFile(paths.OPTIONS_CANDIDATE))
    return change(*changes)


def _unconfirmed_record(
    state: EngineState, record: EngineOptionsRecord, merged: Options
) -> EngineOptionsRecord:
    """Return the record for a new, unconfirmed file.

    If the current file is unconfirmed too, a rollback restores the one that worked before both.
    """
    file_options = state.file_options
    flat_file = daemon_json.flatten(file_options)
    current_ours: Options = {}
    for key, value in flat_file.items():
        if record.is_ours(key, value):
            current_ours[key] = value

    kept = current_ours
    good = state.daemon_json
    if _is_file_unconfirmed(state, record):
        kept = record.good_options
        good = record.good_text
    text = daemon_json.dump(merged)
    return EngineOptionsRecord(
        options=daemon_json.our_options(merged, file_options, record),
        previous_options=current_ours,
        good_options=kept,
        good_text=good,
        unconfirmed_digest=daemon_json.digest(text),
        attempt=_attempt_digest(state, text),
        confirmed_at=record.confirmed_at,
    )


def _is_reload_enough(state: EngineState, merged: Options) -> bool:
    """Whether the running Engine can apply the new file without a restart."""
    if awaits_restart(state.pending_action) or not state.unit.is_active:
        return False
    # Somebody may have replaced the file that the Engine started with. In a classic Swarm, a reload
    # of theirs would have stopped the Engine's heartbeat, which only a restart resumes.
    has_started_with_it = state.confirmed_run == run_digest(state, merged)
    if has_started_with_it and not state.mode.is_classic:
        return True
    may_have_store = state.has_store or state.info is None
    return daemon_json.is_reloadable(state.file_options, merged, has_store=may_have_store)


def _roll_back(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """Restore the good file, then record why the Engine did not run with the unconfirmed one."""
    if _is_file_unconfirmed(state, record):
        return change(mark_restart_pending(), _restore_good_file(record))
    refused = EngineOptionsRecord(
        options=record.good_options,
        good_text=record.good_text,
        failed_attempt=record.attempt,
        engine_error=record.rollback_reason,
        confirmed_at=0.0,  # the good options have yet to show that they work
    )
    return change(_write_record(refused))


def _restore_good_file(record: EngineOptionsRecord) -> Change:
    """Restore the file that the Engine ran with before the change."""
    if record.good_text is None:
        return RemoveFile(paths.DAEMON_JSON)
    return WriteFile(paths.DAEMON_JSON, record.good_text, KEEP_MODE)


# -- Activating the current file


def _activate_file(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """Make the Engine run with daemon.json, which is already correct, and verify that it does."""
    return (
        _repair_pending_marker(state, record)
        or _handle_failed_start(state, record)
        or _start_unit(state)
        or _reload_or_restart(state, record)
        or _wait_for_answer(state)
        or _verify_options(state, record)
        or _confirm_options(state, record)
        or _done_with_summary(state, record)
    )


def _repair_pending_marker(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Complete or remove a `PendingAction` that a kill has left half written, if there is one."""
    action = state.pending_action
    if action is None and state.pending is not None:
        return change(RemoveFile(paths.ENGINE_RESTART_PENDING))  # an earlier release wrote it
    if action is None or action.at_s:
        return None
    if record.unconfirmed_digest and not _is_file_unconfirmed(state, record):
        # The file could never be written.
        ended = record.without_unconfirmed()
        reverted = replace(ended, options=record.previous_options)
        return change(_write_record(reverted), RemoveFile(paths.ENGINE_RESTART_PENDING))
    return change(_mark_pending("restart", state))


def _handle_failed_start(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Decide whether the options are to blame for a failed or hanging start.

    Returns None if the start has not failed, or if the failure has no consequence for the options.
    """
    if state.has_broken_network_db:
        return plan_network_database_reset(
            state.network_db_path, state.networks, is_moved_away=state.is_network_db_moved
        )
    is_unresponsive = state.info is None and state.is_start_overdue
    if not state.has_read_file:  # then this start says nothing about the new file
        may_interrupt = bool(record.failed_attempt) or not state.unit.is_active
        if state.is_down or (is_unresponsive and may_interrupt):
            return change(_restart_engine())

    pending_since_s = state.pending_action.at_s if state.pending_action else 0.0
    is_overdue = state.now_s - pending_since_s > state.deadline_s
    if not (state.is_down or (is_unresponsive and is_overdue)):
        return None
    if state.has_read_file and _is_file_unconfirmed(state, record):
        fault = _exit_reason(state.journal) or f"no answer within {state.deadline_s:.0f} s"
        failed = replace(record, rollback_reason=fault)
        return change(_write_record(failed))
    is_back_on_good_file = bool(record.failed_attempt) and not record.confirmed_at
    if is_back_on_good_file and not record.is_cause_unknown:  # and fails with that file too
        inconclusive = replace(record, is_cause_unknown=True)
        return change(_write_record(inconclusive))
    return None


def _start_unit(state: EngineState) -> Plan | None:
    """Make the Engine's unit run, now and after a reboot."""
    if state.unit.active == "failed":
        problem = "docker.service fails to start"
        reason = _exit_reason(state.journal)
        if reason:
            problem = f"{problem}: {reason}"
        return block(
            problem,
            fix=restarts_engine_in_words(
                "journalctl -u docker.service, correct the error, then systemctl reset-failed "
                "docker.service; systemctl restart docker.service"
            ),
        )
    if state.unit.active == "activating":
        return wait("docker.service to start")  # interrupting that can corrupt its network database
    if not state.unit.is_active:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.unit.enabled == "disabled":
        return change(EnableUnit(paths.ENGINE_UNIT))
    return None


def _reload_or_restart(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Make a running Engine read the new file, by a reload or a restart; None once it has.

    A member of a Swarm is left to the step `restart`, which restarts one Engine at a time.
    """
    action = state.pending_action
    if action is None or state.has_read_file:
        return None
    if action.kind == "reload":
        return _plan_reload(state, record)
    if record.failed_attempt:  # a rollback does not wait for the maintenance lock
        return change(_restart_engine())
    if state.info is None:
        return wait("docker.service to answer on its socket")
    if _is_swarm_member(state, state.info.swarm):
        return _done_with_summary(state, record, "; new options wait for a restart")
    return change(_restart_engine())


def _plan_reload(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """Reload the Engine, or mark a restart as pending where a reload would not work."""
    if state.confirmed_run and state.unit.invocation not in state.confirmed_run:
        # Somebody has restarted it, with another file.
        return change(_mark_pending("restart", state))
    info = state.info
    options = {*state.file_options, *daemon_json.parse_flags(state.unit.command)}
    if info is not None and daemon_json.is_damaged_by_reload(info.version, options):
        has_started_with_file = state.confirmed_run == run_digest(state, state.file_options)
        mismatch = _first_mismatch(state, record, info)
        if has_started_with_file and mismatch is None:
            return change(_mark_pending("reloaded", state))  # there is nothing to reload
        return change(_mark_pending("restart", state))
    reload = ReloadUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed")
    return change(reload, _mark_pending("reloaded", state))


def _wait_for_answer(state: EngineState) -> Plan | None:
    if state.info is not None:
        return None
    if state.query_error:  # a restart stops containers, so the owner has to decide
        advice = "if that lasts: systemctl restart docker.service"
        return wait("docker.service", private=f": {state.query_error}; {advice}")
    return wait("docker.service to answer on its socket")


def _verify_options(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Handle options that the running Engine shows differently from daemon.json; else None."""
    assert state.info is not None
    mismatch = _first_mismatch(state, record, state.info)
    if mismatch is None:
        return None
    if _has_just_reloaded(state):
        return wait("the Engine to show its new options")
    if _is_file_unconfirmed(state, record):
        failed = replace(record, rollback_reason=mismatch.message)
        return change(_write_record(failed))
    return block(mismatch.message, fix=mismatch.fix)


def _has_just_reloaded(state: EngineState) -> bool:
    action = state.pending_action
    if action is None or action.kind != "reloaded":
        return False
    return state.now_s - action.at_s < RELOAD_DEADLINE_S


def _confirm_options(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Record that the Engine runs with this file, and remove the markers; None if that is done."""
    needs_confirmation = bool(record.options or record.failed_attempt)
    is_undated = needs_confirmation and not record.confirmed_at
    if record.unconfirmed_digest or is_undated:
        ended = record.without_unconfirmed()
        confirmed = replace(ended, confirmed_at=state.wall_s)
        return change(_write_record(confirmed))
    if state.store_missed and state.store_ready:
        # Containers whose network was missing are started only when the Engine starts again.
        return change(_mark_pending("restart", state), RemoveFile(paths.CLUSTER_STORE_MISSED))
    if state.pending is not None:
        return change(RemoveFile(paths.ENGINE_RESTART_PENDING))
    run = run_digest(state, state.file_options)
    if record.options and state.confirmed_run != run:
        return change(WriteFile(paths.ENGINE_RAN, run, 0o600))
    return None


# -- Records and markers


def _write_record(record: EngineOptionsRecord) -> Change:
    """Record what was done to daemon.json."""
    return WriteFile(paths.ENGINE_RECORD, record.dump(), 0o600)


def _mark_pending(kind: str, state: EngineState) -> Change:
    """Write a `PendingAction` of this kind, with the current time."""
    pending = PendingAction(kind, state.now_s)
    return WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)


def _restart_engine() -> Change:
    return RestartUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed")


def run_digest(state: EngineState, options: Options) -> str:
    """Return the text of paths.ENGINE_RAN: the options' digest and the unit's invocation id.

    It records which options this run of the Engine has started with, or has reloaded since.
    """
    text = json.dumps(options, sort_keys=True)
    return f"{daemon_json.digest(text)} {state.unit.invocation}\n"


def _is_file_unconfirmed(state: EngineState, record: EngineOptionsRecord) -> bool:
    """Whether daemon.json is a new file that the Engine has not yet been seen to run with."""
    if not record.unconfirmed_digest:
        return False
    return record.unconfirmed_digest == daemon_json.digest(state.daemon_json)


def _is_swarm_member(state: EngineState, swarm: SwarmInfo) -> bool:
    """Whether the Engine belongs to a Swarm, so that its restart has to be coordinated.

    An Engine that has to leave a classic Swarm does not count: the next step would wait for its
    restart.
    """
    is_in_classic = state.mode.is_classic and state.has_store
    return is_in_classic or swarm.state != "inactive"


def _exit_reason(journal: tuple[str, ...]) -> str:
    """Return the journal line that explains why the Engine exited; "" if there is none.

    dockerd prints the reason as plain text, and one of its threads may log a line after that.
    """
    crash = dockerd.last_crash_message(journal)
    if crash:
        return f"it crashed: {crash}"
    newest_first = journal[::-1]
    for line in newest_first:
        if not line.startswith(("time=", "docker.service:")):
            return line
    for line in newest_first:
        if not ROUTINE_LOG_LINE.search(line):
            return line
    return ""


# -- Unusable installations


def _block_if_unusable(state: EngineState) -> Plan | None:
    """Block if this machine has no Engine that nodeagent can configure; else return None."""
    if state.other_engine is not None:
        return _block_on_other_engine(state.other_engine)
    if state.unit.load == "masked":
        fix = units.unmask_command(paths.ENGINE_UNIT, state.unit.enabled)
        return block("docker.service is masked", fix=safe(fix))
    if state.has_snap:
        return block(
            "the Docker Engine here is the docker snap, which takes no options from "
            f"{paths.DAEMON_JSON}",
            fix="snap stop --disable docker; apt-get install docker.io (the snap's containers "
            "stop, and their data stays in /var/snap/docker)",
        )
    if not state.unit.exists:
        return block(
            "no Docker Engine is installed (there is no docker.service)",
            fix=restarts("apt-get install docker.io"),
        )
    return None


def _block_on_other_engine(error: OtherEngineError) -> Plan:
    return block(error.cause, fix=restarts_engine_in_words(error.fix))


def _block_if_too_old(state: EngineState) -> Plan | None:
    """Block if the installed or the running Engine is too old; the two may differ."""
    running = state.info.version if state.info else ""
    for version in (state.version, running):
        if version and dockerd.major_minor(version) < dockerd.MIN_ENGINE_VERSION:
            major, minor = dockerd.MIN_ENGINE_VERSION
            return block(
                f"Docker Engine {version} is older than {major}.{minor}",
                fix=restarts(UPGRADE_IN_PLACE),
            )
    return None


# -- Storage options


def _check_storage_change(
    state: EngineState, record: EngineOptionsRecord, merged: Options
) -> Plan | None:
    """Return a plan that must precede writing `merged`, or a block; None if it hides no data.

    An Engine that starts with a different `data-root` or `storage-driver` does not find its earlier
    data. So a value is written only if the running Engine has it already, or stores nothing. From
    then on it counts as the owner's (`daemon_json.our_options`): neither a later spec nor `reset`
    changes or removes it.
    """
    added = _added_storage_options(state.file_options, merged)
    if not added:
        return None
    if state.info is None:
        is_unused = state.unit.active == "inactive" and state.storage.is_data_root_empty
        if not is_unused:  # only the Engine knows its contents, so start it unchanged
            return _activate_file(state, record)
    else:
        added = _differing_storage_options(added, state.info)
        contents = _describe_contents(state, state.info)
        if added and contents:
            return _block_storage_change(added, state.info, contents)
    if "data-root" in added:
        return _check_new_data_root(state, Path(added["data-root"]))
    return None


def _revert_if_unsafe(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Restore the old file if the Engine has stored something since the new one was written.

    Returns None if there is no such file, or if the restart that is pending for it hides nothing.
    """
    if state.info is None or not _may_be_unread(state, record):
        return None
    try:
        good_file = daemon_json.parse(record.good_text)
    except ValueError:  # a damaged record has no file that could be restored
        return None
    added = _added_storage_options(good_file, state.file_options)
    if _differing_storage_options(added, state.info) and _describe_contents(state, state.info):
        return _revert_unread_file(record)
    return None


def _added_storage_options(old_file: Options, new_file: Options) -> Options:
    """Return the storage options that only the new file has; the merge never replaces one."""
    added_keys = [key for key in STORAGE_OPTIONS if key in new_file and key not in old_file]
    return {key: new_file[key] for key in added_keys}


def _running_storage_options(info: EngineInfo) -> Options:
    return {"data-root": info.data_root, "storage-driver": info.storage_driver}


def _differing_storage_options(options: Options, info: EngineInfo) -> Options:
    """Return the options for which the running Engine has another value."""
    running = _running_storage_options(info)
    return {key: value for key, value in options.items() if value.rstrip("/") != running[key]}


def _describe_contents(state: EngineState, info: EngineInfo) -> str:
    """Return a list of what the running Engine stores, for a message; "" if it stores nothing."""
    is_present_by_name = {
        "containers": info.container_count > 0,
        "images": info.image_count > 0,
        "volumes": state.storage.has_volumes,
        "Swarm membership": info.swarm.state != "inactive" or state.has_store,
    }
    return ", ".join(name for name, is_present in is_present_by_name.items() if is_present)


def _block_storage_change(options: Options, info: EngineInfo, contents: str) -> Plan:
    key, value = next(iter(options.items()))
    running_value = _running_storage_options(info)[key]
    return block(
        f"{key} is {value} in {paths.SPEC}, but the Engine has {running_value} and is in use "
        f"({contents}); a change would hide its data, so nothing was changed",
        fix=f"remove {key} from engine.options, or set it to {running_value}; to change it, move "
        f"the data yourself and set {key} in {paths.DAEMON_JSON}",
    )


def _check_new_data_root(state: EngineState, data_root: Path) -> Plan | None:
    """Wait or block if the new data-root is not mounted, or contains a node's Swarm membership."""
    disks = mounts.DisksState(
        mounts={data_root: state.storage.new_root_mounts},
        has_swarm_state=False,
        has_containers=False,
    )
    missing_disk = mounts.check_missing_disks(disks)
    if missing_disk is not None:
        return missing_disk
    if state.storage.new_root_has_swarm:
        return block(
            f"data-root is {data_root} in {paths.SPEC}, and that directory has the Swarm "
            "membership of a node, which may be another machine",
            fix=restarts_engine_in_words(
                f"if it is this machine's, set data-root in {paths.DAEMON_JSON} and restart "
                f"docker.service; if not, move {data_root / 'swarm'} away"
            ),
        )
    return None


# -- Option mismatches


def _first_mismatch(
    state: EngineState, record: EngineOptionsRecord, info: EngineInfo
) -> OptionMismatch | None:
    """Return the first option that the Engine shows differently from daemon.json."""
    mismatch = _swarm_mismatch(state, info)
    if mismatch is not None:
        return mismatch
    return _option_mismatch(state, record, info)


def _swarm_mismatch(state: EngineState, info: EngineInfo) -> OptionMismatch | None:
    """Return an option that is not from daemon.json and keeps the Engine out of Swarm mode."""
    if state.mode.is_classic:
        return None
    file_options = state.file_options
    if info.options.get("live-restore") and not file_options.get("live-restore"):
        return OptionMismatch(
            "live-restore",
            f"the Engine runs with live-restore although {paths.DAEMON_JSON} does not ask for it; "
            "an Engine in Swarm mode cannot have that",
        )
    if info.swarm.state != "inactive":
        return None
    firewall = info.options.get("firewall-backend")
    options = {**file_options, "firewall-backend": firewall}
    flags = daemon_json.parse_flags(state.unit.command)
    flag_values = daemon_json.flag_values(flags)
    if not start_failures.has_swarm_incompatible_firewall(options, flag_values, info.version):
        return None
    return OptionMismatch(
        "firewall-backend",
        f"the Engine runs with firewall-backend {firewall} although {paths.DAEMON_JSON} does "
        "not ask for it; with that it cannot join a Swarm",
    )


def _option_mismatch(
    state: EngineState, record: EngineOptionsRecord, info: EngineInfo
) -> OptionMismatch | None:
    """Return the first of our options that the Engine has another value for."""
    flat_file = daemon_json.flatten(state.file_options)
    for name, value in flat_file.items():
        if not record.is_ours(name, value):
            continue
        shown = info.options.get(name, value)  # GET /info does not show them all
        if daemon_json.normalize_for_comparison(shown) != daemon_json.normalize_for_comparison(
            value
        ):
            return OptionMismatch(
                name,
                f"the Engine runs with {name} {json.dumps(shown)} although {paths.DAEMON_JSON} "
                f"asks for {json.dumps(value)}",
            )
    return None


# -- The summary


def _done_with_summary(state: EngineState, record: EngineOptionsRecord, suffix: str = "") -> Plan:
    """Report the Engine's version and log driver, and containers that keep older log settings."""
    driver = ""
    if state.info is not None:
        shown_options = state.info.options
        driver = str(shown_options.get("log-driver", ""))
    summary = f"Docker Engine {state.version}, logs {driver}{suffix}"
    containers = _containers_with_older_log_settings(state, record, driver)
    if not containers:
        return done(summary)
    names = ", ".join(containers[:3])
    if len(containers) > 3:
        names += ", …"
    detail = f"{len(containers)} containers are older and keep their own log settings: {names}"
    return done(summary, detail=detail, code="older-log-settings")


def _containers_with_older_log_settings(
    state: EngineState, record: EngineOptionsRecord, driver: str
) -> list[str]:
    """Return the containers that were created before our options, and have other log settings."""
    our_opts = daemon_json.log_opts(record.options)
    containers: list[str] = []
    for name, log in state.logs:
        is_older = log.created_at < record.confirmed_at
        has_our_opts = our_opts.items() <= log.opts.items()
        has_our_settings = has_our_opts and log.driver == driver
        if is_older and not has_our_settings:
            containers.append(name)
    return containers


STEP = Step(
    "engine",
    requires=("kernel", "dns", "port"),
    observe=observe,
    diff=diff,
    undo=undo,
)

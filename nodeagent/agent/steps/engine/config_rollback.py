"""Changes daemon.json, and rolls back if the Engine does not run with the new options.

New options are unconfirmed until the Engine has been seen to run with them. A change is a
transaction over several rounds:

1. `begin_change`: dockerd validates the new file before it is written. Then the working file and
   the new options are recorded, a reload or restart is marked as pending, and the new file is
   written.
2. `activate_file`: the Engine reads the file and is asked which options it runs with. If it shows
   the new ones, they are confirmed.
3. `roll_back`: after any failure until then, the old file is restored. The same attempt is not
   repeated until the spec, the file or the Engine's version changes.

The agent can be killed between any two changes, so each round decides from what is on disk: the
record in `paths.ENGINE_RECORD` says what was done to daemon.json, and `PendingAction` what the
Engine has yet to do.
"""

from __future__ import annotations

import json
from dataclasses import replace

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
from nodeagent.agent.converge.plan import Plan, block, change, wait
from nodeagent.agent.steps.engine import reset_network_database
from nodeagent.agent.steps.engine.compare_running_options import (
    first_mismatch,
)
from nodeagent.agent.steps.engine.engine_state import (
    ROUTINE_LOG_LINE,
    EngineState,
    PendingAction,
    awaits_restart,
)
from nodeagent.agent.steps.engine.older_log_settings import (
    done_with_summary,
)
from nodeagent.core import paths
from nodeagent.machine.docker import dockerd
from nodeagent.machine.model import SwarmInfo
from nodeagent.spec import daemon_json
from nodeagent.spec.daemon_json import EngineOptionsRecord, Options

# How long an Engine may take to show options that it has reloaded.
RELOAD_DEADLINE_S = 10.0


# -- writing a new file


def begin_change(state: EngineState, record: EngineOptionsRecord, merged: Options) -> Plan:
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
        return revert_unread_file(record)
    return _write_new_file(state, record, merged)


def may_be_unread(state: EngineState, record: EngineOptionsRecord) -> bool:
    """Whether daemon.json is unconfirmed, and the restart for it is not known to have happened."""
    action = state.pending_action
    if action is None or action.kind != "restart" or not _is_file_unconfirmed(state, record):
        return False
    return not action.at_s or not state.is_restarted


def revert_unread_file(record: EngineOptionsRecord) -> Plan:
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
    """These options have failed before: have the Engine run with the last good ones, and block."""
    plan = activate_file(state, record)
    if not plan.is_done:
        return plan
    if not record.is_failure_caused_by_options:  # then they may be tried again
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
        changes.append(mark_pending("reload", state))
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


def roll_back(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """The Engine does not run with the unconfirmed file: restore the good one, then record why."""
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


# -- activating the current file


def activate_file(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """daemon.json is right: have the Engine run with it, and verify that it does."""
    return (
        _repair_pending_marker(state, record)
        or _handle_failed_start(state, record)
        or _start_unit(state)
        or _reload_or_restart(state, record)
        or _wait_for_answer(state)
        or _verify_options(state, record)
        or _confirm_options(state, record)
        or done_with_summary(state, record)
    )


def _repair_pending_marker(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Complete or remove a `PendingAction` that a kill has left half written, if there is one."""
    action = state.pending_action
    if action is None and state.pending is not None:
        return change(RemoveFile(paths.ENGINE_RESTART_PENDING))  # an earlier release wrote it
    if action is None or action.at_s:
        return None
    if record.unconfirmed_digest and not _is_file_unconfirmed(
        state, record
    ):  # the file could never be written
        ended = record.without_unconfirmed()
        reverted = replace(ended, options=record.previous_options)
        return change(_write_record(reverted), RemoveFile(paths.ENGINE_RESTART_PENDING))
    return change(mark_pending("restart", state))


def _handle_failed_start(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Decide whether the options are to blame for a failed or hanging start.

    Returns None if the start has not failed, or nothing follows from it for the options.
    """
    if state.has_broken_network_db:
        return reset_network_database.plan_reset(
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
    if is_back_on_good_file and not record.is_cause_unknown:  # and does not run with that either
        inconclusive = replace(record, is_cause_unknown=True)
        return change(_write_record(inconclusive))
    return None


def _start_unit(state: EngineState) -> Plan | None:
    """Have the Engine's unit run, now and after a reboot."""
    if state.unit.active == "failed":
        problem = "docker.service fails to start"
        reason = _exit_reason(state.journal)
        if reason:
            problem = f"{problem}: {reason}"
        return block(
            problem,
            fix="journalctl -u docker.service, correct the error, then systemctl reset-failed "
            "docker.service; systemctl restart docker.service",
        )
    if state.unit.active == "activating":
        return wait("docker.service to start")  # interrupting that can corrupt its network database
    if not state.unit.is_active:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.unit.enabled == "disabled":
        return change(EnableUnit(paths.ENGINE_UNIT))
    return None


def _reload_or_restart(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Have a running Engine read the new file, by a reload or by a restart; None if it has.

    A member of a Swarm is left to the step `restart`, which restarts one Engine at a time.
    """
    action = state.pending_action
    if action is None or state.has_read_file:
        return None
    if action.kind == "reload":
        return _plan_reload(state, record)
    if record.failed_attempt:  # a rollback does not wait for the restart lock
        return change(_restart_engine())
    if state.info is None:
        return wait("docker.service to answer on its socket")
    if _is_swarm_member(state, state.info.swarm):
        return done_with_summary(state, record, "; new options wait for a restart")
    return change(_restart_engine())


def _plan_reload(state: EngineState, record: EngineOptionsRecord) -> Plan:
    """Reload the Engine, or mark a restart as pending where a reload would not work."""
    if state.confirmed_run and state.unit.invocation not in state.confirmed_run:
        # Somebody has restarted it, with another file.
        return change(mark_pending("restart", state))
    info = state.info
    if info is not None and daemon_json.loses_dns_in_reload(info.version):
        has_started_with_file = state.confirmed_run == run_digest(state, state.file_options)
        mismatch = first_mismatch(state, record, info)
        if has_started_with_file and mismatch is None:
            return change(mark_pending("reloaded", state))  # there is nothing to reload
        return change(mark_pending("restart", state))
    reload = ReloadUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed")
    return change(reload, mark_pending("reloaded", state))


def _wait_for_answer(state: EngineState) -> Plan | None:
    if state.info is not None:
        return None
    if state.query_error:  # a restart stops the owner's containers, so it is left to them
        return wait(
            f"docker.service: {state.query_error}; if that lasts: systemctl restart docker.service"
        )
    return wait("docker.service to answer on its socket")


def _verify_options(state: EngineState, record: EngineOptionsRecord) -> Plan | None:
    """Handle options that the running Engine shows differently from daemon.json; else None."""
    assert state.info is not None
    mismatch = first_mismatch(state, record, state.info)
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
        return change(mark_pending("restart", state), RemoveFile(paths.CLUSTER_STORE_MISSED))
    if state.pending is not None:
        return change(RemoveFile(paths.ENGINE_RESTART_PENDING))
    run = run_digest(state, state.file_options)
    if record.options and state.confirmed_run != run:
        return change(WriteFile(paths.ENGINE_RAN, run, 0o600))
    return None


# -- the record and the markers on disk


def _write_record(record: EngineOptionsRecord) -> Change:
    """Record what was done to daemon.json."""
    return WriteFile(paths.ENGINE_RECORD, record.dump(), 0o600)


def mark_pending(kind: str, state: EngineState) -> Change:
    """Write a `PendingAction` of this kind, with the current time."""
    pending = PendingAction(kind, state.now_s)
    return WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)


def mark_restart_pending() -> Change:
    """Mark a restart as pending, with no time yet; this precedes the change that requires it.

    In a Swarm, the step `restart` carries it out once the node holds the restart lock.
    """
    pending = PendingAction("restart", 0)
    return WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)


def _restart_engine() -> Change:
    return RestartUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed")


def run_digest(state: EngineState, options: Options) -> str:
    """Return the text of paths.ENGINE_RAN: the options' digest and the unit's invocation id.

    It says which options this run of the Engine has started with, or has reloaded since.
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

    One that is to leave a classic Swarm does not count: the next step would wait for its restart.
    """
    is_in_classic = state.mode.is_classic and state.has_store
    return is_in_classic or swarm.state != "inactive"


def _exit_reason(journal: tuple[str, ...]) -> str:
    """Return the line of the journal that says why the Engine exited; "" for none.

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

"""New options of the Engine are on trial until it has been seen to run with them.

A change of daemon.json is a transaction over several rounds:

1. `begin`: the Engine's own program is asked about the new file before it is written. Then the file
   that works and the new options are recorded, the new file is written, and a reload or restart is
   noted as due.
2. `follow`: the Engine takes the file over and is asked what it runs with. If it shows the new
   options, the trial is over.
3. `way_back`: after any trouble until then, the old file comes back, and the same attempt is not
   made again until the spec, the file or the Engine's version is another.

A kill may come between any two changes, so each round decides from what stands on disk: the
`Record` says what was done to daemon.json, and `Pending` what the Engine has yet to do.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

from nodeagent import paths
from nodeagent.converge.changes import (
    KEEP_MODE,
    Change,
    EnableUnit,
    ReloadUnit,
    RemoveFile,
    RestartUnit,
    StartUnit,
    WriteFile,
)
from nodeagent.converge.plan import Plan, block, change, done, wait
from nodeagent.machine import dockerd_flags
from nodeagent.machine.model import EngineInfo, SwarmInfo
from nodeagent.spec import daemon_json_rules, engine_options
from nodeagent.spec.engine_options import Options, Record
from nodeagent.steps.engine import network_db
from nodeagent.steps.engine.engine_state import QUIET_LINE, EngineState, Pending, awaits_restart

# How long an Engine may take to show options that it has reloaded.
RELOAD_DEADLINE_S = 10.0


# -- a new file


def begin(state: EngineState, record: Record, merged: Options) -> Plan:
    """Put new options on trial: `merged`, in place of those that are in daemon.json now."""
    text = engine_options.dump(merged)
    if record.refused == _attempt(state, text):
        return _stay_with_good_file(state, record)
    if state.candidate != text:
        return change(WriteFile(paths.OPTIONS_CANDIDATE, text, 0o600))
    if state.verdict:
        return block(
            f"the Engine refuses {paths.DAEMON_JSON} with the options of {paths.SPEC}, so nothing "
            f"was changed: {state.verdict}",
            fix=f"edit engine in {paths.SPEC} or {paths.DAEMON_JSON}",
        )
    if _was_never_read(state, record, merged):
        ended = record.without_trial()
        as_before = replace(ended, options=record.kept, before={})
        return change(
            restore(record),
            note(as_before),
            RemoveFile(paths.ENGINE_RESTART_PENDING),
        )
    return _write(state, record, merged)


def _attempt(state: EngineState, text: str) -> str:
    """Return the digest of an attempt: this Engine, its file now, and the new file's text."""
    return engine_options.digest(state.daemon_json, text, state.version)


def _stay_with_good_file(state: EngineState, record: Record) -> Plan:
    """These options have failed before: have the Engine run with the last good ones, and say so."""
    plan = follow(state, record)
    if not plan.is_done:
        return plan
    if not record.blames_options:  # then they may be tried again
        without_refusal = replace(record, refused="", words="", is_open=False)
        return change(note(without_refusal))
    return block(
        f"the Engine is back on its last good options, because it does not run with those of "
        f"{paths.SPEC}: {record.words}",
        fix=f"edit engine in {paths.SPEC} or {paths.DAEMON_JSON}",
        code="options-rolled-back",
    )


def _was_never_read(state: EngineState, record: Record, merged: Options) -> bool:
    """Whether the file on trial is taken back before the Engine has read it.

    It has then run with the good file all the while, and needs no restart. In a classic Swarm the
    restart may be due for the certificate of its port, too.
    """
    if state.mode.is_classic or not state.unit.is_active:
        return False
    if not is_on_trial(state, record):
        return False
    due = state.due
    if due is None or due.kind != "restart":
        return False
    if not due.at_s or state.is_restarted:
        return False
    good_options = engine_options.parse(record.good)
    return engine_options.is_same(good_options, merged)


def _write(state: EngineState, record: Record, merged: Options) -> Plan:
    """Write the new file. The record comes first: a kill in between leaves the old file."""
    changes: list[Change] = []
    if state.record is None and state.daemon_json is not None:
        changes.append(WriteFile(paths.ORIGINAL_DAEMON_JSON, state.daemon_json, 0o600))
    trial = _trial_record(state, record, merged)
    changes.append(note(trial))
    if _needs_no_restart(state, merged):
        changes.append(pend("reload", state))
    else:
        changes.append(restart_is_due())
    text = engine_options.dump(merged)
    changes.append(WriteFile(paths.DAEMON_JSON, text, KEEP_MODE))
    changes.append(RemoveFile(paths.OPTIONS_CANDIDATE))
    return change(*changes)


def _trial_record(state: EngineState, record: Record, merged: Options) -> Record:
    """Return the record for a new file.

    Where another file is on trial already, the way back leads to the one that worked before both.
    """
    file_options = state.file_options
    flat_file = engine_options.flat(file_options)
    ours_now: Options = {}
    for key, value in flat_file.items():
        if record.is_ours(key, value):
            ours_now[key] = value

    kept = ours_now
    good = state.daemon_json
    if is_on_trial(state, record):
        kept = record.kept
        good = record.good
    text = engine_options.dump(merged)
    return Record(
        options=engine_options.ours(merged, file_options, record),
        before=ours_now,
        kept=kept,
        good=good,
        trial=engine_options.digest(text),
        attempt=_attempt(state, text),
        since=record.since,
    )


def _needs_no_restart(state: EngineState, merged: Options) -> bool:
    """Whether the Engine can take the new file over while it runs."""
    if awaits_restart(state.due) or not state.unit.is_active:
        return False
    # Somebody has put another file in the place of the one that it has started with. In a classic
    # Swarm his reload would have ended its heartbeat, which only a restart brings back.
    has_started_with_it = state.ran == run_record(state, merged)
    if has_started_with_it and not state.mode.is_classic:
        return True
    may_have_store = state.has_store or state.info is None
    return engine_options.is_reloadable(state.file_options, merged, has_store=may_have_store)


def way_back(state: EngineState, record: Record) -> Plan:
    """The Engine does not run with the file on trial: put the good one back, and remember."""
    if is_on_trial(state, record):
        return change(restart_is_due(), restore(record))
    refused = Record(
        options=record.kept,
        good=record.good,
        refused=record.attempt,
        words=record.fault,
        since=0.0,  # the good options have yet to show that they work
    )
    return change(note(refused))


def restore(record: Record) -> Change:
    """Put back the file that the Engine ran with before the trial."""
    if record.good is None:
        return RemoveFile(paths.DAEMON_JSON)
    return WriteFile(paths.DAEMON_JSON, record.good, KEEP_MODE)


# -- the file that is there


def follow(state: EngineState, record: Record) -> Plan:
    """The file is right: have the Engine run with it, and see that it does."""
    return (
        _settle_notes(state, record)
        or _judge_start(state, record)
        or _start_unit(state)
        or _take_over(state, record)
        or _wait_for_answer(state)
        or _compare(state, record)
        or _remember(state, record)
        or _done(state, record)
    )


def _settle_notes(state: EngineState, record: Record) -> Plan | None:
    """Complete what a kill has left half noted."""
    due = state.due
    if due is None and state.pending is not None:
        return change(RemoveFile(paths.ENGINE_RESTART_PENDING))  # an earlier version's
    if due is None or due.at_s:
        return None
    if record.trial and not is_on_trial(state, record):  # the file could never be written
        ended = record.without_trial()
        as_before = replace(ended, options=record.before)
        return change(note(as_before), RemoveFile(paths.ENGINE_RESTART_PENDING))
    return change(pend("restart", state))


def _judge_start(state: EngineState, record: Record) -> Plan | None:
    """Decide what a failed or endless start says of the options; None where there is none."""
    if state.is_stuck:
        return network_db.renew(state.store, state.networks, is_aside=state.is_aside)
    is_silent = state.info is None and state.is_late
    if not state.has_read_file:  # then this start says nothing about the new file
        may_interrupt = bool(record.refused) or not state.unit.is_active
        if state.is_down or (is_silent and may_interrupt):
            return change(_restart())

    noted_s = state.due.at_s if state.due else 0.0
    is_overdue = state.now_s - noted_s > state.deadline_s
    if not (state.is_down or (is_silent and is_overdue)):
        return None
    if state.has_read_file and is_on_trial(state, record):
        fault = _last_words(state.journal) or f"no answer within {state.deadline_s:.0f} s"
        failed = replace(record, fault=fault)
        return change(note(failed))
    is_back_on_good_file = bool(record.refused) and not record.since
    if is_back_on_good_file and not record.is_open:  # and does not run with that either
        open_question = replace(record, is_open=True)
        return change(note(open_question))
    return None


def _start_unit(state: EngineState) -> Plan | None:
    """Have the Engine's unit run, now and after a reboot."""
    if state.unit.active == "failed":
        sentence = "docker.service fails to start"
        reason = _last_words(state.journal)
        if reason:
            sentence = f"{sentence}: {reason}"
        return block(
            sentence,
            fix="journalctl -u docker.service, correct the error, then systemctl reset-failed "
            "docker.service; systemctl restart docker.service",
        )
    if state.unit.active == "activating":
        return wait("docker.service to start")  # interrupted in its start, it may break its store
    if not state.unit.is_active:
        return change(StartUnit(paths.ENGINE_UNIT))
    if state.unit.enabled == "disabled":
        return change(EnableUnit(paths.ENGINE_UNIT))
    return None


def _take_over(state: EngineState, record: Record) -> Plan | None:
    """Have a running Engine read the new file, by a reload or by a restart.

    One that belongs to a Swarm is left to the step `restart`, which restarts one Engine at a time.
    """
    due = state.due
    if due is None or state.has_read_file:
        return None
    if due.kind == "reload":
        return _reload(state, record)
    if record.refused:  # the way back does not wait
        return change(_restart())
    if state.info is None:
        return wait("docker.service to answer on its socket")
    if _is_in_use(state, state.info.swarm):
        return _done(state, record, "; new options wait for a restart")
    return change(_restart())


def _reload(state: EngineState, record: Record) -> Plan:
    """Have the Engine take over its file without a restart, if this one can."""
    if state.ran and state.unit.invocation not in state.ran:
        return change(pend("restart", state))  # somebody has restarted it, with another file
    info = state.info
    if info is not None and engine_options.loses_dns_in_reload(info.version):
        has_started_with_file = state.ran == run_record(state, state.file_options)
        mismatch = _mismatch(state, record, info)
        if has_started_with_file and mismatch is None:
            return change(pend("reloaded", state))  # there is nothing to take over
        return change(pend("restart", state))
    reload = ReloadUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed")
    return change(reload, pend("reloaded", state))


def _wait_for_answer(state: EngineState) -> Plan | None:
    if state.info is not None:
        return None
    if state.trouble:  # its containers are the owner's, who restarts it
        return wait(
            f"docker.service: {state.trouble}; if that lasts: systemctl restart docker.service"
        )
    return wait("docker.service to answer on its socket")


def _compare(state: EngineState, record: Record) -> Plan | None:
    """Judge options that the running Engine shows otherwise than daemon.json has them."""
    assert state.info is not None
    mismatch = _mismatch(state, record, state.info)
    if mismatch is None:
        return None
    if _has_just_reloaded(state):
        return wait("the Engine to show its new options")
    if is_on_trial(state, record):
        failed = replace(record, fault=mismatch.message)
        return change(note(failed))
    return block(mismatch.message, fix=mismatch.fix)


def _has_just_reloaded(state: EngineState) -> bool:
    due = state.due
    if due is None or due.kind != "reloaded":
        return False
    return state.now_s - due.at_s < RELOAD_DEADLINE_S


def _remember(state: EngineState, record: Record) -> Plan | None:
    """Write down that the Engine runs with this file, and clear away what that took."""
    has_something_to_prove = bool(record.options or record.refused)
    has_no_date = has_something_to_prove and not record.since
    if record.trial or has_no_date:
        ended = record.without_trial()
        proved = replace(ended, since=state.wall_s)
        return change(note(proved))
    if state.store_missed and state.store_ready:
        # Containers whose network was not there are started by the Engine's next start alone.
        return change(pend("restart", state), RemoveFile(paths.STORE_MISSED))
    if state.pending is not None:
        return change(RemoveFile(paths.ENGINE_RESTART_PENDING))
    run = run_record(state, state.file_options)
    if record.options and state.ran != run:
        return change(WriteFile(paths.ENGINE_RAN, run, 0o600))
    return None


# -- notes on disk, and what they say


def note(record: Record) -> Change:
    """Write down what was done to daemon.json."""
    return WriteFile(paths.ENGINE_RECORD, record.dump(), 0o600)


def pend(kind: str, state: EngineState) -> Change:
    """Write down what the Engine has yet to do; see Pending."""
    pending = Pending(kind, state.now_s)
    return WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)


def restart_is_due() -> Change:
    """As `pend`, before the change that needs it; the node restarts in its turn."""
    pending = Pending("restart", 0)
    return WriteFile(paths.ENGINE_RESTART_PENDING, pending.dump(), 0o600)


def _restart() -> Change:
    return RestartUnit(paths.ENGINE_UNIT, f"{paths.DAEMON_JSON} changed")


def run_record(state: EngineState, options: Options) -> str:
    """Return the text that says with which options this run of the Engine has started, or which it
    has taken over since.
    """
    text = json.dumps(options, sort_keys=True)
    return f"{engine_options.digest(text)} {state.unit.invocation}\n"


def is_on_trial(state: EngineState, record: Record) -> bool:
    """Whether daemon.json is the file that the Engine has yet to be seen to run with."""
    if not record.trial:
        return False
    return record.trial == engine_options.digest(state.daemon_json)


def _is_in_use(state: EngineState, swarm: SwarmInfo) -> bool:
    """Whether the Engine belongs to a Swarm, so that others have to be thought of.

    One that is to leave a classic Swarm belongs to none: the next step would wait for its restart.
    """
    is_in_classic = state.mode.is_classic and state.has_store
    return is_in_classic or swarm.state != "inactive"


def _last_words(journal: tuple[str, ...]) -> str:
    """Return why the Engine ended.

    It says that in plain text; one of its threads may log a line after that.
    """
    crash = dockerd_flags.crash_in(journal)
    if crash:
        return f"it crashed: {crash}"
    newest_first = journal[::-1]
    for line in newest_first:
        if not line.startswith(("time=", "docker.service:")):
            return line
    for line in newest_first:
        if not QUIET_LINE.search(line):
            return line
    return ""


# -- what the running Engine shows of itself


@dataclass(frozen=True)
class _Mismatch:
    """An option that the Engine runs with although daemon.json says otherwise."""

    option: str
    message: str

    @property
    def fix(self) -> str:
        """A flag is the likely reason: it is not in daemon.json, and the Engine goes by it."""
        find_flag = f"systemctl cat docker.service; look for --{self.option}"
        return f"{find_flag}; then systemctl restart docker.service"


def _mismatch(state: EngineState, record: Record, info: EngineInfo) -> _Mismatch | None:
    """Return the first option that the Engine shows otherwise than daemon.json has it."""
    mismatch = _swarm_mismatch(state, info)
    if mismatch is not None:
        return mismatch
    return _option_mismatch(state, record, info)


def _swarm_mismatch(state: EngineState, info: EngineInfo) -> _Mismatch | None:
    """Return the option with which this Engine cannot be in a Swarm of its own kind."""
    if state.mode.is_classic:
        return None
    file_options = state.file_options
    if info.options.get("live-restore") and not file_options.get("live-restore"):
        return _Mismatch(
            "live-restore",
            f"the Engine runs with live-restore although {paths.DAEMON_JSON} does not ask for it; "
            "an Engine in Swarm mode cannot have that",
        )
    if info.swarm.state != "inactive":
        return None
    firewall = info.options.get("firewall-backend")
    options = {**file_options, "firewall-backend": firewall}
    flags = engine_options.flags(state.unit.command)
    flag_values = engine_options.flag_values(flags)
    if not daemon_json_rules.has_firewall_without_swarm(options, flag_values, info.version):
        return None
    return _Mismatch(
        "firewall-backend",
        f"the Engine runs with firewall-backend {firewall} although {paths.DAEMON_JSON} does "
        "not ask for it; with that it cannot join a Swarm",
    )


def _option_mismatch(state: EngineState, record: Record, info: EngineInfo) -> _Mismatch | None:
    """Return the first of our options that the Engine has another value for."""
    flat_file = engine_options.flat(state.file_options)
    for name, value in flat_file.items():
        if not record.is_ours(name, value):
            continue
        shown = info.options.get(name, value)  # GET /info does not show them all
        if engine_options.plain(shown) != engine_options.plain(value):
            return _Mismatch(
                name,
                f"the Engine runs with {name} {json.dumps(shown)} although {paths.DAEMON_JSON} "
                f"asks for {json.dumps(value)}",
            )
    return None


def _done(state: EngineState, record: Record, suffix: str = "") -> Plan:
    """Report the Engine's version and log driver, and containers that keep older log settings."""
    driver = ""
    if state.info is not None:
        shown_options = state.info.options
        driver = str(shown_options.get("log-driver", ""))
    summary = f"Docker Engine {state.version}, logs {driver}{suffix}"
    containers = _with_older_log_settings(state, record, driver)
    if not containers:
        return done(summary)
    names = ", ".join(containers[:3])
    if len(containers) > 3:
        names += ", …"
    detail = f"{len(containers)} containers are older and keep their own log settings: {names}"
    return done(summary, detail=detail, code="older-log-settings")


def _with_older_log_settings(state: EngineState, record: Record, driver: str) -> list[str]:
    """Return the containers that were made before our options, and log in another way."""
    our_opts = engine_options.log_opts(record.options)
    containers: list[str] = []
    for name, log in state.logs:
        is_older = log.made < record.since
        has_our_opts = our_opts.items() <= log.opts.items()
        has_our_settings = has_our_opts and log.driver == driver
        if is_older and not has_our_settings:
            containers.append(name)
    return containers

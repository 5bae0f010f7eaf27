"""The checks `eng.cfg.*`: that the Engine can start with daemon.json, and runs with what it says.

The checks build on each other: first the syntax, then the keys and their types, the values, the
options that exclude a Swarm, and finally the differences from the running Engine.

A running Engine has read the file at its start, or at a reload. If the file has not changed since,
it is valid. A changed file is judged by dockerd itself.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Any

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.advice import move_away_command
from nodeagent.diagnose.collect import CLOCK, MODE
from nodeagent.diagnose.engine.data_root import DATA_ROOT
from nodeagent.diagnose.engine.facts import (
    APPLIED_OPTIONS,
    CLOCK_TOLERANCE_S,
    DAEMON_JSON,
    INFO,
    OPTIONS_FILE,
    RESTART_ENGINE,
    RESUME_AND_APPLY,
    JsonProblem,
    OptionsFile,
    daemon_json_options,
    dockerd_flags_by_name,
    engine_log,
    flag_value,
    has_started_with_file,
    installed_version,
    installed_version_number,
    is_engine_running,
    running_options,
    search_exit_log,
    short_json,
    unit_event_time,
    validation_error,
    with_start_if_down,
)
from nodeagent.diagnose.steps import StepFilter, find_step, step_findings
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning
from nodeagent.shared.fixes import Fixes, safe
from nodeagent.spec import daemon_json, start_failures
from nodeagent.spec.engine_options import (
    FLAT_OPTIONS,
    REMOVED_IN,
    TYPE_BY_KEY,
    closest_match,
    first_problem,
)

EDIT_DAEMON_JSON = (safe(f"sudoedit {DAEMON_JSON}"),)  # only the owner knows what was meant

# -- Syntax

REFUSES_EMPTY_BEFORE = (23, 0)  # and a byte-order mark; newer Engines accept both


def _check_parse(facts: Facts) -> Iterator[Finding]:
    """Find a daemon.json that cannot be read, or that the Engine does not accept as JSON.

    The agent changes nothing in such a file, and the Engine does not start with it.
    """
    file = facts[OPTIONS_FILE]
    if file["state"] == "directory":
        fix = (move_away_command(facts, DAEMON_JSON),)
        yield _start_failure_finding(facts, f"{DAEMON_JSON} is a directory", fix=fix)
    elif file["state"] == "unreadable":
        cause = f"{DAEMON_JSON} cannot be read: {file.get('why')}"
        yield _start_failure_finding(facts, cause, fix=_replace_file_commands(facts))
    elif file["state"] == "file":
        yield from _check_syntax(facts, file)


def _check_syntax(facts: Facts, file: OptionsFile) -> Iterator[Finding]:
    """Find errors in the file's text. A repeated key is a warning: the Engine takes the last."""
    problem = file.get("problem")
    if problem and problem["kind"] == "empty":
        if _refuses_empty_file(facts):
            version = installed_version(facts)
            cause = f"{DAEMON_JSON} is empty, and Engine {version} needs at least {{}} in it"
            yield _start_failure_finding(facts, cause, fix=(safe(f"echo '{{}}' >{DAEMON_JSON}"),))
    elif problem:
        yield _syntax_error_finding(facts, problem)
    elif not isinstance(file.get("options"), dict):
        cause = f"{DAEMON_JSON} holds no JSON object but {short_json(file.get('options'))}"
        yield _start_failure_finding(facts, cause)
    if file.get("has_mark") and not problem and _refuses_empty_file(facts):
        version = installed_version(facts)
        cause = f"{DAEMON_JSON} begins with a byte-order mark, which Engine {version} refuses"
        remove_bom = rf"sed -i '1s/^\xEF\xBB\xBF//' {DAEMON_JSON}"
        yield _start_failure_finding(facts, cause, fix=(safe(remove_bom),))
    repeated_keys = file.get("twice") or []
    if repeated_keys:
        key = repeated_keys[0]
        yield warning(
            cause=f"{DAEMON_JSON} gives {key} twice: the Engine takes the last, "
            "and the agent refuses the file",
            fix=(safe(f"sudoedit {DAEMON_JSON}"),),
            explains=("ag.status",),
        )


def _refuses_empty_file(facts: Facts) -> bool:
    """Whether this Engine refuses an empty daemon.json, and a byte-order mark.

    Call it only where that matters: it raises NotKnownError if dockerd did not print its version in
    time.
    """
    return installed_version_number(facts) < REFUSES_EMPTY_BEFORE


def _syntax_error_finding(facts: Facts, problem: JsonProblem) -> Finding:
    kind = problem["kind"]
    line = problem.get("line", 0)
    column = problem.get("column", 0)
    position = f" (line {line}, column {column})" if line else ""
    fix: Fixes = (safe(shell_command("sudoedit", f"+{line}", DAEMON_JSON)),)
    if kind in ("html", "encoding"):  # nothing in it is worth keeping
        fix = _replace_file_commands(facts)
    cause = f"{DAEMON_JSON} {problem['words']}{position}"
    return _start_failure_finding(facts, cause, f"{DAEMON_JSON}:{line}:{column}: {kind}", fix=fix)


def _replace_file_commands(facts: Facts) -> Fixes:
    """Return commands that move an unusable daemon.json away and open a new one in an editor.

    The comment reminds the user of data-root, without which the Engine starts with an empty
    directory.
    """
    content = f'{{}}, or {{"data-root": …}} if its data is not in {paths.DEFAULT_DATA_ROOT}'
    return (move_away_command(facts, DAEMON_JSON), safe(f"sudoedit {DAEMON_JSON}", comment=content))


# -- Options that dockerd refuses

UNKNOWN, TYPE, LOG_OPTIONS, VALUE = "unknown", "type", "logopts", "value"  # end the checks' ids
# The text of dockerd's error for each kind. Any other refusal counts as a wrong value.
_KIND_BY_WORDS = {
    "don't match any configuration option": UNKNOWN,
    "cannot unmarshal": TYPE,
    "log opt|log driver": LOG_OPTIONS,
    "both as a flag|incompatible with swarm mode": "",  # their own checks know the flag's file
}
_REFUSES_FILE = r"unable to configure the Docker daemon with file \S+: (.*)"


def _check_options(kind: str, facts: Facts) -> Iterator[Finding]:
    """Find the options of one kind with which the Engine does not start.

    dockerd's own error decides: that of `dockerd --validate`, or the line with which the Engine
    exited. `--validate` exists only since 23.0, and tests few values. If dockerd has reported
    nothing, the rules apply that the step `engine` uses before it writes the file.
    """
    file, options = facts[OPTIONS_FILE], daemon_json_options(facts)
    if kind == VALUE and (options.get("tls") or options.get("tlsverify")):
        for option_and_path in file.get("missing", ()):
            option, _, path = option_and_path.partition(" ")
            cause = f"{option} names {path}, which is not there ({DAEMON_JSON})"
            yield _start_failure_finding(facts, cause)
    if file.get("problem") or has_started_with_file(facts):
        return
    refusal = _refusal(facts)
    if not refusal:
        for problem_kind, problem in _foreseen_problems(facts):
            if problem_kind == kind:
                yield _start_failure_finding(facts, f"{shorten(problem, 130)} ({DAEMON_JSON})")
        return
    kinds = [each for words, each in _KIND_BY_WORDS.items() if re.search(words, refusal)]
    if kind == (kinds[0] if kinds else VALUE):
        cause = f"dockerd refuses {DAEMON_JSON}: {refusal}"
        yield _start_failure_finding(facts, cause, *_mentioned_options(refusal, options))


def _refusal(facts: Facts) -> str:
    """Return dockerd's error about daemon.json; "" if there is none."""
    if error := validation_error(facts):
        match = re.search(_REFUSES_FILE, error)
        return match[1] if match else ""  # else it refuses its flags, which unit.docker reports
    if match := search_exit_log(facts, _REFUSES_FILE):
        return match[1]
    match = search_exit_log(facts, r"failed to start daemon: (.*)")
    if match is None:
        return ""
    values = [value for _, value in _options_by_flag_name(daemon_json_options(facts))]
    is_about_file = "log opt" in match[1] or any(_has_value(match[1], each) for each in values)
    return match[1] if is_about_file else ""


def _has_value(message: str, value: Any) -> bool:
    """Whether a message contains an option's value. A short value could match by chance."""
    entries = value if isinstance(value, list) else [value]
    return any(isinstance(each, str) and len(each) > 3 and each in message for each in entries)


def _mentioned_options(message: str, options: daemon_json.Options) -> Iterator[str]:
    """Yield as evidence the options whose key or value dockerd's message has."""
    for key, value in _options_by_flag_name(options):
        has_key = re.search(rf"(?<![\w-]){re.escape(key)}(?![\w-])", message)
        if has_key or _has_value(message, value):
            yield f"{DAEMON_JSON}: {key}: {short_json(value)}"
        if has_key and key not in TYPE_BY_KEY and (meant := closest_match(key, TYPE_BY_KEY)):
            yield f"did you mean {meant}?"


def _foreseen_problems(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the kind and the message of each problem that the step `engine` would find."""
    options = daemon_json_options(facts)
    if validation_error(facts) is None:
        problems = {
            key: first_problem({key: value}) for key, value in options.items() if value is not None
        }
        for key, problem in problems.items():
            if problem:
                yield TYPE if key in TYPE_BY_KEY else UNKNOWN, problem
        if any(problems.values()):
            return
    for name, value in (options.get("log-opts") or {}).items():
        if not isinstance(value, str):
            yield TYPE, f"log-opts {name} is {short_json(value)}, and has to be a quoted string"
            return
    given = {key: value for key, value in options.items() if value is not None}
    given["log-driver"] = flag_value(facts, "log-driver") or given.get("log-driver") or "json-file"
    for key, problem in start_failures.problems_on_any_engine(given).items():
        yield LOG_OPTIONS if key.startswith("log-") else VALUE, problem


def _options_by_flag_name(options: daemon_json.Options) -> Iterator[tuple[str, Any]]:
    """Yield keys and values as the Engine compares them with its flags.

    For example, `proxies: {http-proxy: …}` corresponds to the flag --http-proxy.
    """
    for key, value in options.items():
        if isinstance(value, dict) and key not in FLAT_OPTIONS:
            yield from _options_by_flag_name(value)
        else:
            yield key, value


def _check_flags(facts: Facts) -> Iterator[Finding]:
    """Find options that are given both in daemon.json and by a flag.

    The Engine does not start with them, even if the values are equal. The usual one is `hosts`,
    which the unit gives as `-H fd://`.
    """
    command_line = dockerd_flags_by_name(facts)
    for key, value in _options_by_flag_name(daemon_json_options(facts)):
        if key in command_line and key != "runtimes":  # the Engine merges these
            source_file = command_line[key]["place"]
            yield _start_failure_finding(
                facts,
                f"{key} is given twice, in {DAEMON_JSON} and as a flag in {source_file}",
                f"{DAEMON_JSON}: {key}: {short_json(value)}",
                f"{source_file}: {','.join(command_line[key]['values'])}",
            )
    other_file = command_line.get("config-file")
    if other_file and other_file["values"] != [DAEMON_JSON]:
        yield warning(
            cause=f"{other_file['place']} gives dockerd another file of options: "
            f"{other_file['values'][-1]}",
            evidence=(f"the agent's options are in {DAEMON_JSON}, which nobody reads",),
            fix=with_start_if_down(facts, (safe("systemctl edit --full docker.service"),)),
        )


# -- Conflicts with a native Swarm


def _check_swarm_conflicts(facts: Facts) -> Iterator[Finding]:
    """Find options with which the Engine refuses to be in a native Swarm, in the file or as flags.

    A reload accepts `live-restore` without an error, and only the next start fails.
    """
    root = facts[DATA_ROOT]
    if not root["has_swarm"] and facts.known(MODE) != "native":
        return
    evidence = "native Swarm: the spec"
    if root["has_swarm"]:
        evidence = f"native Swarm: {root['path']}/swarm"
    flags = dockerd_flags_by_name(facts)
    for key, setting in _conflicting_settings(facts):
        source_file = flags[key]["place"] if key in flags else DAEMON_JSON
        cause = (
            f"{setting} in {source_file}, and the Engine is in a native Swarm, which excludes that"
        )
        fix: Fixes = (safe(shell_command("sudoedit", source_file), comment=f"remove {key}"),)
        if key in flags:
            fix += (safe("systemctl daemon-reload"),)
        yield _start_failure_finding(facts, cause, evidence, fix=fix)


def _conflicting_settings(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the key of each option that excludes a native Swarm, and how a cause names it."""
    options = daemon_json_options(facts)
    for key in start_failures.INCOMPATIBLE_WITH_SWARM:
        if key in REMOVED_IN and installed_version_number(facts) >= REMOVED_IN[key]:
            continue  # the Engine does not know it, which another check reports
        if options.get(key) or flag_value(facts, key, "false") != "false":
            yield key, key
    flags = {key: flag["values"] for key, flag in dockerd_flags_by_name(facts).items()}
    if start_failures.has_swarm_incompatible_firewall(options, flags, installed_version(facts)):
        yield "firewall-backend", "firewall-backend is nftables"


# -- Drift

# What the step `engine` reports about the agent's options: a damaged record, a rollback, and an
# option that a classic Swarm needs and the owner has changed.
AGENT_OPTION_CODES: StepFilter = (
    "options-record-damaged",
    "options-rolled-back",
    "classic-option-conflict",
)


def _check_agent_options(facts: Facts) -> Iterator[Finding]:
    """Find options that the agent has applied and somebody has removed from daemon.json.

    The step `engine` only reports that it will write the file, and this check explains why. An
    option whose value was changed belongs to the owner from then on, and the agent leaves it alone.
    """
    yield from step_findings(facts, "engine", AGENT_OPTION_CODES)
    applied = facts[APPLIED_OPTIONS]
    if applied["is_busy"] or find_step(facts, "engine").get("state") != "due":
        return
    present = _flatten_options(daemon_json_options(facts))
    gone = [key for key in applied["options"] if key not in present]
    if not gone:
        return
    needed = [key for key in gone if key in daemon_json.REQUIRED_IN_CLASSIC]
    key = (needed or gone)[0]
    value = short_json(applied["options"][key])
    reason = f"{DAEMON_JSON}: {key} is gone"
    if facts[OPTIONS_FILE]["state"] != "file":
        reason = f"{DAEMON_JSON} is not there"
    explains = ["eng.cfg.drift", "ag.status"]
    if needed:
        explains += ["eng.port", "eng.clusterstore", "swarm.*"]
    yield Finding(
        cause=f"{reason}, and the agent had applied {key} {value}",
        evidence=(f"{paths.ENGINE_RECORD}: {key}: {value}",),
        fix=RESUME_AND_APPLY,
        severity="fail" if needed else "warn",
        explains=tuple(explains),
    )


def _flatten_options(options: JsonObject) -> JsonObject:
    """Return options in the flat form in which the agent records what it has applied."""
    if not isinstance(options.get("log-opts", {}), dict):
        return options
    return daemon_json.flatten(options)


def _check_drift(facts: Facts) -> Iterator[Finding]:
    """Find options in daemon.json that the running Engine has not read.

    A mistake in them shows only at the next start. The file is compared with GET /info. For options
    which that does not show, its modification time is compared with the last start or reload.
    """
    file = facts[OPTIONS_FILE]
    record = facts[APPLIED_OPTIONS]
    info = facts[INFO]
    if not info or not is_engine_running(facts):
        return
    if record["is_busy"] or file.get("problem"):
        return
    changed = file.get("mtime_s", 0.0)
    # A reload by systemd changes the unit's state; one by `kill -HUP` shows only in the log.
    reloaded = engine_log(facts)["reloaded_s"]
    last_read = max(unit_event_time(facts, "StateChange"), reloaded, record.get("since", 0.0))
    is_newer = changed > last_read + CLOCK_TOLERANCE_S

    causes = [*_differences_from_running(facts, is_newer=is_newer)]
    is_as_applied = _flatten_options(daemon_json_options(facts)) == record["options"]
    if is_newer and not causes and not is_as_applied:
        minutes = (facts[CLOCK]["now"] - changed) / 60
        causes = [
            f"{DAEMON_JSON} was changed {minutes:.0f} min ago, and the Engine has not read it since"
        ]
    evidence = [f"{DAEMON_JSON} is newer than the Engine's start"] if is_newer else []
    if causes and validation_error(facts) is None:
        evidence.append(
            "this Engine cannot check the file first, and does not start with a mistake"
        )
    for cause in causes[:1]:
        yield warning(cause=cause, evidence=tuple(evidence), fix=RESTART_ENGINE)


def _differences_from_running(facts: Facts, *, is_newer: bool) -> Iterator[str]:
    """Yield a cause for each option that differs between the file and the running Engine.

    An option that the file leaves out has its default. That can be compared only if the default is
    empty, and only if the file is newer than the Engine's start.
    """
    present = daemon_json_options(facts)
    running = running_options(facts)
    for key, running_value in running.items():
        value = present.get(key)
        if value is None or key in dockerd_flags_by_name(facts):
            continue
        if daemon_json.normalize_for_comparison(value) != daemon_json.normalize_for_comparison(
            running_value
        ):
            yield (
                f"{key} is {short_json(value)} in {DAEMON_JSON} "
                f"and {short_json(running_value)} in the running Engine"
            )
    for key in ("debug", "live-restore", "labels", "registry-mirrors"):
        is_left_out = key not in present and key not in dockerd_flags_by_name(facts)
        if is_newer and running.get(key) and is_left_out:
            in_use = short_json(running[key])
            yield f"{key} is not in {DAEMON_JSON} and {in_use} in the running Engine"


# -- Start failures


def _start_failure_finding(
    facts: Facts, cause: str, *evidence: str, fix: Fixes = EDIT_DAEMON_JSON
) -> Finding:
    """Return the failure for a configuration with which the Engine does not start.

    While the Engine still runs, that breaks only the agent, which cannot merge its options.
    """
    explains = ["eng.cfg.*", "ag.status"]
    if is_engine_running(facts):
        evidence = (*evidence, "the Engine still runs with what it read before")
    else:
        explains += ["unit.docker", "eng.*", "swarm.*"]
    return failure(
        cause=cause, evidence=evidence, fix=with_start_if_down(facts, fix), explains=tuple(explains)
    )


CHECKS = (
    Check("eng.cfg.parse", "engine", "daemon.json is JSON that the Engine can read", _check_parse),
    Check(
        "eng.cfg.type",
        "engine",
        "every option in daemon.json has the right type",
        partial(_check_options, TYPE),
    ),
    Check(
        "eng.cfg.unknown",
        "engine",
        "this Engine knows every option in daemon.json",
        partial(_check_options, UNKNOWN),
    ),
    Check(
        "eng.cfg.flags",
        "engine",
        "no option is both in daemon.json and a flag",
        _check_flags,
    ),
    Check(
        "eng.cfg.logopts",
        "engine",
        "the log driver exists and accepts its options",
        partial(_check_options, LOG_OPTIONS),
    ),
    Check(
        "eng.cfg.value",
        "engine",
        "every value in daemon.json is valid",
        partial(_check_options, VALUE),
    ),
    Check(
        "eng.cfg.swarm",
        "engine",
        "no option conflicts with a native Swarm",
        _check_swarm_conflicts,
    ),
    Check(
        "eng.cfg.agent", "engine", "daemon.json still has the agent's options", _check_agent_options
    ),
    Check("eng.cfg.drift", "engine", "the running Engine has read daemon.json", _check_drift),
)

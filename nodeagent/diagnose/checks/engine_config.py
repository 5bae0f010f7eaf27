"""Whether the Engine can start with daemon.json and its flags, and runs with what they say.

An Engine that runs has read its file at its start, or at a reload. So each check asks first whether
the file has changed since: if not, all in it can work, whatever the tables here say. A changed file
is judged by the Engine's own program where that can be asked (`dockerd --validate`, since 23.0),
else by the tables of `spec.engine_keys`; and by the Engine's last words if it does not start.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from typing import Any

from nodeagent import paths
from nodeagent.diagnose.checks.daemon_json_values import (
    by_flag_names,
    impossible_values,
    values_named_in,
)
from nodeagent.diagnose.checks.engine_common import (
    APPLY,
    FILE,
    MAX_CHARACTERS,
    RESTART,
    Commands,
    config,
    engine_log,
    flag,
    flags,
    has_started_with_file,
    is_running,
    last_words,
    refusal,
    running_options,
    shown,
    start_if_down,
    time_of,
    version,
    version_number,
    without_option,
)
from nodeagent.diagnose.facts.engine import INFO
from nodeagent.diagnose.facts.engine_config import (
    APPLIED,
    CLOCK_TOLERANCE_S,
    DATA_ROOT,
    OPTIONS_FILE,
    JsonProblem,
    OptionsFile,
)
from nodeagent.diagnose.findings import Check, Facts, Finding, warning
from nodeagent.diagnose.safe_advice import set_aside
from nodeagent.diagnose.step_findings import About, find_step, step_findings
from nodeagent.machine import dockerd_flags
from nodeagent.machine.model import JsonObject
from nodeagent.spec import daemon_json_rules, daemon_json_schema, engine_options
from nodeagent.spec.daemon_json_schema import (
    AS_OF,
    CLUSTER_STORE_KEYS,
    KEYS_OF_SEVERAL_TYPES,
    SINCE,
    TYPE_OF,
    UNTIL,
    nearest,
)

REFUSES_EMPTY_BEFORE = (23, 0)  # and a byte-order mark: newer Engines take both
EDIT = (f"sudoedit {FILE}",)  # where no command can mend the file


def _prevents_start(facts: Facts, cause: str, *evidence: str, mend: Commands = EDIT) -> Finding:
    """Return the finding for what the Engine does not start with, and the commands that mend it.

    While it still runs, that breaks nothing but the agent, which cannot merge its options.
    """
    explains = ["eng.cfg.*", "ag.status"]
    if is_running(facts):
        evidence = (*evidence, "the Engine still runs with what it read before")
    else:
        explains += ["unit.docker", "eng.*", "swarm.*"]
    fix = start_if_down(facts, mend)
    return Finding(cause=cause, evidence=evidence, fix=fix, explains=tuple(explains))


# -- JSON


def _parse(facts: Facts) -> Iterator[Finding]:
    """Find a file that cannot be read, or is no JSON as the Engine reads it.

    The agent changes nothing in such a file, and the Engine does not start with it.
    """
    file = facts[OPTIONS_FILE]
    if file["state"] == "directory":
        mend = (set_aside(facts, FILE),)
        yield _prevents_start(facts, f"{FILE} is a directory", mend=mend)
    elif file["state"] == "unreadable":
        cause = f"{FILE} cannot be read: {file.get('why')}"
        yield _prevents_start(facts, cause, mend=_begin_anew(facts))
    elif file["state"] == "file":
        yield from _syntax(facts, file)


def _syntax(facts: Facts, file: OptionsFile) -> Iterator[Finding]:
    """Judge the file's text. A key that is given twice is a warning: the Engine takes the last."""
    problem = file.get("problem")
    if problem and problem["kind"] == "empty":
        if _refuses_empty(facts):
            cause = f"{FILE} is empty, and Engine {version(facts)} needs at least {{}} in it"
            yield _prevents_start(facts, cause, mend=(f"echo '{{}}' >{FILE}",))
    elif problem:
        yield _syntax_error(facts, problem)
    elif not isinstance(file.get("options"), dict):
        cause = f"{FILE} holds no JSON object but {shown(file.get('options'))}"
        yield _prevents_start(facts, cause)
    if file.get("has_mark") and not problem and _refuses_empty(facts):
        cause = f"{FILE} begins with a byte-order mark, which Engine {version(facts)} refuses"
        remove_mark = rf"sed -i '1s/^\xEF\xBB\xBF//' {FILE}"
        yield _prevents_start(facts, cause, mend=(remove_mark,))
    repeated_keys = file.get("twice") or []
    if repeated_keys:
        key = repeated_keys[0]
        yield warning(
            cause=f"{FILE} gives {key} twice: the Engine takes the last, and the agent neither",
            fix=(f"sudoedit {FILE}",),
            explains=("ag.status",),
        )


def _refuses_empty(facts: Facts) -> bool:
    """Asked only where it matters: the Engine's program may not have told its version in time."""
    return version_number(facts) < REFUSES_EMPTY_BEFORE


def _syntax_error(facts: Facts, problem: JsonProblem) -> Finding:
    kind = problem["kind"]
    line = problem.get("line", 0)
    column = problem.get("column", 0)
    place = f" (line {line}, column {column})" if line else ""
    mend: Commands = (f"sudoedit +{line} {FILE}",)
    if kind in ("html", "encoding"):  # there is nothing in it to mend
        mend = _begin_anew(facts)
    cause = f"{FILE} {problem['words']}{place}"
    return _prevents_start(facts, cause, f"{FILE}:{line}:{column}: {kind}", mend=mend)


def _begin_anew(facts: Facts) -> Commands:
    """Return commands for a file of which nothing can be kept but what its owner remembers.

    Without its data-root, an Engine begins anew in an empty directory.
    """
    remember = f'sudoedit {FILE}  # {{}}, or {{"data-root": …}} if its data is not in '
    return (set_aside(facts, FILE), f"{remember}{engine_options.DEFAULT_DATA_ROOT}")


# -- types

TYPE_WITHIN = {  # of the values in an object that is one option
    "log-opts": (str, "a text in quotes"),
    "features": (bool, "true or false"),
}


def _type(facts: Facts) -> Iterator[Finding]:
    """Find values of another type than the Engine wants, such as a number in quotes."""
    if refusal(facts) == "":
        return
    for key, value in config(facts).items():
        if key in TYPE_OF and value is not None:
            for fault in _type_faults(key, value):
                yield _prevents_start(facts, f"{fault[:MAX_CHARACTERS]} ({FILE})")


def _type_faults(key: str, value: Any) -> Iterator[str]:
    fault = daemon_json_schema.fault({key: value})
    if fault:
        yield fault
    elif key in TYPE_WITHIN:
        kind, type_name = TYPE_WITHIN[key]
        for name, inner in value.items():
            if not isinstance(inner, kind):
                yield f"{key} {name} is {shown(inner)}, and has to be {type_name}"


# -- names

NO_SUCH_OPTION = r"don't match any configuration option: (.*)"


def _unknown(facts: Facts) -> Iterator[Finding]:
    """Find keys that this Engine does not know: misspelt, removed, or of a newer one."""
    verdict = refusal(facts)
    if verdict == "" or (verdict is None and has_started_with_file(facts)):
        return
    build = version(facts)
    refused_keys = _keys_refused(verdict or "")
    for key, value in by_flag_names(config(facts)):
        if verdict is None:
            reason = _why_unknown(key, build, also_known=flags(facts))
        elif key in refused_keys:
            reason = _why_unknown(key, build) or f"Docker Engine {build} has no option {key}"
        else:
            continue
        if reason:
            evidence = f"{FILE}: {key}: {shown(value)}"
            mend = without_option(key)
            yield _prevents_start(facts, f"{reason} ({FILE})", evidence, mend=mend)


def _keys_refused(verdict: str) -> list[str]:
    named = re.search(NO_SUCH_OPTION, verdict)
    return named[1].split(", ") if named else []


def _why_unknown(key: str, build: str, also_known: Iterable[str] = ()) -> str:
    """Return why this Engine may not know a key, by the tables; "" if it may know it."""
    number = dockerd_flags.version_of(build)
    if key in UNTIL and number >= UNTIL[key]:
        if key in CLUSTER_STORE_KEYS:
            return daemon_json_rules.store_removed(key, build)
        return f"{key} was removed before Docker Engine {build}"
    if key in SINCE and number < SINCE[key]:
        return f"{key} came after Docker Engine {build}"
    known = {*TYPE_OF, *KEYS_OF_SEVERAL_TYPES, *also_known}
    if key in known:
        return ""
    meant = nearest(key, known)
    if meant:
        return f"the Engine knows no option {key}: did you mean {meant}?"
    return "" if number > AS_OF else f"the Engine knows no option {key}"


def _flags(facts: Facts) -> Iterator[Finding]:
    """Find options that are given both in daemon.json and by a flag.

    The Engine does not start with them, even if the values are equal. The usual one is `hosts`,
    which the unit gives as `-H fd://`.
    """
    command_line = flags(facts)
    for key, value in by_flag_names(config(facts)):
        if key in command_line and key != "runtimes":  # of these the Engine takes both
            place = command_line[key]["place"]
            yield _prevents_start(
                facts,
                f"{key} is given twice, in {FILE} and by --{key} in {place}",
                f"{FILE}: {key}: {shown(value)}",
                f"{place}: {','.join(command_line[key]['values'])}",
                mend=without_option(key),
            )
    other_file = command_line.get("config-file")
    if other_file and other_file["values"] != [FILE]:
        yield warning(
            cause=f"{other_file['place']} gives dockerd another file of options: "
            f"{other_file['values'][-1]}",
            evidence=(f"the agent's options are in {FILE}, which nobody reads",),
            fix=start_if_down(facts, ("systemctl edit --full docker.service",)),
        )


# -- values


def _log_options(facts: Facts) -> Iterator[Finding]:
    """Find a log driver that there is not, and `log-opts` that it does not know.

    `dockerd --validate` does not look at them.
    """
    if has_started_with_file(facts):
        return
    driver = flag(facts, "log-driver") or config(facts).get("log-driver") or "json-file"
    log_opts = config(facts).get("log-opts") or {}
    if not isinstance(log_opts, dict):  # the check of types says so
        return
    if not all(isinstance(text, str) for text in log_opts.values()):
        return
    options = {"log-driver": driver, "log-opts": log_opts}
    reason, _ = daemon_json_rules.refusal(options, version(facts), has_consul=True, is_classic=True)
    if not reason:
        words = last_words(
            facts,
            r"unknown log opt '[^']*' for [\w-]+|no log driver named '[^']*' is registered",
        )
        reason = words[0] if words else ""
    if reason:
        yield _prevents_start(facts, f"{reason} ({FILE})", f"{FILE}: {shown(log_opts)}")


REFUSES_A_VALUE = (
    r"unable to configure the Docker daemon with file \S+: (?!the following|json:)(.*)"
    r"|failed to start daemon: (.*(?:bip|[Cc][Ii][Dd][Rr]|address pool|invalid(?! database)).*)"
)


def _values(facts: Facts) -> Iterator[Finding]:
    """Find values with which the Engine ends.

    They are taken from the first of these that has any: our tables, the verdict of the Engine's
    program, its last words.
    """
    causes: list[str] = []
    if not has_started_with_file(facts):
        causes += impossible_values(facts)
    causes += _missing_files(facts)
    if not causes and not facts[OPTIONS_FILE].get("problem"):
        causes += _refused_value(facts)
    if not causes:
        causes += _value_at_the_end(facts)
    for cause in causes:
        yield _prevents_start(facts, f"{cause} ({FILE})")


def _missing_files(facts: Facts) -> Iterator[str]:
    """Files that daemon.json names for TLS, where it is on."""
    options = config(facts)
    if not options.get("tls") and not options.get("tlsverify"):
        return
    for option_and_path in facts[OPTIONS_FILE].get("missing", ()):
        option, _, path = option_and_path.partition(" ")
        yield f"{option} names {path}, which is not there"


def _refused_value(facts: Facts) -> Iterator[str]:
    verdict = ""
    if not has_started_with_file(facts):
        verdict = refusal(facts) or ""
    words = re.search(REFUSES_A_VALUE, verdict)
    if words is None:
        words = last_words(facts, REFUSES_A_VALUE)
    if words:
        reason = words[1] or words[2]
        yield f"the Engine refuses a value: {reason[:80]}"


def _value_at_the_end(facts: Facts) -> Iterator[str]:
    end = last_words(facts, r"failed to start daemon: (.*)")
    if end:
        yield from values_named_in(end[1], config(facts))


# -- the Swarm, the agent and the running Engine


def _swarm(facts: Facts) -> Iterator[Finding]:
    """Find options with which the Engine refuses to be in a native Swarm, in the file or as flags.

    A reload takes `live-restore` without a word: the next start is the one that fails.
    """
    root = facts[DATA_ROOT]
    if not root["has_swarm"] and facts.get("mode") != "native":
        return
    evidence = "native Swarm: the spec"
    if root["has_swarm"]:
        evidence = f"native Swarm: {root['path']}/swarm"
    for key in daemon_json_rules.NOT_WITH_SWARM:
        if key in UNTIL and version_number(facts) >= UNTIL[key]:
            continue  # the Engine does not know it, which another check says
        is_flag = flag(facts, key, "false") != "false"
        if config(facts).get(key) or is_flag:
            place = flags(facts)[key]["place"] if is_flag else FILE
            cause = f"{key} in {place}, and the Engine is in a native Swarm, which excludes that"
            yield _prevents_start(facts, cause, evidence, mend=_take_out(key, place))
    flag_values = {key: option["values"] for key, option in flags(facts).items()}
    if daemon_json_rules.has_firewall_without_swarm(config(facts), flag_values, version(facts)):
        key = "firewall-backend"
        place = flags(facts)[key]["place"] if key in flag_values else FILE
        cause = f"{key} is nftables in {place}, and a native Swarm excludes that"
        yield _prevents_start(facts, cause, mend=_take_out(key, place))


def _take_out(key: str, place: str) -> Commands:
    """Return commands for an option in daemon.json, or for a flag in a file that systemd reads."""
    if place == FILE:
        return without_option(key)
    return (f"sudoedit {shlex.quote(place)}", "systemctl daemon-reload")


# What the step `engine` says of its record, of options that it took back, and of those that a
# classic Swarm needs and the owner has changed.
OF_OWN_OPTIONS: About = ("options-record-damaged", "options-rolled-back", "classic-option-conflict")


def _applied(facts: Facts) -> Iterator[Finding]:
    """Find options of the agent's that somebody has removed from daemon.json.

    The step `engine` says that it will write the file, and this says why. An option that has
    another value is the owner's from then on, and the agent leaves it alone.
    """
    yield from step_findings(facts, "engine", OF_OWN_OPTIONS)
    applied = facts[APPLIED]
    if applied["is_busy"] or find_step(facts, "engine").get("state") != "due":
        return
    present = _as_recorded(config(facts))
    gone = [key for key in applied["options"] if key not in present]
    if not gone:
        return
    needed = [key for key in gone if key in engine_options.REQUIRED_IN_CLASSIC]
    key = (needed or gone)[0]
    value = shown(applied["options"][key])
    reason = f"{FILE}: {key} is gone"
    if facts[OPTIONS_FILE]["state"] != "file":
        reason = f"{FILE} is not there"
    explains = ["eng.cfg.drift", "ag.status"]
    if needed:
        explains += ["eng.port", "eng.clusterstore", "swarm.*"]
    yield Finding(
        cause=f"{reason}, and the agent had applied {key} {value}",
        evidence=(f"{paths.ENGINE_RECORD}: {key}: {value}",),
        fix=APPLY,
        severity="fail" if needed else "warn",
        explains=tuple(explains),
    )


def _as_recorded(options: JsonObject) -> JsonObject:
    """Return options in the flat form in which the agent notes what it applies."""
    if not isinstance(options.get("log-opts", {}), dict):
        return options
    return engine_options.flat(options)


def _drift(facts: Facts) -> Iterator[Finding]:
    """Find options in daemon.json that the running Engine has not read.

    A mistake in them shows only at the next start. The running Engine is asked by GET /info; for
    what that does not show, the file's time is compared with that of the last start or reload.
    """
    file = facts[OPTIONS_FILE]
    record = facts[APPLIED]
    info = facts[INFO]
    if not info or not is_running(facts):
        return
    if record["is_busy"] or file.get("problem"):
        return
    changed = file.get("mtime_s", 0.0)
    # A reload by systemd changes the unit's state; one by `kill -HUP` stands in the log alone.
    reloaded = engine_log(facts)["reloaded_s"]
    last_read = max(time_of(facts, "StateChange"), reloaded, record.get("since", 0.0))
    is_newer = changed > last_read + CLOCK_TOLERANCE_S

    causes = [*_differences(facts, is_newer=is_newer)]
    is_as_applied = _as_recorded(config(facts)) == record["options"]
    if is_newer and not causes and not is_as_applied:
        minutes = (facts["clock"]["now"] - changed) / 60
        causes = [f"{FILE} was changed {minutes:.0f} min ago, and the Engine has not read it since"]
    for cause in causes[:1]:
        yield warning(
            cause=cause,
            evidence=(f"{FILE} is newer than the Engine's start",) if is_newer else (),
            fix=RESTART,
        )


def _differences(facts: Facts, *, is_newer: bool) -> Iterator[str]:
    """Yield options that the running Engine shows otherwise than the file has them.

    An option that the file leaves out has its default. That can be judged only where the default is
    nothing, and only if the file is newer than the Engine's start.
    """
    present = config(facts)
    running = running_options(facts)
    for key, running_value in running.items():
        value = present.get(key)
        if value is None or key in flags(facts):
            continue
        if engine_options.plain(value) != engine_options.plain(running_value):
            yield (
                f"{key} is {shown(value)} in {FILE} and {shown(running_value)} in the running "
                "Engine"
            )
    for key in ("debug", "live-restore", "labels", "registry-mirrors"):
        is_left_out = key not in present and key not in flags(facts)
        if is_newer and running.get(key) and is_left_out:
            yield f"{key} is not in {FILE} and {shown(running[key])} in the running Engine"


CHECKS = tuple(
    Check(f"eng.cfg.{name}", "engine", about, judge)
    for name, about, judge in (
        ("parse", "daemon.json is JSON that the Engine can read", _parse),
        ("type", "every option in daemon.json is of its type", _type),
        ("unknown", "every option in daemon.json is one of this Engine's", _unknown),
        ("flags", "no option is in daemon.json and in the unit's flags", _flags),
        ("logopts", "the log driver is there and knows its options", _log_options),
        ("value", "every value in daemon.json can work", _values),
        ("swarm", "no option excludes the native Swarm this node is in", _swarm),
        ("agent", "what the agent applied is in daemon.json", _applied),
        ("drift", "the Engine runs with what daemon.json says", _drift),
    )
)

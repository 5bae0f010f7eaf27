"""The checks `eng.cfg.*`: that the Engine can start with daemon.json, and runs with what it says.

Each check needs the one before it: the syntax, the keys and their types, the values, the options
that exclude a Swarm, and then what differs from the running Engine.

A running Engine has read the file at its start, or at a reload. So each check first asks whether
the file has changed since. If not, it is valid, whatever our tables say. A changed file is
validated by dockerd itself where possible (`dockerd --validate`, since 23.0), otherwise by the
tables in spec/engine_options.py, and by the Engine's last log lines if it does not start.
"""

from __future__ import annotations

import ipaddress
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from nodeagent.core import paths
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
    Commands,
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
from nodeagent.diagnose.network.address import INTERFACES, interface_addresses
from nodeagent.diagnose.steps import StepFilter, find_step, step_findings
from nodeagent.machine.docker import dockerd
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning
from nodeagent.spec import daemon_json, engine_options, start_failures
from nodeagent.spec.daemon_json import Options
from nodeagent.spec.engine_options import (
    ADDED_IN,
    CHOICES,
    CLUSTER_STORE_KEYS,
    FLAT_OPTIONS,
    KEYS_OF_SEVERAL_TYPES,
    NEWEST_KNOWN_VERSION,
    REMOVED_IN,
    TYPE_BY_KEY,
    closest_match,
)

# -- Checks that daemon.json can be read, and is JSON that this Engine accepts.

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
            yield _start_failure_finding(facts, cause, fix=(f"echo '{{}}' >{DAEMON_JSON}",))
    elif problem:
        yield _syntax_error_finding(facts, problem)
    elif not isinstance(file.get("options"), dict):
        cause = f"{DAEMON_JSON} holds no JSON object but {short_json(file.get('options'))}"
        yield _start_failure_finding(facts, cause)
    if file.get("has_mark") and not problem and _refuses_empty_file(facts):
        version = installed_version(facts)
        cause = f"{DAEMON_JSON} begins with a byte-order mark, which Engine {version} refuses"
        remove_bom = rf"sed -i '1s/^\xEF\xBB\xBF//' {DAEMON_JSON}"
        yield _start_failure_finding(facts, cause, fix=(remove_bom,))
    repeated_keys = file.get("twice") or []
    if repeated_keys:
        key = repeated_keys[0]
        yield warning(
            cause=f"{DAEMON_JSON} gives {key} twice: the Engine takes the last, "
            "and the agent neither",
            fix=(f"sudoedit {DAEMON_JSON}",),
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
    fix: Commands = (f"sudoedit +{line} {DAEMON_JSON}",)
    if kind in ("html", "encoding"):  # nothing in it is worth keeping
        fix = _replace_file_commands(facts)
    cause = f"{DAEMON_JSON} {problem['words']}{position}"
    return _start_failure_finding(facts, cause, f"{DAEMON_JSON}:{line}:{column}: {kind}", fix=fix)


def _replace_file_commands(facts: Facts) -> Commands:
    """Return commands that move an unusable daemon.json away and open a new one in an editor.

    The comment reminds the user of data-root, without which the Engine starts afresh in an empty
    directory.
    """
    edit = f'sudoedit {DAEMON_JSON}  # {{}}, or {{"data-root": …}} if its data is not in '
    return (move_away_command(facts, DAEMON_JSON), f"{edit}{daemon_json.DEFAULT_DATA_ROOT}")


# -- Checks that the Engine knows each key of daemon.json, with that type, and has no flag for it.

MEMBER_TYPES = {  # for options that are objects: the type of their values, and its name
    "log-opts": (str, "a text in quotes"),
    "features": (bool, "true or false"),
}


UNKNOWN_OPTION_ERROR = r"don't match any configuration option: (.*)"


def _check_types(facts: Facts) -> Iterator[Finding]:
    """Find values of another type than the Engine wants, such as a number in quotes."""
    if validation_error(facts) == "":
        return
    for key, value in daemon_json_options(facts).items():
        if key in TYPE_BY_KEY and value is not None:
            for fault in _type_faults(key, value):
                yield _start_failure_finding(facts, f"{shorten(fault, 130)} ({DAEMON_JSON})")


def _type_faults(key: str, value: Any) -> Iterator[str]:
    """Yield a message for each part of an option's value that has the wrong type."""
    fault = engine_options.first_problem({key: value})
    if fault:
        yield fault
    elif key in MEMBER_TYPES:
        kind, type_name = MEMBER_TYPES[key]
        for name, inner in value.items():
            if not isinstance(inner, kind):
                yield f"{key} {name} is {short_json(inner)}, and has to be {type_name}"


def _check_unknown_keys(facts: Facts) -> Iterator[Finding]:
    """Find keys that this Engine does not know: misspelt, removed, or from a newer version."""
    error = validation_error(facts)
    if error == "" or (error is None and has_started_with_file(facts)):
        return
    build = installed_version(facts)
    refused_keys = _unknown_keys_in(error or "")
    for key, value in _options_by_flag_name(daemon_json_options(facts)):
        if error is None:
            reason = _why_unknown(key, build, also_known=dockerd_flags_by_name(facts))
        elif key in refused_keys:
            reason = _why_unknown(key, build) or f"Docker Engine {build} has no option {key}"
        else:
            continue
        if reason:
            evidence = f"{DAEMON_JSON}: {key}: {short_json(value)}"
            yield _start_failure_finding(facts, f"{reason} ({DAEMON_JSON})", evidence)


def _unknown_keys_in(error: str) -> list[str]:
    """Return the keys that an error of `dockerd --validate` calls unknown."""
    named = re.search(UNKNOWN_OPTION_ERROR, error)
    return named[1].split(", ") if named else []


def _why_unknown(key: str, build: str, also_known: Iterable[str] = ()) -> str:
    """Return why this Engine cannot know a key, according to our tables; "" if it may know it."""
    number = dockerd.major_minor(build)
    if key in REMOVED_IN and number >= REMOVED_IN[key]:
        if key in CLUSTER_STORE_KEYS:
            return start_failures.store_removed_message(key, build)
        return f"{key} was removed before Docker Engine {build}"
    if key in ADDED_IN and number < ADDED_IN[key]:
        return f"{key} came after Docker Engine {build}"
    known = {*TYPE_BY_KEY, *KEYS_OF_SEVERAL_TYPES, *also_known}
    if key in known:
        return ""
    suggestion = closest_match(key, known)
    if suggestion:
        return f"the Engine knows no option {key}: did you mean {suggestion}?"
    return "" if number > NEWEST_KNOWN_VERSION else f"the Engine knows no option {key}"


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
            fix=with_start_if_down(facts, ("systemctl edit --full docker.service",)),
        )


# -- Checks for values in daemon.json that make the Engine exit, although they have the right type.
#
# Values that `dockerd --validate` checks itself are skipped if it has accepted the file.

NETWORK_OPTIONS = ("bip", "default-address-pools", "registry-mirrors")
ADDRESS_OPTIONS = ("dns", "host-gateway-ip", "ip", "default-gateway")
CONTAINERD_STORE_SINCE = (29, 0)  # by default, for a new data-root


INVALID_VALUE_ERROR = (
    r"unable to configure the Docker daemon with file \S+: (?!the following|json:)(.*)"
    r"|failed to start daemon: (.*(?:bip|[Cc][Ii][Dd][Rr]|address pool|invalid(?! database)).*)"
)


def impossible_values(facts: Facts) -> Iterator[str]:
    """Yield a cause for each value with which this Engine cannot start on this machine."""
    options = daemon_json_options(facts)
    yield from _invalid_networks(options)
    yield from _invalid_choices(facts, options)
    if validation_error(facts) != "":
        yield from _invalid_addresses(options)
    yield from _invalid_hosts(facts, options)
    yield from _invalid_default_runtime(options)
    yield from _invalid_labels_and_limits(options)


def _invalid_networks(options: Options) -> Iterator[str]:
    """Yield invalid networks and registry URLs, which the step `engine` refuses too."""
    networks = {key: options.get(key) for key in NETWORK_OPTIONS}
    reason, _ = start_failures.problem_and_fix(networks, "", has_consul=True, is_classic=True)
    bip = options.get("bip")
    if reason:
        yield reason
    elif isinstance(bip, str) and bip and "/" not in bip:
        yield f"bip is {short_json(bip)}, which lacks the length of its network (/24)"


def _invalid_choices(facts: Facts, options: Options) -> Iterator[str]:
    """Yield values that are not among the few that their key allows."""
    is_accepted = validation_error(facts) == ""
    features = options.get("features")
    installed = installed_version_number(facts)
    has_containerd_store = installed >= CONTAINERD_STORE_SINCE
    if isinstance(features, dict) and start_failures.CONTAINERD_STORE in features:
        has_containerd_store = True
    for key, choices in CHOICES.items():
        # `dockerd --validate` checks all of these but the storage driver. With containerd's image
        # store, that may be any snapshotter of containerd.
        may_be_another = is_accepted
        if key == "storage-driver":
            may_be_another = has_containerd_store
        value = options.get(key)
        if may_be_another or not isinstance(value, str):
            continue
        if value and value.lower() not in choices:
            yield f"{key} is {short_json(value)}, but must be one of {_join_choices(choices)}"


def _join_choices(choices: Sequence[str]) -> str:
    if len(choices) < 10:
        return ", ".join(choices)
    first_three = ", ".join(choices[:3])
    return f"{first_three}, …"


def _as_list(value: Any) -> list[Any]:
    """Return the entries of a list, and any other value as the only entry."""
    if isinstance(value, list):
        return value
    return [value]


def _invalid_addresses(options: Options) -> Iterator[str]:
    for key in ADDRESS_OPTIONS:
        for address in _as_list(options.get(key)):
            if isinstance(address, str) and address and not _is_address(address):
                yield f"{key} is {short_json(address)}, which is not an address"


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _invalid_hosts(facts: Facts, options: Options) -> Iterator[str]:
    """Yield entries of `hosts` with an unknown scheme, or an address that this machine lacks."""
    hosts = options.get("hosts")
    if not isinstance(hosts, list):
        return
    own_addresses = interface_addresses(facts.known(INTERFACES))
    for host in hosts:
        scheme, _, endpoint = str(host).rpartition("://")
        address, _, _ = endpoint.rpartition(":")
        address = address.strip("[]")
        if scheme not in ("", "tcp", "unix", "fd"):
            yield f"hosts has {short_json(host)}, and the Engine has no {scheme}://"
        elif scheme == "tcp" and own_addresses and _is_foreign_ipv4(address, own_addresses):
            yield f"hosts has {short_json(host)}, and this machine has no {address}"


def _is_foreign_ipv4(address: str, own_addresses: Sequence[str]) -> bool:
    """Whether it is an IPv4 address that this machine lacks. The facts have no IPv6 addresses."""
    if not _is_address(address) or ":" in address:
        return False
    return address not in (*own_addresses, "0.0.0.0") and not address.startswith("127.")


def _invalid_default_runtime(options: Options) -> Iterator[str]:
    """Yield a default runtime that is neither built in, nor containerd's, nor in `runtimes`."""
    runtimes = options.get("runtimes") or {}
    default = options.get("default-runtime")
    if not isinstance(default, str) or default in ("", "runc", *runtimes):
        return
    if not default.startswith("io.containerd."):
        yield f"default-runtime is {short_json(default)}, which is not in runtimes"


def _invalid_labels_and_limits(options: Options) -> Iterator[str]:
    labels = options.get("labels")
    if not isinstance(labels, list):
        labels = []
    for label in labels:
        if isinstance(label, str) and "=" not in label:
            yield f"labels has {short_json(label)}, which is not key=value"
    for key in ("max-concurrent-downloads", "max-concurrent-uploads"):
        value = options.get(key)
        if type(value) is int and value < 0:
            yield f"{key} is {value}, below 0"


def values_named_in(exit_message: str, options: Options) -> Iterator[str]:
    """Yield a cause for the first option whose value occurs in the Engine's exit message."""
    for key, value in _options_by_flag_name(options):
        for entry in _as_list(value):
            if not isinstance(entry, str) or len(entry) <= 3:
                continue  # a shorter one may occur in the message by chance
            if entry in exit_message:
                reason = shorten(exit_message, 60)
                yield f"the Engine exits because of {key} {short_json(entry)}: {reason}"
                return


def _options_by_flag_name(options: Options) -> Iterator[tuple[str, Any]]:
    """Yield keys and values as the Engine compares them with its flags.

    For example, `proxies: {http-proxy: …}` corresponds to the flag --http-proxy.
    """
    for key, value in options.items():
        if isinstance(value, dict) and key not in FLAT_OPTIONS:
            yield from _options_by_flag_name(value)
        else:
            yield key, value


def _check_log_options(facts: Facts) -> Iterator[Finding]:
    """Find a log driver that does not exist, and `log-opts` that the driver does not know.

    `dockerd --validate` does not check them.
    """
    if has_started_with_file(facts):
        return
    driver = (
        flag_value(facts, "log-driver")
        or daemon_json_options(facts).get("log-driver")
        or "json-file"
    )
    log_opts = daemon_json_options(facts).get("log-opts") or {}
    if not isinstance(log_opts, dict):  # eng.cfg.type reports that
        return
    if not all(isinstance(text, str) for text in log_opts.values()):
        return
    options = {"log-driver": driver, "log-opts": log_opts}
    reason, _ = start_failures.problem_and_fix(
        options, installed_version(facts), has_consul=True, is_classic=True
    )
    if not reason:
        match = search_exit_log(
            facts,
            r"unknown log opt '[^']*' for [\w-]+|no log driver named '[^']*' is registered",
        )
        reason = match[0] if match else ""
    if reason:
        yield _start_failure_finding(
            facts, f"{reason} ({DAEMON_JSON})", f"{DAEMON_JSON}: {short_json(log_opts)}"
        )


def _check_values(facts: Facts) -> Iterator[Finding]:
    """Find values that make the Engine exit.

    They come from the first of these that names any: our tables, `dockerd --validate`, the Engine's
    last log lines.
    """
    causes: list[str] = []
    if not has_started_with_file(facts):
        causes += impossible_values(facts)
    causes += _missing_tls_files(facts)
    if not causes and not facts[OPTIONS_FILE].get("problem"):
        causes += _values_refused_by_engine(facts)
    if not causes:
        causes += _values_in_exit_message(facts)
    for cause in causes:
        yield _start_failure_finding(facts, f"{cause} ({DAEMON_JSON})")


def _missing_tls_files(facts: Facts) -> Iterator[str]:
    """Yield a cause for each TLS file that daemon.json names and that is missing, if TLS is on."""
    options = daemon_json_options(facts)
    if not options.get("tls") and not options.get("tlsverify"):
        return
    for option_and_path in facts[OPTIONS_FILE].get("missing", ()):
        option, _, path = option_and_path.partition(" ")
        yield f"{option} names {path}, which is not there"


def _values_refused_by_engine(facts: Facts) -> Iterator[str]:
    """Yield a cause if `dockerd --validate` or the Engine's log calls a value invalid."""
    error = ""
    if not has_started_with_file(facts):
        error = validation_error(facts) or ""
    match = re.search(INVALID_VALUE_ERROR, error)
    if match is None:
        match = search_exit_log(facts, INVALID_VALUE_ERROR)
    if match:
        reason = match[1] or match[2]
        yield f"the Engine refuses a value: {shorten(reason, 80)}"


def _values_in_exit_message(facts: Facts) -> Iterator[str]:
    """Yield a cause if the message with which the Engine exited contains an option's value."""
    match = search_exit_log(facts, r"failed to start daemon: (.*)")
    if match:
        yield from values_named_in(match[1], daemon_json_options(facts))


# -- Checks for options that exclude a native Swarm, such as `live-restore`.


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
        fix: Commands = (f"sudoedit {shlex.quote(source_file)}  # remove {key}",)
        if key in flags:
            fix += ("systemctl daemon-reload",)
        yield _start_failure_finding(facts, cause, evidence, fix=fix)


def _conflicting_settings(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield the key of each option that excludes a native Swarm, and how a cause names it."""
    options = daemon_json_options(facts)
    for key in start_failures.INCOMPATIBLE_WITH_SWARM:
        if key in REMOVED_IN and installed_version_number(facts) >= REMOVED_IN[key]:
            continue  # the Engine does not know it, which another check says
        if options.get(key) or flag_value(facts, key, "false") != "false":
            yield key, key
    flags = {key: flag["values"] for key, flag in dockerd_flags_by_name(facts).items()}
    if start_failures.has_swarm_incompatible_firewall(options, flags, installed_version(facts)):
        yield "firewall-backend", "firewall-backend is nftables"


# -- Checks that daemon.json has what the agent applied, and that the running Engine has read it.

# What the step `engine` reports about the agent's options: a damaged record, a rollback, and an
# option that a classic Swarm needs and the owner has changed.
AGENT_OPTION_CODES: StepFilter = (
    "options-record-damaged",
    "options-rolled-back",
    "classic-option-conflict",
)


def _check_agent_options(facts: Facts) -> Iterator[Finding]:
    """Find options that the agent has applied and somebody has removed from daemon.json.

    The step `engine` only says that it will write the file, and this check says why. An option
    whose value was changed belongs to the owner from then on, and the agent leaves it alone.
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
    for cause in causes[:1]:
        yield warning(
            cause=cause,
            evidence=(f"{DAEMON_JSON} is newer than the Engine's start",) if is_newer else (),
            fix=RESTART_ENGINE,
        )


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


# -- The finding for a daemon.json with which the Engine does not start.

EDIT_DAEMON_JSON = (f"sudoedit {DAEMON_JSON}",)  # only the owner knows what was meant


def _start_failure_finding(
    facts: Facts, cause: str, *evidence: str, fix: Commands = EDIT_DAEMON_JSON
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
    Check("eng.cfg.type", "engine", "every option in daemon.json is of its type", _check_types),
    Check(
        "eng.cfg.unknown",
        "engine",
        "every option in daemon.json is one of this Engine's",
        _check_unknown_keys,
    ),
    Check(
        "eng.cfg.flags",
        "engine",
        "no option is in daemon.json and in the unit's flags",
        _check_flags,
    ),
    Check(
        "eng.cfg.logopts",
        "engine",
        "the log driver is there and knows its options",
        _check_log_options,
    ),
    Check("eng.cfg.value", "engine", "every value in daemon.json can work", _check_values),
    Check(
        "eng.cfg.swarm",
        "engine",
        "no option excludes the native Swarm this node is in",
        _check_swarm_conflicts,
    ),
    Check(
        "eng.cfg.agent", "engine", "what the agent applied is in daemon.json", _check_agent_options
    ),
    Check("eng.cfg.drift", "engine", "the Engine runs with what daemon.json says", _check_drift),
)

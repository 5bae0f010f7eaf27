"""Checks that the Engine knows each key of daemon.json, with that type, and has no flag for it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from nodeagent.core.redaction import shorten
from nodeagent.diagnose.engine.daemon_json.invalid_values import options_by_flag_name
from nodeagent.diagnose.engine.daemon_json.read_file import (
    DAEMON_JSON,
    daemon_json_options,
    has_started_with_file,
    short_json,
)
from nodeagent.diagnose.engine.daemon_json.start_failure import start_failure_finding
from nodeagent.diagnose.engine.findings import with_start_if_down
from nodeagent.diagnose.engine.installed_dockerd import installed_version, validation_error
from nodeagent.diagnose.engine.read_unit import dockerd_flags_by_name
from nodeagent.machine.docker import dockerd
from nodeagent.shared.findings import Check, Facts, Finding, warning
from nodeagent.spec import engine_options, start_failures
from nodeagent.spec.engine_options import (
    ADDED_IN,
    CLUSTER_STORE_KEYS,
    KEYS_OF_SEVERAL_TYPES,
    NEWEST_KNOWN_VERSION,
    REMOVED_IN,
    TYPE_BY_KEY,
    closest_match,
)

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
                yield start_failure_finding(facts, f"{shorten(fault, 130)} ({DAEMON_JSON})")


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
    for key, value in options_by_flag_name(daemon_json_options(facts)):
        if error is None:
            reason = _why_unknown(key, build, also_known=dockerd_flags_by_name(facts))
        elif key in refused_keys:
            reason = _why_unknown(key, build) or f"Docker Engine {build} has no option {key}"
        else:
            continue
        if reason:
            evidence = f"{DAEMON_JSON}: {key}: {short_json(value)}"
            yield start_failure_finding(facts, f"{reason} ({DAEMON_JSON})", evidence)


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
    for key, value in options_by_flag_name(daemon_json_options(facts)):
        if key in command_line and key != "runtimes":  # the Engine merges these
            source_file = command_line[key]["place"]
            yield start_failure_finding(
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


CHECKS = (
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
)

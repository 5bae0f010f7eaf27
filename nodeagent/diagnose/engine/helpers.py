"""Helpers that the checks of the Engine share: accessors for its facts, and commands for fixes.

Indexing the facts with a source that could not be read raises NotKnownError, which makes the
calling check `unknown`. So each function here says which sources are optional, and uses
`Facts.known` only for those.
"""

from __future__ import annotations

import json
import re
from typing import Any

from nodeagent.core import paths
from nodeagent.diagnose.collect import since_boot_s
from nodeagent.diagnose.common_facts import CLOCK, UNITS
from nodeagent.diagnose.engine.config_facts import (
    APPLIED_OPTIONS,
    CLOCK_TOLERANCE_S,
    ENGINE_SERVICE,
    OPTIONS_FILE,
    PROGRAM,
    DockerdFlag,
    options_in,
)
from nodeagent.diagnose.engine.facts import INFO, LOG, EngineInfoFacts, EngineLog
from nodeagent.machine.docker.dockerd_command_line import major_minor
from nodeagent.shared.findings import Facts, Finding, failure
from nodeagent.spec.daemon_json_merge import Options

Commands = tuple[str, ...]  # of a fix, to be copied into a shell

DAEMON_JSON = str(paths.DAEMON_JSON)
RESTART_ENGINE = ("systemctl restart docker.service",)
START_ENGINE = (
    "systemctl reset-failed docker.service",
    *RESTART_ENGINE,
)  # even after the start limit
RESUME_AND_APPLY = ("nodeagent resume", "nodeagent apply")  # has the agent restore its own files
REQUIRES_SOCKET = ("eng.socket",)  # for the checks of a running Engine's answers
REQUIRES_ENGINE = ("unit.docker", "eng.socket")  # for the checks in later layers that query it
# The checks that fail on a node that cannot take part in its Swarm.
BROKEN_WITHOUT_SWARM = ("swarm.*", "ag.status")
MAX_QUOTING_CAUSE_LENGTH = 130  # characters, of a cause that quotes another program


def is_engine_running(facts: Facts) -> bool:
    """Whether docker.service is active; assumed to be if systemd did not answer."""
    state = _engine_unit(facts).get("ActiveState", "active")
    return bool(state == "active")


def _engine_unit(facts: Facts) -> dict[str, str]:
    """Return the systemd properties of docker.service; {} if systemd did not answer."""
    units = facts.known_object(UNITS)
    return units.get(paths.ENGINE_UNIT) or {}


def is_agent_restarting_engine(facts: Facts) -> bool:
    """Whether the agent is about to restart the Engine, or to verify that it runs after that."""
    applied = facts.known(APPLIED_OPTIONS)
    return applied is not None and applied["is_busy"]


def unit_event_time(facts: Facts, event: str = "ExecMainStart") -> float:
    """Return the Unix time of the last such event of docker.service; 0 if none since boot.

    `event` is one for which systemd shows a timestamp: ExecMainStart, StateChange.
    """
    event_s = since_boot_s(_engine_unit(facts), event)
    clock = facts[CLOCK]
    if not event_s:
        return 0.0
    booted = clock["now"] - clock["uptime_s"]
    return float(booted + event_s)


def daemon_json_options(facts: Facts) -> Options:
    """Return the options in daemon.json, as far as they can be read."""
    return options_in(facts[OPTIONS_FILE])


def installed_version(facts: Facts) -> str:
    """Return the version of the installed program, which may be newer than the running one."""
    return facts[PROGRAM]["version"]


def installed_version_number(facts: Facts) -> tuple[int, ...]:
    """Return (major, minor) of the installed program."""
    return major_minor(installed_version(facts))


def running_info(facts: Facts) -> EngineInfoFacts:
    """Return the running Engine's answer to GET /info; {} if it is not known."""
    return facts.known(INFO) or {}


def running_options(facts: Facts) -> Options:
    """Return the options that the running Engine shows in GET /info; {} if they are not known."""
    return running_info(facts).get("options") or {}


def engine_log(facts: Facts) -> EngineLog:
    """Return the Engine's log since its last start; an empty one where it is not known."""
    return facts.known(LOG) or EngineLog(lines=[], reloaded_s=0.0)


def validation_error(facts: Facts) -> str | None:
    """Return the error of `dockerd --validate` for daemon.json.

    It is "" if the Engine accepts the file, and None if it could not be validated, as with any
    Engine before 23.0.
    """
    return facts[PROGRAM].get("refusal")


def dockerd_flags_by_name(facts: Facts) -> dict[str, DockerdFlag]:
    """Return the options on the Engine's command line; {} where they are not known."""
    service = facts.known(ENGINE_SERVICE)
    return service["flags"] if service else {}


def flag_value(facts: Facts, name: str, default: str = "") -> str:
    """Return the value of a flag of dockerd. If it is repeated, the Engine takes the last."""
    option = dockerd_flags_by_name(facts).get(name)
    return option["values"][-1] if option else default


def search_exit_log(facts: Facts, pattern: str) -> re.Match[str] | None:
    """Return the last match of a pattern in the log of an Engine that does not start.

    Return None while it runs, and if daemon.json was changed after its last start, because the log
    is then about another version of the file.
    """
    if is_engine_running(facts):
        return None
    file = facts.known(OPTIONS_FILE)
    if file and file.get("mtime_s", 0.0) > unit_event_time(facts) + CLOCK_TOLERANCE_S:
        return None
    for line in reversed(engine_log(facts)["lines"]):
        match = re.search(pattern, line)
        if match:
            return match
    return None


def has_started_with_file(facts: Facts) -> bool:
    """Whether the running Engine started with the current daemon.json, which is then valid."""
    changed = facts[OPTIONS_FILE].get("mtime_s", 0.0)
    return is_engine_running(facts) and changed < unit_event_time(facts) - CLOCK_TOLERANCE_S


def short_json(value: Any) -> str:
    """Return an option's value as JSON, short enough for a message."""
    text = json.dumps(value, ensure_ascii=False)
    if len(text) > 40:
        return f"{text[:37]}…"
    return text


def remove_option_commands(key: str) -> Commands:
    """Return commands that save a copy of daemon.json and remove an option from it."""
    edit = f"import json; p='{DAEMON_JSON}'; d=json.load(open(p)); d.pop('{key}', 0); "
    write = "json.dump(d, open(p, 'w'), indent=4)"
    return (
        f"cp -a --backup=numbered {DAEMON_JSON} {DAEMON_JSON}.saved",
        f'python3 -c "{edit}{write}"',
    )


def with_start_if_down(facts: Facts, commands: Commands) -> Commands:
    """Return the commands of a fix, followed by those that start the Engine if it is down.

    A running Engine is left alone, because a restart would take it down if the cause were still
    there. Once the file is valid, eng.cfg.drift advises the restart that the new options need.
    """
    if is_engine_running(facts):
        return commands
    return (*commands, *START_ENGINE)


def socket_is_directory_finding(facts: Facts) -> Finding:
    """Return the failure for a directory at the path of the Engine's socket.

    Docker creates one when a container bind-mounts the socket while it does not exist, for example
    while the Engine is down. docker.socket cannot listen there, so it is restarted only after the
    directory is removed.
    """
    socket = paths.ENGINE_SOCKET
    units = f"{paths.ENGINE_SOCKET_UNIT} {paths.ENGINE_UNIT}"
    fix: Commands = (f"rmdir {socket} && systemctl restart {units}",)
    if not is_engine_running(facts):
        fix = (f"systemctl reset-failed {units}", *fix)
    options = options_in(facts.known(OPTIONS_FILE))
    if options.get("live-restore"):  # otherwise all containers restart, and find the new socket
        mounts = f"--filter volume={socket} --filter volume=/var{socket}"
        fix = (*fix, f"docker ps -q {mounts} | xargs -r docker restart")
    return failure(
        cause=f"{socket} is a directory, and no socket: nobody reaches the Engine",
        evidence=(
            f"stat {socket}: directory",
            "Docker made it for a container that mounts the socket, while there was none",
        ),
        fix=fix,
        explains=BROKEN_WITHOUT_SWARM,
    )

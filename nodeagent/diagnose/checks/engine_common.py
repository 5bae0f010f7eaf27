"""What the checks of the Engine share: questions that they ask of the facts, and their commands.

To ask for a source that could not be read raises NotKnownError, and the check that asked is then
`unknown`. So each function here says which sources it can do without, and uses `Facts.known` for
those alone.
"""

from __future__ import annotations

import json
import re
from typing import Any

from nodeagent import paths
from nodeagent.diagnose.facts import since_boot_s
from nodeagent.diagnose.facts.engine import INFO, LOG, Info, Log
from nodeagent.diagnose.facts.engine_config import (
    APPLIED,
    CLOCK_TOLERANCE_S,
    ENGINE_SERVICE,
    OPTIONS_FILE,
    PROGRAM,
    Flag,
    options_in,
)
from nodeagent.diagnose.findings import Facts, Finding
from nodeagent.machine.dockerd_flags import version_of
from nodeagent.spec.engine_options import Options

Commands = tuple[str, ...]  # of a fix, to be copied into a shell

FILE = str(paths.DAEMON_JSON)
RESTART = ("systemctl restart docker.service",)
START = ("systemctl reset-failed docker.service", *RESTART)  # also where it gave up on starting
APPLY = ("nodeagent resume", "nodeagent apply")  # have the agent put back what is its own
LIVE = ("eng.socket",)  # what a check requires that judges a running Engine's answers
MAX_CHARACTERS = 130  # of a cause that quotes others


def is_running(facts: Facts) -> bool:
    """Whether docker.service runs; taken to where systemd did not answer."""
    state = _unit(facts).get("ActiveState", "active")
    return bool(state == "active")


def _unit(facts: Facts) -> dict[str, str]:
    """Return what systemd shows of docker.service; {} where it did not answer."""
    units = facts.maybe("units")
    return units.get(paths.ENGINE_UNIT) or {}


def is_busy(facts: Facts) -> bool:
    """Whether the agent is about to restart the Engine, or to see whether it runs as it should."""
    applied = facts.known(APPLIED)
    return applied is not None and applied["is_busy"]


def time_of(facts: Facts, event: str = "ExecMainStart") -> float:
    """Return when this happened to docker.service last, in s since 1970; 0 if not since boot.

    `event` is one that systemd shows a time of: ExecMainStart, StateChange.
    """
    event_s = since_boot_s(_unit(facts), event)
    clock = facts["clock"]
    if not event_s:
        return 0.0
    booted = clock["now"] - clock["uptime_s"]
    return float(booted + event_s)


def config(facts: Facts) -> Options:
    """Return the options in daemon.json, as far as they can be read."""
    return options_in(facts[OPTIONS_FILE])


def version(facts: Facts) -> str:
    """Return the version of the installed program, which may be newer than the running one."""
    return facts[PROGRAM]["version"]


def version_number(facts: Facts) -> tuple[int, ...]:
    """Return (major, minor) of the installed program."""
    return version_of(version(facts))


def running_info(facts: Facts) -> Info:
    """Return what the running Engine shows; {} where it does not."""
    return facts.known(INFO) or {}


def running_options(facts: Facts) -> Options:
    return running_info(facts).get("options") or {}


def engine_log(facts: Facts) -> Log:
    """Return the Engine's log since its last start; an empty one where it is not known."""
    return facts.known(LOG) or Log(lines=[], reloaded_s=0.0)


def refusal(facts: Facts) -> str | None:
    """Return what the installed Engine says against daemon.json.

    "" if it takes the file; None if it could not be asked, as any before 23.0.
    """
    return facts[PROGRAM].get("refusal")


def flags(facts: Facts) -> dict[str, Flag]:
    """Return the options on the Engine's command line; {} where they are not known."""
    service = facts.known(ENGINE_SERVICE)
    return service["flags"] if service else {}


def flag(facts: Facts, name: str, default: str = "") -> str:
    """Return the value that a flag gives: of several, the Engine takes the last."""
    option = flags(facts).get(name)
    return option["values"][-1] if option else default


def last_words(facts: Facts, pattern: str) -> re.Match[str] | None:
    """Return the last line that says why the Engine does not start, if one matches.

    None while it runs, and where daemon.json was changed since: the words are then about another
    file.
    """
    if is_running(facts):
        return None
    file = facts.known(OPTIONS_FILE)
    if file and file.get("mtime_s", 0.0) > time_of(facts) + CLOCK_TOLERANCE_S:
        return None
    for line in reversed(engine_log(facts)["lines"]):
        match = re.search(pattern, line)
        if match:
            return match
    return None


def has_started_with_file(facts: Facts) -> bool:
    """Whether the running Engine has read daemon.json as it is, so that all in it can work."""
    changed = facts[OPTIONS_FILE].get("mtime_s", 0.0)
    return is_running(facts) and changed < time_of(facts) - CLOCK_TOLERANCE_S


def shown(value: Any) -> str:
    """Return an option's value as JSON, short enough for a sentence."""
    text = json.dumps(value, ensure_ascii=False)
    if len(text) > 40:
        return f"{text[:37]}…"
    return text


def without_option(key: str) -> Commands:
    """Return commands that take an option out of daemon.json, of which they keep a copy."""
    edit = f"import json; p='{FILE}'; d=json.load(open(p)); d.pop('{key}', 0); "
    write = "json.dump(d, open(p, 'w'), indent=4)"
    return (
        f"cp -a --backup=numbered {FILE} {FILE}.saved",
        f'python3 -c "{edit}{write}"',
    )


def start_if_down(facts: Facts, mend: Commands) -> Commands:
    """Return commands that mend what the Engine does not start with, and its start if it is down.

    One that runs is left alone: if the cause were still there, a restart would take it down. Once
    all is right, eng.cfg.drift advises the restart that the new options need.
    """
    if is_running(facts):
        return mend
    return (*mend, *START)


def directory_for_socket(facts: Facts) -> Finding:
    """Return the finding for a directory where the Engine's socket has to be.

    A container that mounts a socket has Docker make a directory if there is none, as while the
    Engine is away. docker.socket cannot listen there, so it is restarted only after that is gone.
    """
    socket = paths.ENGINE_SOCKET
    units = f"{paths.ENGINE_SOCKET_UNIT} {paths.ENGINE_UNIT}"
    fix: Commands = (f"rmdir {socket} && systemctl restart {units}",)
    if not is_running(facts):
        fix = (f"systemctl reset-failed {units}", *fix)
    options = options_in(facts.known(OPTIONS_FILE))
    if options.get("live-restore"):  # else all containers start anew, and find the new socket
        mounts = f"--filter volume={socket} --filter volume=/var{socket}"
        fix = (*fix, f"docker ps -q {mounts} | xargs -r docker restart")
    return broken(
        f"{socket} is a directory, and no socket: nobody reaches the Engine",
        f"stat {socket}: directory",
        "Docker made it for a container that mounts the socket, while there was none",
        fix=fix,
    )


def broken(cause: str, *evidence: str, fix: Commands = RESTART) -> Finding:
    """Return the finding for what breaks the node, and is mended by a restart of the Engine."""
    return Finding(cause=cause, evidence=evidence, fix=fix, explains=("swarm.*", "ag.status"))

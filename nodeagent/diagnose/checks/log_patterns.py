"""Words by which the daemons' last lines tell why they ended: a pattern, and what it means.

Each row is a regular expression for a line of the daemon's journal, and a cause that completes
"containerd does not run: …". `{0}` and `{1}` in it are the groups that were found. The first row
that fits any of the lines wins, so exact rows stand above those that fit much.

Where no row fits, checks/units.py reports how the unit ended, and the daemon's last line as it is.
So a row is only for words that do not explain themselves, or that are seldom the last ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from nodeagent import paths
from nodeagent.machine import dockerd_flags

MAX_CAUSE = 110  # characters

Signature = tuple[str, str]

CONTAINERD_SOCKET = "/run/containerd/containerd.sock"

# systemd's own words for a program that it could not start at all.
SYSTEMD: tuple[Signature, ...] = (
    (r"Unable to locate executable '([^']+)'", "its program {0} is not there"),
    (r"Failed at step EXEC spawning ([^:]+): (.*)", "its program {0} cannot be executed: {1}"),
    (r"Failed at step (?:USER|GROUP) spawning", "its unit names a user or group that is not there"),
    (r"Failed at step (\w+) spawning [^:]+: (.*)", "systemd fails at step {0} of its unit: {1}"),
)
# The system's own words, which Go's programs pass on.
EVERY: tuple[Signature, ...] = (
    *SYSTEMD,
    (r"no space left on device", "its disk is full"),
    (r"(?i)read-only file system", "its disk cannot be written to"),
    (r"(?i)too many open files", "it has run out of open files"),
    (r"(?i)cannot allocate memory", "there was no memory left for it"),
    (r"listener for main endpoint: is a directory", f"{CONTAINERD_SOCKET} is a directory"),
    (r"(/\S+\.sock): is a directory", "{0} is a directory"),
)
# dockerd's; the System Engine is one, too.
ENGINE: tuple[Signature, ...] = (
    (r"unable to configure the Docker daemon with file (\S+): (.*)", "{0}: {1}"),
    (r"(--[\w-]+[^\"]*incompatible with swarm mode)", "{0}"),
    (r"discovery service not supported", "its build has no Consul backend"),
    (r"unknown (?:shorthand )?flag: ([^\"\s]+)", "it does not know the flag {0} of its unit"),
    (r"pid file found, .* or delete (\S+)", "another Engine runs, or left its pid file {0}"),
    (
        r"(?:failed to dial|dial unix) \"?(\S*containerd\S*sock)",
        "containerd does not answer at {0}",
    ),
    (r"no sockets found via socket activation", "docker.socket does not hand it its socket"),
    (r"[Ff]ailed to load listeners: (.*?)(?:\"|$)", "it cannot listen: {0}"),
    (
        r"iptables.*(?:not found|No chain|Permission denied|failed)([^\"]{0,80})",
        "iptables fails:{0}",
    ),
    (
        r"tocommit\(\d+\) is out of range",
        "its copy of the Swarm's data is older than it was: a restored disk",
    ),
    (r"failed to start daemon: (.*?)\"?$", "{0}"),
)
# What a program says last of all, whatever it is.
LAST_WORDS: tuple[Signature, ...] = (
    *((pattern, "it crashed: {0}") for pattern in dockerd_flags.CRASHES),
    (r'level=fatal msg="((?:[^"\\]|\\.)*)"', "{0}"),
    (r"^containerd: (.*)", "{0}"),
)

# What removes the cause, by the line that names it. `{engine}` is the Engine's data-root.
REMEDIES: tuple[tuple[str, tuple[str, ...]], ...] = (
    (
        r"pid file found, ensure docker is not running or delete (\S+)",
        # dockerd only asks whether there is a process of that number, which may be another program.
        ("grep -qs dockerd /proc/$(cat {0})/cmdline || rm {0}",),
    ),
    (r"(?i)no space left on device", ("df -h",)),
    # The other managers know more than it has on its disk. Without that, it joins them again.
    (r"tocommit\(\d+\) is out of range", ("mv -nT {engine}/swarm {engine}/swarm.{now}",)),
    # A container that mounts a socket has Docker make a directory if there is none.
    (r"listener for main endpoint: is a directory", (f"rmdir {CONTAINERD_SOCKET}",)),
    (r"(/\S+\.sock): is a directory", ("rmdir {0}",)),
)


def cause(unit: str, lines: Iterable[str]) -> tuple[str, str]:
    """Return what a unit's last lines mean, and the line that says it; "", "" if none is known.

    `lines` are the oldest first. Of several lines that fit one row the newest counts.
    """
    newest_first = list(lines)[::-1]
    of_engine = ENGINE if unit in (paths.ENGINE_UNIT, paths.SYSTEM_ENGINE_UNIT) else ()
    for pattern, meaning in (*EVERY, *of_engine, *LAST_WORDS):
        for line in newest_first:
            match = re.search(pattern, line)
            if match:
                groups = [(group or "").strip(' "\\') for group in match.groups()]
                return meaning.format(*groups)[:MAX_CAUSE], line.strip()
    return "", ""


def own_lines(unit: str, lines: Iterable[str]) -> list[str]:
    """Return what a unit's program has written, without systemd's lines about the unit."""
    of_systemd = (f"{unit}: ", "Starting ", "Started ", "Stopping ", "Stopped ", "Failed to start ")
    return [line for line in lines if line.strip() and not line.startswith(of_systemd)]


def is_of_systemd(line: str) -> bool:
    """Whether systemd says here that it could not start a unit's program by what its files say."""
    return any(re.search(pattern, line) for pattern, _ in SYSTEMD)


def remedy(line: str, engine: str, now: float = 0.0) -> tuple[str, ...]:
    """Return the commands that remove what a daemon's last line complains of; () for none.

    `now` is in s since 1970, and names what they set aside, as advice.set_aside does.
    """
    for pattern, commands in REMEDIES:
        match = re.search(pattern, line)
        if match:
            values = {"engine": engine, "now": int(now)}
            return tuple(command.format(*match.groups(), **values) for command in commands)
    return ()

"""Recognises in a daemon's last log lines why it exited.

Each entry is a regular expression for a line of the daemon's journal, and a cause that completes
"containerd does not run: …". `{0}` and `{1}` in the cause are the matched groups. The first entry
that matches any of the lines wins, so specific entries come before general ones.

If none matches, units/down_or_restarting.py reports how the unit ended, and its last line. So
an entry is needed only for a message that does not explain itself, or that is seldom the last line.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from nodeagent.core import error_texts, paths
from nodeagent.core.redaction import shorten
from nodeagent.machine.docker import dockerd

MAX_CAUSE_LENGTH = 110  # characters

CONTAINERD_SOCKET = "/run/containerd/containerd.sock"

# For every daemon: the error strings of system calls, as Go programs log them.
COMMON_PATTERNS = (
    (f"(?i){error_texts.DISK_FULL}", "its disk is full"),
    (f"(?i){error_texts.READ_ONLY}", "its disk cannot be written to"),
    (f"(?i){error_texts.NO_OPEN_FILES}", "it has run out of open files"),
    (f"(?i){error_texts.NO_MEMORY}", "there was no memory left for it"),
    (f"(?i){error_texts.NO_PROCESSES}", "it has reached a limit on processes"),
    (r"listener for main endpoint: is a directory", f"{CONTAINERD_SOCKET} is a directory"),
    (r"(/\S+\.sock): is a directory", "{0} is a directory"),
)
# For dockerd, which includes the System Engine.
ENGINE_PATTERNS = (
    (r"unable to configure the Docker daemon with file (\S+): (.*)", "{0}: {1}"),
    (r"(--[\w-]+[^\"]*incompatible with swarm mode)", "{0}"),
    (r"discovery service not supported", "its build has no Consul backend"),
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
# Crashes and fatal errors of any kind.
FATAL_PATTERNS = (
    *((pattern, "it crashed: {0}") for pattern in dockerd.CRASH_PATTERNS),
    (r'level=fatal msg="((?:[^"\\]|\\.)*)"', "{0}"),
    (r"^containerd: (.*)", "{0}"),
)

# The commands that remove a cause, by the line that shows it. `{engine}` is the Engine's data-root.
REMEDIES: tuple[tuple[str, tuple[str, ...]], ...] = (
    (
        r"pid file found, ensure docker is not running or delete ([^\s:\"]+)",
        # dockerd only tests whether a process has that pid, but it may be another program.
        ("grep -qs dockerd /proc/$(cat {0})/cmdline || rm {0}",),
    ),
    # The other managers have newer Raft entries than its disk. Without its data, it rejoins them.
    (r"tocommit\(\d+\) is out of range", ("mv -nT {engine}/swarm {engine}/swarm.{now}",)),
    # A container that mounts a socket has Docker make a directory if there is none.
    (r"listener for main endpoint: is a directory", (f"rmdir {CONTAINERD_SOCKET}",)),
    (r"(/\S+\.sock): is a directory", ("rmdir {0}",)),
)


def find_cause(unit: str, lines: Iterable[str]) -> tuple[str, str]:
    """Return the cause that a unit's last lines show, and the line; ("", "") if none is known.

    `lines` are ordered oldest first. Of several lines that match one pattern, the newest counts.
    """
    newest_first = list(lines)[::-1]
    engine_patterns = (
        ENGINE_PATTERNS if unit in (paths.ENGINE_UNIT, paths.SYSTEM_ENGINE_UNIT) else ()
    )
    for pattern, meaning in (*COMMON_PATTERNS, *engine_patterns, *FATAL_PATTERNS):
        for line in newest_first:
            match = re.search(pattern, line)
            if match:
                groups = [(group or "").strip(' "\\') for group in match.groups()]
                return shorten(meaning.format(*groups), MAX_CAUSE_LENGTH), line.strip()
    return "", ""


def remedy_commands(line: str, data_root: str, now: float = 0.0) -> tuple[str, ...]:
    """Return the commands that remove the cause which a log line shows; () if none are known.

    `now` is a Unix time. It is the suffix of what they move away, as in
    `safe_advice.move_away_command`.
    """
    for pattern, commands in REMEDIES:
        match = re.search(pattern, line)
        if match:
            values = {"engine": shlex.quote(data_root), "now": int(now)}
            groups = [shlex.quote(group) for group in match.groups()]
            return tuple(command.format(*groups, **values) for command in commands)
    return ()

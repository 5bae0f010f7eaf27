"""Parses the lines of Consul's log, and finds those that report a problem.

Most lines have a time, a level and a message: `2026-11-24T02:32:40.123Z [WARN]  agent: …`. What
Consul prints before its logger starts, and when it exits, has no time and no level: `==> ` begins a
message for the operator, `* ` begins one of several errors below it, and a crash is in Go's own
format.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

CRASH_PATTERN = r"^panic|^fatal error|^unexpected fault"
ADDRESS_IN_USE = "address already in use"  # follows the port that another program has bound

# Errors with which Consul exits only for a damaged Raft database: its own messages, and the first
# line of a crash in bolt.
_DAMAGED_DATABASE = re.compile(
    r"start Raft: .*(invalid database|checksum error|corrupt)|^panic: .*(page|bolt|freelist)"
    r"|^fatal error: fault"
)
_FIRST_LINE = "==> Starting Consul agent"  # of each run

_LINE_WITH_LEVEL = re.compile(
    r"^\s*\d{4}-\d\d-\d\dT[\d:.+-]+Z? \[(?P<level>[A-Z]+)\]\s+(?P<message>.*)"
)
_PROBLEM_WITHOUT_LEVEL = re.compile(rf"^==> |^\s*\* |{CRASH_PATTERN}")
# What Consul logs at every start of a healthy node, and when it shuts down.
_NOISE = re.compile(
    r"skipping file /|BootstrapExpect is set to 1|bootstrap = true: do not|agent\.http: Request "
    r"error|==> (Starting|Log data|Consul agent running|Joining|Gracefully|Caught|Newer)|Deprecat"
)
_MAX_MESSAGE_CHARACTERS = 300


def is_problem(line: str) -> bool:
    """Whether a line is a warning, an error or a crash, and not one that healthy nodes log too."""
    if _NOISE.search(line):
        return False
    match = _LINE_WITH_LEVEL.match(line)
    if match:
        return match["level"] not in ("INFO", "DEBUG", "TRACE")
    return bool(_PROBLEM_WITHOUT_LEVEL.match(line))


def normalized_message(line: str) -> str:
    """Return a line without its times and source ports, so that repeated messages are equal."""
    match = _LINE_WITH_LEVEL.match(line)
    message = match["message"] if match else line.strip()
    message = re.sub(r"(from=[\d.]+):\d+", r"\1", message)
    message = re.sub(r": current time \S+ is (after|before) \S+", "", message)
    return message[:_MAX_MESSAGE_CHARACTERS]


def database_damage(lines: Sequence[str]) -> str:
    """Return the message with which the last run in a log reports a damaged database; else ""."""
    damage = ""
    for line in lines:
        message = normalized_message(line)
        if message.startswith(_FIRST_LINE):
            damage = ""
        elif _DAMAGED_DATABASE.search(message):
            damage = message
    return damage


def exit_reason(lines: Sequence[str]) -> str:
    """Return the line that says why Consul exited, given the last lines that it wrote."""
    errors = [line for line in lines if re.match(r"\*|==> (Error|error|failed)|panic", line)]
    if errors:
        return errors[-1]
    return lines[-1] if lines else "its log is empty"

"""Reads the errors and warnings that the Engine has logged since its last start."""

from __future__ import annotations

import re
from typing import TypedDict

from nodeagent.agent.steps.engine_state import ROUTINE_LOG_LINE, STARTUP_LINE
from nodeagent.core import paths
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.daemon_json.read_file import CLOCK_TOLERANCE_S, OPTIONS_FILE
from nodeagent.diagnose.engine.read_unit import is_engine_running, unit_event_time
from nodeagent.machine.docker.timestamps import parse_timestamp
from nodeagent.shared.findings import Facts

JOURNAL_LINES = 200
MAX_LINES = 60  # of the Engine's log
MAX_CHARACTERS = 400  # of each of these lines
STARTING_LINES = ("Starting docker.service", "Starting Docker ")  # as systemd logs it
FAILED_LINE = "docker.service: Failed with result"


def log_line_time(line: str) -> float:
    """Return when dockerd wrote a line, in s since 1970; 0 if it does not say."""
    time = re.match(r'time="(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d[.\d]*(?:Z|[+-]\d\d:\d\d))"', line)
    return parse_timestamp(time[1]) if time else 0.0


class EngineLog(TypedDict):
    lines: list[str]
    reloaded_s: float  # since 1970; 0 if it was not reloaded


def _read_log(context: Context) -> EngineLog:
    """Return the Engine's errors and warnings since its last start, and when it was reloaded.

    Its other lines are left out: some show keys of the Swarm.
    """
    lines = context.journal("-u", paths.ENGINE_UNIT, lines=JOURNAL_LINES)
    if context.unit(paths.ENGINE_UNIT).get("Result", "success") != "success":
        lines = _until_last_failure(lines)
    problems: list[str] = []
    reloaded_s = 0.0
    for line in lines:
        if STARTUP_LINE in line or line.startswith(STARTING_LINES):
            problems = []  # those were from an earlier run
            reloaded_s = 0.0
        if "Got signal to reload" in line:
            reloaded_s = max(reloaded_s, log_line_time(line))
        if not ROUTINE_LOG_LINE.search(line):
            problems.append(shorten(line, MAX_CHARACTERS))
    return {"lines": problems[-MAX_LINES:], "reloaded_s": reloaded_s}


def _until_last_failure(lines: list[str]) -> list[str]:
    """Cut off a start that systemd has begun since the unit was seen to have failed."""
    ends = [number for number, line in enumerate(lines, 1) if FAILED_LINE in line]
    return lines[: ends[-1]] if ends else lines


LOG = FactSource("engine.log", _read_log)


def engine_log(facts: Facts) -> EngineLog:
    """Return the Engine's log since its last start; an empty one where it is not known."""
    return facts.known(LOG) or EngineLog(lines=[], reloaded_s=0.0)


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

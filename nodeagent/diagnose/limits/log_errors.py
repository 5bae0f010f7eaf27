"""Finds recent errors in the logs of daemons and containers that point to a limit.

Only the words that match are kept: the rest of a line may hold a secret.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import NamedTuple

from nodeagent.core import error_texts, paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, UnitProperties
from nodeagent.diagnose.engine.containers import (
    container_directory,
    container_title,
    read_containers,
)
from nodeagent.diagnose.engine.read_container_logs import read_log_tails, written_at
from nodeagent.diagnose.limits.kinds_and_thresholds import LIMITS, RECENT_S
from nodeagent.machine.docker.containers import CONFIG_FILE
from nodeagent.machine.docker.stored_containers import StoredContainer, parse_record

DAEMONS = (
    paths.ENGINE_UNIT,
    paths.CONTAINERD_UNIT,
    paths.CONSUL_UNIT,
    paths.SYSTEM_ENGINE_UNIT,
    paths.AGENT_UNIT,
)
JOURNAL_LINES = 200
KEYWORDS = sorted(error_texts.keywords(limit.error for limit in LIMITS.values() if limit.error))


class LoggedError(NamedTuple):
    kind: str  # a key of LIMITS; one line may fit several
    writer: str  # a unit, or a container's id
    description: str  # `docker.service has logged "too many open files"`


def daemon_units(context: Context) -> dict[str, UnitProperties]:
    """Return the daemons' units; none if systemd cannot be asked, which a limit may be why."""
    try:
        return {name: context.unit(name) for name in DAEMONS}
    except HostError:
        return {}


def has_failed(unit: UnitProperties) -> bool:
    return unit.get("ActiveState") != "active" and unit.get("Result", "success") != "success"


def find_error(context: Context, kind: str, writer: str = "") -> str:
    """Return a recent error that fits a kind of limit, of one writer or of any; "" for none."""
    for error in context.cached(read_errors):
        if error.kind == kind and writer in ("", error.writer):
            return error.description
    return ""


def read_errors(context: Context) -> list[LoggedError]:
    errors = []
    with contextlib.suppress(HostError):  # the counters are worth reading without the journal
        for unit, line in _daemon_lines(context):
            errors += _parse_errors(line, unit, unit)
    for container, line in _container_lines(context):
        errors += _parse_errors(line, container["id"], container_title(container))
    return list(dict.fromkeys(errors))


def _has_keyword(text: str) -> bool:
    lowered = text.lower()
    return any(word in lowered for word in KEYWORDS)


def _parse_errors(line: str, writer: str, title: str) -> list[LoggedError]:
    if not _has_keyword(line):
        return []
    errors = []
    for kind, limit in LIMITS.items():
        match = re.search(limit.error, line, re.IGNORECASE) if limit.error else None
        if match:
            words = re.sub(r"^(\S+?)\W.{24,}(.{32})$", r"\1 … \2", match[0])
            errors.append(LoggedError(kind, writer, f'{title} has logged "{words}"'))
    return errors


def _daemon_lines(context: Context) -> Iterator[tuple[str, str]]:
    """Yield the daemons' recent lines, and those of the last run of each that has failed."""
    matches = [f"--unit={name}" for name in DAEMONS]
    since = f"--since=-{RECENT_S:.0f}s"
    for line in context.journal(*matches, since, lines=JOURNAL_LINES, form="with-unit"):
        writer = next((name for name in DAEMONS if name in line[:160]), "")
        if writer:
            yield writer, line
    for name, unit in daemon_units(context).items():
        if has_failed(unit) and unit.get("InvocationID"):
            # Go writes the stacks of all its threads after the error.
            last_run = f"_SYSTEMD_INVOCATION_ID={unit['InvocationID']}"
            pattern = "|".join(KEYWORDS)
            for line in context.journal(last_run, "-g", pattern, lines=20):
                yield name, line


def _container_lines(context: Context) -> Iterator[tuple[StoredContainer, str]]:
    """Yield why containers have recently failed to start, and the last lines that they wrote."""
    since = context.probes.clock()["now"] - RECENT_S
    for container in context.cached(read_containers):
        directory = container_directory(context, container["id"])
        if container["error"] and written_at(context, f"{directory}/{CONFIG_FILE}") > since:
            yield container, container["error"]
    for container, text in context.cached(read_log_tails):
        for line in text.split("\n") if _has_keyword(text) else ():
            record = parse_record(line)  # only the driver json-file says when it was written
            if record is None or record.at >= since:
                yield container, line

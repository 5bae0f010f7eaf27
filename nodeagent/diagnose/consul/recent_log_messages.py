"""Reads the warnings and errors in Consul's log, and says which of them are recent.

Only recent ones count: a log keeps errors that are long over, while an error that persists is
logged again within RECENT_S.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.redaction import shorten
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.common_facts import CLOCK
from nodeagent.diagnose.consul.read_api import is_consul_down
from nodeagent.diagnose.consul.read_container_or_unit import CONSUL_STATUS, runs_as_unit
from nodeagent.machine.consul import responses
from nodeagent.machine.docker import stored_containers
from nodeagent.machine.docker.stored_containers import LogRecord, parse_record
from nodeagent.shared.findings import Facts

MAX_ENTRIES = 60  # of the log
MAX_TIMESTAMPS = 5  # of each entry

RECENT_S = 90.0  # Consul repeats joins, probes, RPCs and state syncs more often than this
RAFT_RETRY_S = 20.0  # Raft retries each other server within this time
MAX_EXIT_REASON_LENGTH = 200

IPV4_ADDRESS = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?![\d.])")
_EXIT_MESSAGE = rf"^==> |Error starting agent|^\* (?!Failed to join)|{responses.CRASH_PATTERN}"


class LogEntry(TypedDict):
    """A warning or an error, however often it was logged."""

    text: str
    count: int
    at: float  # when it was last logged, in s since 1970
    times: list[int]  # the last MAX_TIMESTAMPS


class ConsulLog(TypedDict, total=False):
    path: str  # "" for the journal
    is_up: bool  # Consul runs, in which case its last line may be old
    last: float  # when that line was logged
    entries: list[LogEntry]  # the latest last


def _read_log(context: Context) -> ConsulLog:
    return _unit_log(context) if runs_as_unit(context) else _container_log(context)


def _unit_log(context: Context) -> ConsulLog:
    """Read Consul's part of the journal: `1795487561.250000 server1 consul[70]: MESSAGE`."""
    journal = context.journal("-u", paths.CONSUL_UNIT, lines=300, form="short-unix")
    lines = []
    for line in journal:
        logged_at, _, rest = line.partition(" ")
        if logged_at.replace(".", "", 1).isdigit():
            message = rest.partition("]: ")[2]
            lines.append(LogRecord(float(logged_at), message))
    return _summarise_log(lines, "", is_up=context.is_active(paths.CONSUL_UNIT))


def _container_log(context: Context) -> ConsulLog:
    """Read the log file that the System Engine keeps of the container.

    The file itself is read, so that there is a log when that Engine does not answer.
    """
    for container in stored_containers.read_all(
        context.probes, str(paths.SYSTEM_CONTAINERS.parent)
    ):
        if container["name"] == "consul":
            path = f"{paths.SYSTEM_CONTAINERS}/{container['id']}/{container['id']}-json.log"
            records = map(parse_record, (context.probes.tail(path) or "").splitlines())
            is_up = container["state"] in ("running", "paused", "restarting")
            return _summarise_log(filter(None, records), path, is_up=is_up)
    return _summarise_log([], "", is_up=False)


def _summarise_log(lines: Iterable[LogRecord], path: str, *, is_up: bool) -> ConsulLog:
    """Return each warning or error of these lines once, with how often and when it was logged."""
    entries: dict[str, LogEntry] = {}
    logged_at = 0.0
    for logged_at, line in lines:
        if not responses.is_problem(line):
            continue
        message = responses.normalized_message(line)
        earlier = entries.pop(message, None)  # re-added below, to order the entries by last time
        earlier_times = earlier["times"] if earlier else []
        entries[message] = {
            "at": round(logged_at, 3),
            "text": message,
            "count": earlier["count"] + 1 if earlier else 1,
            "times": [*earlier_times, round(logged_at)][-MAX_TIMESTAMPS:],
        }
    latest = list(entries.values())[-MAX_ENTRIES:]
    return {"path": path, "is_up": is_up, "last": logged_at, "entries": latest}


CONSUL_LOG = FactSource("consul.log", _read_log)


def recent_log_messages(facts: Facts, pattern: str, recent_s: float = RECENT_S) -> list[str]:
    """Return Consul's recent log messages that match a pattern, oldest first.

    Messages from before its last start are left out, unless it is in a restart loop. If Consul does
    not run, their age is counted from the end of its log.
    """
    log = facts.known(CONSUL_LOG) or {}
    end = log.get("last", 0)
    if log.get("is_up"):
        clock = facts.known(CLOCK)
        end = clock["now"] if clock else 0
        status = facts.known(CONSUL_STATUS) or {}
        is_retried = is_consul_down(facts) and status.get("restarts")
        if not is_retried:
            recent_s = min(recent_s, status.get("age_s", recent_s))
    recent = [entry["text"] for entry in log.get("entries", ()) if entry["at"] >= end - recent_s]
    return [message for message in recent if re.search(pattern, message)]


def exit_reason(facts: Facts) -> str:
    """Return Consul's own message on why it did not start; "" if it runs or has logged none."""
    if not is_consul_down(facts):
        return ""
    messages = recent_log_messages(facts, _EXIT_MESSAGE)
    if not messages:
        return ""
    reason = messages[-1]
    for message in messages:
        if "occurred:" not in message:  # after `1 error occurred:` comes a line with the error
            reason = message
    reason = re.sub(r"^==> |^\* |^agent: Error starting agent: error=", "", reason)
    return shorten(reason.strip('" .'), MAX_EXIT_REASON_LENGTH)


def log_evidence(facts: Facts, message: str) -> str:
    """Return a message of Consul's log as evidence, with the log's location; "" for no message."""
    if not message:
        return ""
    log = facts.known(CONSUL_LOG) or {}
    path = log.get("path") or f"journal of {paths.CONSUL_UNIT}"
    return f"{path}: {shorten(message, 240)}"

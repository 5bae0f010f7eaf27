"""Reads the ends of containers' log files, once for all sources. They may hold secrets."""

from __future__ import annotations

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import container_directory, read_containers
from nodeagent.machine.docker.stored_containers import StoredContainer

MAX_AGE_S = 300.0  # of a log's last line
MAX_LOGS = 20  # those that were written last
LOG_TAIL_BYTES = 8192


def read_log_tails(context: Context) -> list[tuple[StoredContainer, str]]:
    """Return the end of each recently written log, in its driver's format, the newest first."""
    since = context.probes.clock()["now"] - MAX_AGE_S
    logs = []
    for container in context.cached(read_containers):
        if not container["pid"] and container["ended_at"] < since:
            continue
        is_local = container["logs"][0] == "local"
        name = "local-logs/container.log" if is_local else f"{container['id']}-json.log"
        path = f"{container_directory(context, container['id'])}/{name}"
        modified_at = written_at(context, path)
        if modified_at > since:
            logs.append((modified_at, path, container))
    logs.sort(key=lambda log: log[0], reverse=True)
    return [
        (container, context.probes.tail(path, LOG_TAIL_BYTES) or "")
        for _, path, container in (logs if context.is_deep else logs[:MAX_LOGS])
    ]


def written_at(context: Context, path: str) -> float:
    """Return when a file was last written, in s since 1970; 0 if it does not exist."""
    file = context.probes.stat(path)
    return file.mtime_s if file else 0.0

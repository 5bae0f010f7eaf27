"""Checks for containers that their restart policy starts again and again."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.findings import MAX_QUOTING_CAUSE_LENGTH, REQUIRES_SOCKET
from nodeagent.diagnose.engine.query import (
    list_containers,
    object_or_empty,
    query_engine,
    text_field,
)
from nodeagent.shared.findings import Facts, Finding, post_startup_check, warning

MAX_INSPECTED = 5  # containers, each with a call of its own


# The status of a container that has just started, as the Engine prints it.
JUST_STARTED = re.compile(r"Up (Less than a second|[1-9] seconds?)\b")

CRASH_LOOP_RESTARTS = 4  # fewer may be a coincidence


class ContainerExit(TypedDict):
    """A container's last exit, and how often it has been restarted."""

    name: str
    restarts: int
    error: str
    status: int
    is_killed: bool  # by the OOM killer


def _restart_loops(context: Context) -> list[ContainerExit]:
    """Return the containers that may be in a restart loop, each with its last exit."""
    if not context.is_active(paths.ENGINE_UNIT):
        return []
    suspects = []
    for container in list_containers(context):
        status = text_field(container, "Status")
        is_restarting = container.get("State") == "restarting"
        if is_restarting or JUST_STARTED.match(status):
            suspects.append(container["Id"])
    return [_last_exit(context, id_) for id_ in suspects[:MAX_INSPECTED]]


def _last_exit(context: Context, id_: str) -> ContainerExit:
    container = object_or_empty(query_engine(context, f"/containers/{id_}/json"))
    state = object_or_empty(container.get("State"))
    name = str(container.get("Name", id_))
    return {
        "name": name.lstrip("/"),
        "restarts": container.get("RestartCount", 0),
        "error": text_field(state, "Error"),
        "status": state.get("ExitCode", 0),
        "is_killed": bool(state.get("OOMKilled")),
    }


RESTART_LOOPS = FactSource("engine.loops", _restart_loops)


def _check_crash_loops(facts: Facts) -> Iterator[Finding]:
    """Find containers that exit as soon as they start.

    Their restart policy has the Engine start them for ever. The cause is inside the container.
    """
    for container in facts[RESTART_LOOPS]:
        if container["restarts"] < CRASH_LOOP_RESTARTS:
            continue
        reason = container["error"] or f"exit status {container['status']}"
        if container["is_killed"]:
            reason = "out of memory"
        name = container["name"]
        yield warning(
            cause=shorten(f"container {name} keeps exiting: {reason}", MAX_QUOTING_CAUSE_LENGTH),
            evidence=(f"docker inspect {name}: RestartCount {container['restarts']}",),
            look=(f"docker logs --tail 20 {shlex.quote(name)}",),
        )


SOURCES = (RESTART_LOOPS,)

CHECKS = (
    post_startup_check(
        "eng.containers",
        "engine",
        "no container keeps exiting",
        _check_crash_loops,
        REQUIRES_SOCKET,
    ),
)

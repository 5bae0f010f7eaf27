"""Facts about running containers that do not reach a peer, the Docker socket or their own files.

A recent log line or a variable is only a hint; what it names is then tried, or looked up in the
Swarm's specs. The other files are imported only if there is a task or a log.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple, TypedDict

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource, map_concurrently
from nodeagent.diagnose.engine.containers import read_containers
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.engine.read_container_logs import read_log_tails
from nodeagent.diagnose.service_failures.failed_task.last_log_lines import LOG_TIMEOUT_S
from nodeagent.diagnose.service_failures.read_services import list_services

RECENT_S = 120.0
TAIL_LINES = 30
MAX_REMOTE_LOGS = 10  # services


class Log(NamedTuple):
    """The end of the log of a container on this node, or of a service's tasks on all nodes."""

    text: str
    container_id: str = ""


class Trouble(TypedDict, total=False):
    """Why a running container cannot do what it tries. The kind decides on the other keys."""

    kind: str  # a key of WORDINGS in messages_and_fixes.py
    client: str  # the name of a service or a container
    is_service: bool
    node: str
    is_elsewhere: bool
    is_new: bool  # it or its peer has just started
    is_inferred: bool  # from its environment, or from a log that could not be put to the test
    is_configured: bool  # its spec names it, and no log shows trouble
    networks: list[str]
    host: str
    port: int  # 0 if it is not known
    peer: str
    is_peer_service: bool
    peer_networks: list[str]
    peer_nodes: list[str]
    ports: list[int]  # on which the peer listens
    constraints: list[str]  # that the fix adds; absent if there is no fix
    has_data: bool  # a new task might start without it
    path: str
    detail: str
    advice: str


def is_thorough(context: Context) -> bool:
    """Whether all services' logs are read, and trouble that does not persist is reported too."""
    return context.is_deep or context.is_about_service


def _find_trouble(context: Context) -> list[Trouble]:
    if not context.probes.is_root():
        return []
    logs = [
        Log(text, container_id=container["id"])
        for container, text in context.cached(read_log_tails)
        if container["state"] == "running" and not container["is_told_to_stop"]
    ]
    logs = [log for log in (*logs, *_remote_logs(context)) if log.text]
    found = []
    if logs:
        from nodeagent.diagnose.service_failures.connections.examine_each_log import examine_logs

        found = examine_logs(context, logs)
    known = {(each["client"], each.get("host", each["kind"])) for each in found}
    explained = {each["client"] for each in found if each["kind"] != "logged"}
    unlogged: list[Trouble] = [
        {"is_service": True, "is_elsewhere": True, "is_new": False, "node": "", **each}
        for each in _examine_settings(context, explained)
        if (each["client"], each.get("host")) not in known
    ]
    return [*unlogged, *found]


def _examine_settings(context: Context, explained: Collection[str]) -> Iterator[Trouble]:
    """`explained` has the services whose logs have shown what is wrong."""
    services = context.cached(list_services) or ()
    containers = context.cached(read_containers)
    tasks = {each["service"]: each for each in containers if each["service"] and each["pid"]}
    if not (services or tasks) or not context.is_active(paths.ENGINE_UNIT):
        return
    from nodeagent.diagnose.service_failures.connections import (
        examine_routes_and_dns,
        examine_settings,
        examine_volumes,
        inventory,
    )

    yield from examine_volumes.examine_moves(context, services)
    yield from examine_settings.examine_specs(context, services)
    unexplained = []
    for stored in tasks.values():
        with contextlib.suppress(HostError, OSError):  # the container has just ended
            task = inventory.local_container(context, stored)
            yield from examine_volumes.examine_anonymous(context, task)
            yield from examine_settings.examine_localhost(context, task)
            yield from examine_routes_and_dns.examine_dns_servers(context, task)
            if task.name not in explained:
                unexplained.append(task)
                yield from examine_settings.examine_passwords(context, task)
    yield from examine_routes_and_dns.examine_routes(context, unexplained)


def _remote_logs(context: Context) -> list[Log]:
    """On a manager, return the logs of services with tasks on other nodes that come in time."""
    containers = context.cached(read_containers)
    local = Counter(each["service_id"] for each in containers if each["state"] == "running")
    services = [
        service
        for service in context.cached(list_services) or ()
        if service.running_tasks > local[service.id]
    ]
    services.sort(key=lambda service: service.updated_at, reverse=True)
    ids = [service.id for service in services]
    since = context.probes.clock()["now"] - RECENT_S
    options = f"stdout=1&stderr=1&timestamps=1&details=1&tail={TAIL_LINES}&since={since:.0f}"

    def read(service_id: str) -> str:
        with contextlib.suppress(HostError):  # its driver keeps no log, or a node does not answer
            return str(query_engine(context, f"/services/{service_id}/logs?{options}"))
        return ""

    texts = map_concurrently(
        read,
        ids if is_thorough(context) else ids[:MAX_REMOTE_LOGS],
        LOG_TIMEOUT_S * context.probes.timeout_factor * (4 if is_thorough(context) else 1),
    )
    return [Log(texts[each]) for each in ids if each in texts]


TROUBLE = FactSource("try.connections", _find_trouble, is_slow=True)
SOURCES = (TROUBLE,)

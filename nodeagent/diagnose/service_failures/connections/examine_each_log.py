"""Examines concurrently each log that shows trouble."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, map_concurrently
from nodeagent.diagnose.engine.query import query_engine
from nodeagent.diagnose.service_failures.connections import (
    hosts_and_ports_in_logs,
    socket_and_mounts,
    try_peers,
)
from nodeagent.diagnose.service_failures.connections.hosts_and_ports_in_logs import Endpoint, Line
from nodeagent.diagnose.service_failures.connections.inventory import (
    Container,
    odd_variables_of,
    read_inventory,
)
from nodeagent.diagnose.service_failures.connections.messages_and_fixes import WORDINGS
from nodeagent.diagnose.service_failures.connections.read_recent_logs import (
    RECENT_S,
    TAIL_LINES,
    Log,
    Trouble,
    is_thorough,
)
from nodeagent.diagnose.service_failures.connections.try_peers import Client
from nodeagent.diagnose.service_failures.log_patterns import LogTrouble, trouble_in_log
from nodeagent.diagnose.use.ports_without_listener import STARTUP_S

MAX_ENDPOINTS = 3  # of one log
TIMEOUT_S = 8.0


def examine_logs(context: Context, logs: Sequence[Log]) -> list[Trouble]:
    """Return at most one trouble for each service or container; raises HostError."""
    now = context.probes.clock()["now"]
    lines_by_writer: dict[str, list[Line]] = {}  # by the id of a container or a task
    for log in logs:
        for line in hosts_and_ports_in_logs.parse_lines(
            _text_with_times(context, log), now - RECENT_S
        ):
            lines_by_writer.setdefault(log.container_id or line.task_id, []).append(line)
    suspects = {
        writer: lines[-TAIL_LINES:]
        for writer, lines in lines_by_writer.items()
        if writer and _has_hint(lines[-TAIL_LINES:])
    }
    if not suspects or not context.is_active(paths.ENGINE_UNIT):
        return []
    inventory = context.cached(read_inventory)
    by_name: dict[str, Container] = {}  # one of each service, on this node if there is one
    for container in sorted(inventory.containers, key=lambda each: not each.pid):
        if (container.container_id or container.task_id) in suspects:
            by_name.setdefault(container.name, container)

    def examine(name: str) -> Trouble | None:
        container = by_name[name]
        lines = suspects[container.container_id or container.task_id]
        with contextlib.suppress(HostError, OSError):  # the container has just ended
            return _examine(Client(context, inventory, container), lines, now)
        return None

    found = map_concurrently(examine, by_name, TIMEOUT_S * context.probes.timeout_factor)
    if len(found) < len(by_name) and not any(found.values()):
        raise HostError("try", "the connections that logs name", "no answer in time")
    return [trouble for name in by_name if (trouble := found.get(name))]


def _text_with_times(context: Context, log: Log) -> str:
    """The files of the driver `local` are binary, so the Engine is asked for their lines."""
    if log.container_id and '{"log"' not in log.text:
        options = f"stdout=1&stderr=1&timestamps=1&tail={TAIL_LINES}"
        with contextlib.suppress(HostError):
            return str(query_engine(context, f"/containers/{log.container_id}/logs?{options}"))
    return log.text


def _has_hint(lines: Sequence[Line]) -> bool:
    return any(
        hosts_and_ports_in_logs.failed_endpoints(text) is not None or trouble_in_log([text])
        for text in {line.text for line in lines}
    )


def _examine(client: Client, lines: Sequence[Line], now: float) -> Trouble | None:
    trouble = (
        socket_and_mounts.explain(client, lines, now)
        or _unreached_peer(client, lines, now)
        or _logged_trouble(client, lines, now)
    )
    return client.complete(trouble) if trouble else None


def _logged_trouble(client: Client, lines: Sequence[Line], now: float) -> Trouble | None:
    """Return a task's own error, where no more is known about it."""
    repeated = (
        hosts_and_ports_in_logs.repeated_trouble(lines, now) if client.container.is_task else None
    )
    if repeated is None:
        return None
    logged, persists = repeated
    # The peer may be starting, and has been tried if it is the cluster's own.
    host = logged.subject.partition(":")[0]
    is_tried = client.container.pid and host and client.find_peer(host)
    kind = "repeated" if persists and not is_tried else "logged"
    if kind == "logged" and not is_thorough(client.context):
        return None
    is_new = now - client.container.began_at < STARTUP_S
    logged = _with_cause_in_spec(client, logged, " ".join(line.text for line in lines))
    return {"kind": kind, "detail": logged.text, "advice": logged.advice, "is_new": is_new}


def _with_cause_in_spec(client: Client, logged: LogTrouble, log: str) -> LogTrouble:
    """Add a setting that healthy services have too, but that explains this trouble."""
    for odd in odd_variables_of(client.context, client.container):
        if odd.may_explain(logged.kind, log):
            text = f"{logged.text}: its variable {odd.name} {odd.problem}"
            return logged._replace(text=text, advice=odd.advice)
    is_about_peer = logged.kind in ("log-name-unresolved", "log-connection-timeout")
    if is_about_peer and try_peers.has_no_route_out(client):
        text = f"{logged.text}: all its networks are internal ({', '.join(client.networks)})"
        return logged._replace(text=text, advice=WORDINGS["no-route-out"].advice)
    return logged


def _unreached_peer(client: Client, lines: Sequence[Line], now: float) -> Trouble | None:
    configured = hosts_and_ports_in_logs.endpoints_in_environment(client.container.environment)
    lines_by_endpoint: dict[Endpoint, list[Line]] = {}
    logged_hosts: set[str] = set()
    for line in lines:
        logged = hosts_and_ports_in_logs.failed_endpoints(line.text)
        if logged is not None:
            logged_hosts.update(each.host for each in logged)
            for endpoint in set(_completed(client, logged, configured)):
                lines_by_endpoint.setdefault(endpoint, []).append(line)

    def priority(endpoint: Endpoint) -> tuple[bool, bool, float]:
        last_at = lines_by_endpoint[endpoint][-1].at
        return endpoint.host in logged_hosts, bool(endpoint.port), last_at

    for endpoint in sorted(lines_by_endpoint, key=priority, reverse=True)[:MAX_ENDPOINTS]:
        is_ongoing = hosts_and_ports_in_logs.is_ongoing(lines_by_endpoint[endpoint], now)
        if (
            client.network_of(endpoint.host) and client.inventory.services
        ):  # a manager knows when tasks began
            began_at = max(
                each.began_at
                for each in client.inventory.containers
                if client.shares_network(each.name) or each is client.container
            )
            is_ongoing |= lines_by_endpoint[endpoint][-1].at > began_at + try_peers.NEW_S
        trouble = try_peers.explain(client, endpoint, is_ongoing=is_ongoing)
        if trouble:
            is_inferred = trouble.get("is_inferred") or endpoint.host not in logged_hosts
            trouble["is_inferred"] = is_inferred
            return {**trouble, "host": endpoint.host, "port": endpoint.port}
    return None


def _completed(
    client: Client, logged: Sequence[Endpoint], configured: Sequence[Endpoint]
) -> Iterator[Endpoint]:
    """Yield the cluster's endpoints in a line, with what it lacks taken from the environment."""
    if not logged:
        yield from (each for each in configured if client.find_peer(each.host))
    for endpoint in logged:
        peer = client.find_peer(endpoint.host)
        same = [
            each
            for each in configured
            if each.host == endpoint.host or (peer and client.find_peer(each.host) == peer)
        ]
        port = endpoint.port or next((each.port for each in same if each.port), 0)
        if client.may_try(Endpoint(endpoint.host, port, endpoint.is_surely_host or bool(same))):
            yield Endpoint(endpoint.host, port, is_surely_host=True)

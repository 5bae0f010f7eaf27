"""Says what the Swarm's specs know of a name or an address that a task's program does not reach."""

from __future__ import annotations

import difflib
import re
from collections.abc import Sequence
from dataclasses import replace

from nodeagent.agent.features.service_failures.task_error_text import printable
from nodeagent.diagnose.services.explanation import Explanation
from nodeagent.diagnose.services.failed_task.context import TaskContext
from nodeagent.diagnose.services.failed_task.logs import MAX_LINE_LENGTH, MAX_LINES, trouble_in_log
from nodeagent.machine.swarm.services import SwarmService

UNRESOLVED = "log-name-unresolved"
_NOT_CONNECTED = ("log-connection-refused", "log-connection-timeout")
_MIN_SIMILARITY = 0.7


def with_peer_details(task: TaskContext, found: Explanation) -> Explanation:
    """Return the explanation with the state of the service that the program has tried to reach."""
    trouble = trouble_in_log(task.log_lines)
    if trouble is None or trouble.kind not in (UNRESOLVED, *_NOT_CONNECTED):
        return found
    if found.kind not in (trouble.kind, "health-name-unresolved") or not task.services:
        return found
    own = task.service_data
    services = task.services
    host = trouble.subject.partition(":")[0].removeprefix("tasks.").lower()
    host = host or _known_name_in_log(task, own, services)
    if not host:
        return found
    peers = [each for each in services if host in (*_names(each), *_addresses(each))]
    if not peers:
        is_short_name = trouble.kind == UNRESOLVED and "." not in host
        return _with_reason(found, _no_such_service(host, services)) if is_short_name else found
    # Several stacks may use one alias.
    peer = max(peers, key=lambda each: (_share_network(own, each), each.stack == own.stack))
    return _with_peer(found, own, peer, host)


def _with_peer(found: Explanation, own: SwarmService, peer: SwarmService, host: str) -> Explanation:
    subject = f"the service {peer.name}"
    if host != peer.name.lower():
        subject = f"{host} is {subject}, which"
    if peer.id != own.id and not _share_network(own, peer):
        return _with_reason(found, f"{subject} has no network in common with {own.name}")
    if peer.running_tasks:
        line = f"{subject} shares a network with it, and has a running task now"
        if found.kind in _NOT_CONNECTED:
            line += ": check the port, and that it listens on 0.0.0.0"
        return replace(found, evidence=(printable(line), *found.evidence))
    if peer.id == own.id:
        return _with_reason(found, "its own name resolves only once one of its tasks is healthy")
    if not peer.is_global and not peer.replicas:
        return _with_reason(found, f"{subject} is scaled to 0")
    found = _with_reason(found, f"{subject} shares a network with it, but has no healthy task")
    return replace(found, waits_for=peer.name)


def _with_reason(found: Explanation, reason: str) -> Explanation:
    return replace(found, cause=f"{found.cause}: {printable(reason)}")


def _no_such_service(host: str, services: Sequence[SwarmService]) -> str:
    names = sorted({name for service in services for name in _names(service)})
    nearest = difflib.get_close_matches(host, names, n=1, cutoff=_MIN_SIMILARITY)
    return "no service has that name" + (f", and the nearest is {nearest[0]}" if nearest else "")


def _known_name_in_log(
    task: TaskContext, own: SwarmService, services: Sequence[SwarmService]
) -> str:
    """Return another service's name from the line that shows the trouble; "" if it has none."""
    names = {name for service in services for name in _names(service)} - _names(own)
    line = next(each for each in reversed(task.log_lines[-MAX_LINES:]) if trouble_in_log([each]))
    words: list[str] = re.findall(r"[\w-]+", line[:MAX_LINE_LENGTH].lower())
    return next((word for word in words if word in names), "")


def _names(service: SwarmService) -> set[str]:
    names = {service.name}
    for network in service.template.networks:
        names.update(network.aliases)
    return {name.lower() for name in names}


def _addresses(service: SwarmService) -> set[str]:
    return {each.address for each in service.virtual_ips}


def _share_network(one: SwarmService, other: SwarmService) -> bool:
    return bool(_network_ids(one) & _network_ids(other))


def _network_ids(service: SwarmService) -> set[str]:
    return {network.network_id for network in service.networks}

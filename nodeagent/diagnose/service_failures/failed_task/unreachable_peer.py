"""Says what the Swarm's specs know of a name or an address that a task's program does not reach."""

from __future__ import annotations

import re
from dataclasses import replace

from nodeagent.agent.features.service_failures.records import printable
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import TaskContext
from nodeagent.diagnose.service_failures.failure_types import Explanation
from nodeagent.diagnose.service_failures.log_patterns import (
    MAX_LINE_LENGTH,
    MAX_LINES,
    trouble_in_log,
)
from nodeagent.diagnose.service_failures.peer_resolver import PeerResolver, names_of

UNRESOLVED = "log-name-unresolved"
_NOT_CONNECTED = ("log-connection-refused", "log-connection-timeout")


def with_peer_details(task: TaskContext, found: Explanation) -> Explanation:
    """Return the explanation with the state of the service that the program has tried to reach."""
    trouble = trouble_in_log(task.log_lines)
    if trouble is None or trouble.kind not in (UNRESOLVED, *_NOT_CONNECTED):
        return found
    if found.kind not in (trouble.kind, "health-name-unresolved") or not task.services:
        return found
    network_ids = {network.network_id for network in task.service.networks}
    resolver = PeerResolver(services=task.services, network_ids=network_ids, own=task.service)
    host = trouble.subject.partition(":")[0].removeprefix("tasks.").lower()
    host = host or _known_name_in_log(task)
    if not host:
        return found
    is_short_name = trouble.kind == UNRESOLVED and "." not in host
    return _with_lookup(found, resolver, host) if is_short_name or resolver.find(host) else found


def _with_lookup(found: Explanation, resolver: PeerResolver, host: str) -> Explanation:
    outcome, peer, similar_name = resolver.look_up(host)
    if peer is None:
        return _with_reason(found, "no service has that name")
    if similar_name:
        return _with_reason(found, f"no service has that name, and the nearest is {similar_name}")
    subject = f"the service {peer.name}"
    if host != peer.name.lower():
        subject = f"{host} is {subject}, which"
    if outcome == "no-shared-network":
        return _with_reason(found, f"{subject} has no network in common with {resolver.own.name}")
    if outcome == "resolves":
        line = f"{subject} shares a network with it, and has a running task now"
        if found.kind in _NOT_CONNECTED:
            line += ": check the port, and that it listens on 0.0.0.0"
        return replace(found, evidence=(printable(line), *found.evidence))
    if peer.id == resolver.own.id:
        return _with_reason(found, "its own name resolves only once one of its tasks is healthy")
    if outcome == "scaled-to-zero" and not peer.is_global:
        return _with_reason(found, f"{subject} is scaled to 0")
    found = _with_reason(found, f"{subject} shares a network with it, but has no healthy task")
    return replace(found, waits_for=peer.name)


def _with_reason(found: Explanation, reason: str) -> Explanation:
    return replace(found, cause=f"{found.cause}: {printable(reason)}")


def _known_name_in_log(task: TaskContext) -> str:
    """Return another service's name from the line that shows the trouble; "" if it has none."""
    names = set().union(*map(names_of, task.services)) - names_of(task.service)
    line = next(each for each in reversed(task.log_lines[-MAX_LINES:]) if trouble_in_log([each]))
    words: list[str] = re.findall(r"[\w-]+", line[:MAX_LINE_LENGTH].lower())
    return next((word for word in words if word in names), "")

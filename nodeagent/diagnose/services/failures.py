"""The types that describe a failing service, and the commands that its fixes consist of."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import field
from typing import Literal

from nodeagent.agent.features.service_failures.records import TaskReport
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import Remedy, join_first
from nodeagent.shared.fixes import A_SERVER, Fix, Fixes, node_place, read_only, restarts

MAX_NAMES = 5  # in one sentence


@frozen_dataclass(kw_only=True)
class FailedTask:
    """A task that was rejected, has failed or has ended, with what is known about it."""

    service: SwarmService
    task: SwarmTask
    node: SwarmNode  # without a description if it is no longer in the Swarm
    report: TaskReport | None = None  # None until its node has answered
    log_lines: Sequence[str] = ()  # its last ones
    can_roll_back: bool = False  # the service has an earlier spec, which is not known to fail
    services: Sequence[SwarmService] = ()  # all, with their numbers of tasks; none on a worker


@frozen_dataclass(kw_only=True)
class Explanation:
    """Why tasks do not run, and what to do. Workers receive only the kind and the names."""

    kind: str  # a stable name, such as `bind-source-missing`
    cause: str  # a sentence without a full stop, which names the nodes
    nodes: tuple[str, ...] = ()  # the names of those on which it happens
    evidence: tuple[str, ...] = ()
    fix: Fixes = ()  # each has a place
    look: Fixes = ()  # commands that only show more, from `on_server` and `on_node`
    waits_for: str = ""  # a service that it needs and that is down, whose failure comes first
    peer: str = ""  # a running service that it does not reach


@frozen_dataclass(kw_only=True)
class ServiceFailure:
    """A service that does not run as its spec requires."""

    service: str  # its name
    symptom: str  # to follow "service NAME": `runs 0 of 2 tasks`
    explanation: Explanation
    severity: Literal["fail", "warn", "info"] = "fail"
    is_transient: bool = False  # a deployment is under way, or the next task may well run
    log_lines: tuple[str, ...] = ()  # of the last failed task


@frozen_dataclass(kw_only=True)
class Obstacle:
    """Why one filter of the scheduler refuses one node, and what would change that."""

    kind: str
    cause: str  # a sentence that can stand for the whole Swarm, if no node does better
    detail: str  # to follow the node's name
    advice: Remedy = field(default_factory=Remedy)


def update_command(service: str, *flags: str) -> Fix:
    """Return `docker service update` with these flags."""
    command = shell_command("docker", "service", "update", "--detach", *flags, service)
    return restarts(command, place=A_SERVER, updates_service=True)


def rollback_command(service: str) -> Fix:
    """Return a command that rolls back only once: a second rollback would undo the first."""
    status = shell_command(
        "docker", "service", "inspect", "--format", "{{json .UpdateStatus}}", service
    )
    rollback = shell_command("docker", "service", "rollback", "--detach", service)
    command = f"{status} | grep -q rollback_ || {rollback}"
    return restarts(command, place=A_SERVER, updates_service=True)


def on_server(look: str) -> Fix:
    """Return a command that only shows something, and needs a manager."""
    return read_only(look, place=A_SERVER)


def on_node(node: str, look: str) -> Fix:
    return read_only(look, place=node_place(node))


def join_names(names: Iterable[str]) -> str:
    """Return distinct names in order, for a sentence: `a, b and c`."""
    listed = sorted(set(names))
    if len(listed) > MAX_NAMES:
        return join_first(listed, MAX_NAMES)
    if len(listed) < 2:
        return "".join(listed)
    return f"{', '.join(listed[:-1])} and {listed[-1]}"

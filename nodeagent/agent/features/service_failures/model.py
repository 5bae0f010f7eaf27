"""What is known about a failing service, and what is said about it.

Only a manager knows services and tasks, and only the node that ran a task knows how its container
ended. `SwarmState` has both. A `ServiceFailure` is the conclusion.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import FileStatus, JsonObject

MAX_EXAMINED = 8  # things of each kind, for one task


@frozen_dataclass(kw_only=True)
class PortHolder:
    """What listens on a port of a node: a container, or else the programs of a unit."""

    port: int
    container: str = ""
    service: str = ""  # of that container
    unit: str = ""
    programs: str = ""  # separated by commas


@frozen_dataclass(kw_only=True)
class LocalNetwork:
    """A network that a node's Engine has."""

    id: str
    name: str
    subnet: str
    overlaps: str  # a subnet of the task


@frozen_dataclass(kw_only=True)
class LocalVolume:
    """A volume of the driver `local`, as a node has it."""

    name: str
    options: str  # without passwords
    has_device: bool  # its data are elsewhere, and stay when it is removed


@frozen_dataclass(kw_only=True)
class MountSource:
    """The file or directory behind one of a task's mounts."""

    source: str  # as in the spec: a path, or a volume's name
    path: str
    status: FileStatus


@frozen_dataclass(kw_only=True)
class TaskReport:
    """What the node of a failed task knows about it, and the Swarm does not.

    It is a record in Consul, which a worker writes: none of it may be trusted.
    """

    task_id: str
    is_oom_killed: bool = False
    health_output: str = ""  # of the last health check that failed
    health_exit_code: int = 0
    pull_error: str = ""  # from the Engine's log; the task's own error is only "No such image"
    has_container: bool = False  # if not, the fields about it are empty
    program: str = ""  # that the container starts, without arguments
    is_bare_shell: bool = False  # the program is a shell with no arguments and no terminal
    user: str = ""  # as the service or else the image names it
    is_unhealthy: bool = False  # the health check has failed as often in a row as it may
    has_passed_health_check: bool = False  # the very last one, even if it came too late
    health_start_period_s: int = 0  # of the service or else of the image
    health_timeout_s: int = 0  # likewise
    working_directory: str = ""  # likewise
    # What the node has of the things that the request names, with or without a container.
    port_holders: tuple[PortHolder, ...] = ()
    networks: tuple[LocalNetwork, ...] = ()
    volumes: tuple[LocalVolume, ...] = ()
    sources: tuple[MountSource, ...] = ()


@frozen_dataclass(kw_only=True)
class SwarmState:
    """The Swarm as a manager sees it. The objects are those of the Engine's API."""

    now: float  # in s since 1970
    services: Sequence[JsonObject]  # all, each with its ServiceStatus
    tasks: Sequence[JsonObject]  # all of the suspect services, and the running ones of all others
    nodes: Sequence[JsonObject]
    networks: Sequence[JsonObject] = ()  # those of the Swarm
    reports: Mapping[str, TaskReport] = field(default_factory=dict)  # by the task's id
    log_lines: Mapping[str, Sequence[str]] = field(default_factory=dict)  # the last, likewise


@frozen_dataclass(kw_only=True)
class FailedTask:
    """A task that was rejected, has failed or has ended, with what is known about it."""

    service: JsonObject
    task: JsonObject
    node: JsonObject  # {} if it is no longer in the Swarm
    report: TaskReport | None = None  # None until its node has answered
    log_lines: Sequence[str] = ()  # its last ones
    can_roll_back: bool = False  # the service has an earlier spec, which is not known to fail
    services: Sequence[JsonObject] = ()  # all, each with its ServiceStatus; none on a worker


@frozen_dataclass(kw_only=True)
class Explanation:
    """Why tasks do not run, and what to do. Workers get only its kind and its names."""

    kind: str  # a stable name, such as `bind-source-missing`
    cause: str  # a sentence without a full stop, which names the nodes
    nodes: tuple[str, ...] = ()  # the names of those on which it happens
    evidence: tuple[str, ...] = ()
    fix: tuple[str, ...] = ()  # commands that change something, from `on_server` and `on_node`
    look: tuple[str, ...] = ()  # commands that only show more, likewise
    waits_for: str = ""  # a service that it needs and that is down, whose failure comes first


@frozen_dataclass(kw_only=True)
class ServiceFailure:
    """A service that is not as its spec wants it."""

    service: str  # its name
    symptom: str  # to follow "service NAME": `runs 0 of 2 tasks`
    explanation: Explanation
    severity: Literal["fail", "warn", "info"] = "fail"
    is_transient: bool = False  # a deployment is under way, or the next task may well run
    log_lines: tuple[str, ...] = ()  # of the last failed task


def on_server(command: str) -> str:
    """Return a command with the comment that says that it needs a manager."""
    return f"{command}  # on a server"


def update_command(service: str, *flags: str) -> str:
    """Return `docker service update` with these flags."""
    return on_server(shlex.join(["docker", "service", "update", "--detach", *flags, service]))


def rollback_command(service: str) -> str:
    """Return a command that rolls back only once: a second rollback would undo the first."""
    name = shlex.quote(service)
    status = f"docker service inspect --format '{{{{json .UpdateStatus}}}}' {name}"
    return on_server(f"{status} | grep -q rollback_ || docker service rollback --detach {name}")


def on_node(node: str, command: str) -> str:
    """Return a command with the comment that says on which node to run it.

    A node chooses its own name, and an interactive zsh takes no comments: so that is quoted too.
    """
    return f"{command}  # on {shlex.quote(node)}"

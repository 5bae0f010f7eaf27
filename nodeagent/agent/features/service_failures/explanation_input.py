"""What a manager and a node know about a failing service.

Only a manager knows services and tasks, and only the node that ran a task knows how its container
ended. `SwarmState` has both.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import is_secret_name, safe_line
from nodeagent.machine.model import FileStatus, JsonObject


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
    """The Swarm as a manager sees it. It is in the Engine's JSON, to be passed to a process."""

    now: float  # in s since 1970
    services: Sequence[JsonObject]  # all, with their numbers of tasks
    tasks: Sequence[JsonObject]  # all of the suspect services, and the running ones of all others
    nodes: Sequence[JsonObject]
    networks: Sequence[JsonObject] = ()  # those of the Swarm
    reports: Mapping[str, TaskReport] = field(default_factory=dict)  # by the task's id
    log_lines: Mapping[str, Sequence[str]] = field(default_factory=dict)  # the last, likewise


@frozen_dataclass
class ExplanationRequest:
    """What the agent gives to the verb `explain-failures`, which answers with a `FailureRecord`."""

    services: Sequence[str]  # the names of those to explain
    state: SwarmState


def options_text(options: JsonObject) -> str:
    """Return a volume's options without passwords, to be shown and compared."""
    pairs = []
    for key, value in sorted(options.items()):
        items = re.split("(?<!,),(?!,)", str(value))  # CIFS doubles a password's comma
        kept = [item for item in items if not is_secret_name(item.rpartition("=")[0])]
        pairs.append(f"{key}={','.join(kept)}")
    return safe_line(" ".join(pairs))

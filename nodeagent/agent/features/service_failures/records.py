"""The records that nodes exchange about failing services, and their size limits.

Consul holds the servers' list of failures (`FailureRecord`), and each node's reports on its tasks
(`NodeReports`). Only a manager knows the services and tasks, and only the node that ran a task
knows how its container ended. `SwarmSnapshot` combines both.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property
from typing import Annotated, Any, Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import is_secret_name, safe_line, shorten
from nodeagent.machine.model import FileStatus, JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.records.kv_keys import Name
from nodeagent.shared.service_state import Ages
from nodeagent.shared.swarm_listing import SwarmListing

EXPIRY_S = 600.0  # an older record is ignored

MAX_NUMBER = 2**32 - 1  # in a report

# Each node reads the servers' record in each round, so it has to be small.
MAX_FAILURES = 100
MAX_NODES = 20

MAX_REQUESTS = 40  # the answers are read in one transaction, for which Consul allows 64 keys
MAX_REQUESTS_PER_SERVICE = 8

MAX_REPORTS_BYTES = 131_072
ENGINE_LOG_LINES = 1000  # that are searched for the errors of tasks
MAX_FINDINGS = 100  # in a node's own diagnosis
MAX_EXAMINED = 8  # ports, subnets, volumes or paths, each for one task
FULL_PERCENT = 98

MAX_INPUT_LENGTH = 4096  # the Engine's own limit on a health check's output (moby daemon/health.go)
MAX_QUOTE_LENGTH = 300


# -- The servers' record


@frozen_dataclass(kw_only=True)
class ReportRequest:
    """Asks a node about a task that has failed there."""

    service: Name
    version: int  # of the service
    node: Name
    signature: Name  # the same for all tasks that have failed in the same way: see publish.py
    task_id: Name
    container_id: Name  # "" if it had none
    # What the node should examine, in addition to the container's bind mounts.
    ports: tuple[Name, ...] = ()  # such as `80/tcp`
    subnets: tuple[Name, ...] = ()
    volumes: tuple[Name, ...] = ()


@frozen_dataclass(kw_only=True)
class FailureReason:
    """The part of an `Explanation` that all nodes may read."""

    kind: Name
    nodes: tuple[Name, ...] = ()
    waits_for: Name = ""


@frozen_dataclass(kw_only=True)
class ListedFailure:
    """The part of a `ServiceFailure` that all nodes may read."""

    service: Name
    service_id: Name = ""
    running_tasks: int = 0
    desired_tasks: int = 0
    reason: Annotated[FailureReason, json_records.Key("explanation")]
    severity: Literal["fail", "warn", "info"] = "fail"
    is_transient: bool = False
    is_mended_by_rollback: bool = False


@frozen_dataclass(kw_only=True)
class FailureRecord:
    """The servers' list of failing services, and their requests. If damaged, it counts as empty."""

    written_at: json_records.Seconds = 0.0  # since 1970
    failures: tuple[ListedFailure, ...] = ()
    requests: tuple[ReportRequest, ...] = ()
    #: For each failing service, digests of what has been written about it: see publish.py.
    published: Mapping[Name, tuple[Name, ...]] = field(default_factory=dict)
    # If not, it quotes errors, as in an old backup. Servers of 0.7.0 rewrite a record without it.
    has_only_names: bool = False

    def dump(self) -> str:
        return json_records.dump(replace(self, has_only_names=True))

    @classmethod
    def parse(cls, text: str) -> FailureRecord:
        return json_records.parse(cls, text) or cls()

    @property
    def service_names(self) -> set[str]:
        return {failure.service for failure in self.failures}

    def is_expired(self, now: float) -> bool:
        """Whether no server has confirmed it for too long."""
        return abs(now - self.written_at) > EXPIRY_S


# -- Task reports


@frozen_dataclass(kw_only=True)
class PortHolder:
    """What is listening on a node's port: a container, or else the programs of a unit."""

    port: int
    container: str = ""
    service: str = ""  # of that container
    unit: str = ""
    programs: str = ""  # separated by commas


@frozen_dataclass(kw_only=True)
class OverlappingNetwork:
    """A network of a node's Engine that overlaps a subnet of the task."""

    id: str
    name: str
    subnet: str
    overlaps: str  # a subnet of the task


@frozen_dataclass(kw_only=True)
class LocalVolume:
    """A volume of the driver `local`, as it exists on a node."""

    name: str
    options: str  # without passwords
    has_device: bool  # its data is stored elsewhere, and survives the volume's removal


@frozen_dataclass(kw_only=True)
class MountSource:
    """The file or directory behind one of a task's mounts."""

    source: str  # as in the spec: a path, or a volume's name
    path: str
    status: FileStatus

    @property
    def is_full(self) -> bool:
        return max(self.status.used_space_percent, self.status.used_inodes_percent) >= FULL_PERCENT


@frozen_dataclass(kw_only=True)
class TaskReport:
    """Details of a failed task that only its node knows.

    A worker writes this record to Consul, so all of it is untrusted.
    """

    task_id: str
    is_oom_killed: bool = False
    health_output: str = ""  # of the last health check that failed
    health_exit_code: int = 0
    pull_error: str = ""  # from the Engine's log; the task's own error is only "No such image"
    has_container: bool = False  # if not, the fields about it are empty
    program: str = ""  # that the container starts, without arguments
    is_bare_shell: bool = False  # the program is a shell with no arguments and no terminal
    user: str = ""  # from the service, or else from the image
    is_unhealthy: bool = False  # the health check has used up its retries
    has_passed_health_check: bool = False  # the most recent check, even if it came too late
    health_start_period_s: int = 0  # of the service or else of the image
    health_timeout_s: int = 0  # of the service or else of the image
    working_directory: str = ""  # of the service or else of the image
    health_address: str = ""  # the loopback address in the check's command: `localhost:80`
    # The TCP sockets of a task whose check had failed, as `0.0.0.0:80`; None if none was seen.
    listeners: tuple[str, ...] | None = None
    # The node's findings on what the request lists, with or without a container.
    port_holders: tuple[PortHolder, ...] = ()
    networks: tuple[OverlappingNetwork, ...] = ()
    volumes: tuple[LocalVolume, ...] = ()
    sources: tuple[MountSource, ...] = ()


@frozen_dataclass
class NodeReports:
    """A node's answers to the servers' requests."""

    by_signature: Mapping[str, TaskReport] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> NodeReports:
        """Parse untrusted text from a worker. A damaged record counts as empty."""
        parsed = json_records.parse(cls, text) if len(text) <= MAX_REPORTS_BYTES else None
        reports = parsed.by_signature if parsed else {}
        return cls({signature: bounded_report(each) for signature, each in reports.items()})


def bounded_report(report: TaskReport) -> TaskReport:
    """Return a report as it is stored: truncated, without secrets, and without the task's id."""
    bounded: TaskReport = _bounded(replace(report, task_id=""))
    return bounded


def _bounded(value: Any) -> Any:
    if value is None:
        return None
    if isinstance(value, str):
        return safe_line(value)
    if isinstance(value, tuple):
        return tuple(map(_bounded, value[:MAX_EXAMINED]))
    if isinstance(value, int):
        return value if abs(value) <= MAX_NUMBER else 0
    return replace(value, **{name: _bounded(member) for name, member in vars(value).items()})


@frozen_dataclass(kw_only=True)
class SwarmSnapshot:
    """The Swarm as a manager sees it, in the Engine's JSON so that it can be sent to a process."""

    now: float  # in s since 1970
    services: Sequence[JsonObject]  # all, with their numbers of tasks
    tasks: Sequence[JsonObject]  # at least all of suspect services, and the running ones of others
    nodes: Sequence[JsonObject]
    networks: Sequence[JsonObject] = ()  # the Swarm's networks
    reports: Mapping[str, TaskReport] = field(default_factory=dict)  # by the task's id
    # The last lines, by task id.
    log_lines: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def ages(self) -> Ages:
        return Ages(self.now)

    @cached_property
    def swarm(self) -> SwarmListing:
        """The parsed objects. The nodes are sorted by name, and each has one."""
        nodes = [
            replace(node, name=node.name or node.id) for node in map(SwarmNode.from_api, self.nodes)
        ]
        nodes.sort(key=lambda node: (node.name, node.id))
        tasks = {task.id: task for task in map(SwarmTask, self.tasks)}
        services = [SwarmService(each) for each in self.services]
        return SwarmListing(services, list(tasks.values()), nodes, self.networks)


@frozen_dataclass
class ExplanationRequest:
    """The input of the command `explain-failures`, whose output is a `FailureRecord`."""

    services: Sequence[str]  # the names of the services to explain
    state: SwarmSnapshot


def options_text(options: JsonObject) -> str:
    """Return a volume's options without passwords, to be shown and compared."""
    pairs = []
    for key, value in sorted(options.items()):
        items = re.split("(?<!,),(?!,)", str(value))  # CIFS doubles a password's comma
        kept = [item for item in items if not is_secret_name(item.rpartition("=")[0])]
        pairs.append(f"{key}={','.join(kept)}")
    return safe_line(" ".join(pairs))


# -- Quoting errors


def printable(text: str) -> str:
    """Return the beginning of a text as one line of printable characters, without secrets."""
    return safe_line(text[: 2 * MAX_INPUT_LENGTH], MAX_INPUT_LENGTH)


def excerpt(text: str, max_length: int = MAX_QUOTE_LENGTH) -> str:
    """Return both ends of a long error, which begins with what failed and ends with why."""
    if len(text) <= max_length:
        return text
    end = text[-max_length // 2 :].partition(" ")[2]
    return f"{shorten(text, max_length // 2)} {end}".strip()

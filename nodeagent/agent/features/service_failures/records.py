"""What nodes exchange about failing services: the records in Consul, and their limits."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from typing import Annotated, Any, Literal

from nodeagent.core import json_records, json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import is_secret_name, safe_line, shorten
from nodeagent.machine.model import FileStatus, JsonObject
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.kv_keys import Name

# -- The two records in Consul: the servers' list of failures, and each node's reports on tasks.

EXPIRY_S = 600.0  # after which nobody believes a record

MAX_NUMBER = 2**32 - 1  # in a report

# Each node reads the servers' record in each round, so it has to be small.
MAX_FAILURES = 100
MAX_NODES = 20

MAX_REQUESTS = 40  # the answers are read in one transaction, for which Consul allows 64 keys
MAX_REQUESTS_PER_SERVICE = 8

MAX_REPORTS_BYTES = 131_072
ENGINE_LOG_LINES = 1000  # that are searched for the errors of tasks
MAX_FINDINGS = 100  # in a node's own diagnosis
MAX_EXAMINED = 8  # things of each kind, for one task

MAX_INPUT_LENGTH = 4096  # the Engine's own limit on a health check's output (moby daemon/health.go)
MAX_QUOTE_LENGTH = 300


@frozen_dataclass(kw_only=True)
class ReportRequest:
    """Asks a node about a task that has failed there."""

    service: Name
    version: int  # of the service
    node: Name
    signature: Name  # the same for all tasks that have failed in the same way: see publish.py
    task_id: Name
    container_id: Name  # "" if it had none
    # What the node is to examine, besides the bind mounts of that container.
    ports: tuple[Name, ...] = ()  # such as `80/tcp`
    subnets: tuple[Name, ...] = ()
    volumes: tuple[Name, ...] = ()


@frozen_dataclass(kw_only=True)
class FailureReason:
    """The part of an `Explanation` that all nodes may know."""

    kind: Name
    nodes: tuple[Name, ...] = ()
    waits_for: Name = ""


@frozen_dataclass(kw_only=True)
class ListedFailure:
    """The part of a `ServiceFailure` that all nodes may know."""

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
    """What the servers have written. A damaged record counts as empty."""

    written_at: json_records.Seconds = 0.0  # since 1970
    failures: tuple[ListedFailure, ...] = ()
    requests: tuple[ReportRequest, ...] = ()
    #: For each failing service, digests of what has been written about it: see publish.py.
    published: Mapping[Name, tuple[Name, ...]] = field(default_factory=dict)
    has_only_names: bool = False  # if not, it is from an earlier release, and quotes errors

    def dump(self) -> str:
        """Return the record, with the two sentences without which earlier releases ignore it."""
        data = kv_keys.to_json(replace(self, has_only_names=True))
        for failure in data["failures"]:
            reason = failure["explanation"]
            failure["symptom"] = "is not as its spec wants it"
            reason["cause"] = f"{reason['kind']}; nodeagent diagnose on a server says more"
        return json.dumps(data)

    @classmethod
    def parse(cls, text: str) -> FailureRecord:
        return json_records.parse(cls, text) or cls()

    @property
    def service_names(self) -> set[str]:
        return {failure.service for failure in self.failures}

    def is_expired(self, now: float) -> bool:
        """Whether no server has confirmed it for too long."""
        return abs(now - self.written_at) > EXPIRY_S


# -- What a manager and a node know about a failing service.
#
# Only a manager knows services and tasks, and only the node that ran a task knows how its container
# ended. `SwarmSnapshot` has both.


@frozen_dataclass(kw_only=True)
class PortHolder:
    """What listens on a port of a node: a container, or else the programs of a unit."""

    port: int
    container: str = ""
    service: str = ""  # of that container
    unit: str = ""
    programs: str = ""  # separated by commas


@frozen_dataclass(kw_only=True)
class OverlappingNetwork:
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
    health_address: str = ""  # on loopback, as the check's command names it: `localhost:80`
    # The TCP sockets of a task whose check had failed, as `0.0.0.0:80`; None if none was seen.
    listeners: tuple[str, ...] | None = None
    # What the node has of the things that the request names, with or without a container.
    port_holders: tuple[PortHolder, ...] = ()
    networks: tuple[OverlappingNetwork, ...] = ()
    volumes: tuple[LocalVolume, ...] = ()
    sources: tuple[MountSource, ...] = ()


@frozen_dataclass
class NodeReports:
    """What a node has answered."""

    by_signature: Mapping[str, TaskReport] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> NodeReports:
        """Read what root on a worker may have written. A damaged record counts as empty."""
        parsed = json_records.parse(cls, text) if len(text) <= MAX_REPORTS_BYTES else None
        reports = parsed.by_signature if parsed else {}
        return cls({signature: bounded_report(each) for signature, each in reports.items()})


def bounded_report(report: TaskReport) -> TaskReport:
    """Return a report as it is stored: short, without secrets, and valid for any like task."""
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
    state: SwarmSnapshot


def options_text(options: JsonObject) -> str:
    """Return a volume's options without passwords, to be shown and compared."""
    pairs = []
    for key, value in sorted(options.items()):
        items = re.split("(?<!,),(?!,)", str(value))  # CIFS doubles a password's comma
        kept = [item for item in items if not is_secret_name(item.rpartition("=")[0])]
        pairs.append(f"{key}={','.join(kept)}")
    return safe_line(" ".join(pairs))


# -- How many failing services, nodes and tasks are listed, asked about and examined.


# -- Makes the errors of other programs fit for a message.


def printable(text: str) -> str:
    """Return the beginning of a text as one line of printable characters, without secrets."""
    return safe_line(text[: 2 * MAX_INPUT_LENGTH], MAX_INPUT_LENGTH)


def excerpt(text: str, max_length: int = MAX_QUOTE_LENGTH) -> str:
    """Return both ends of a long error, which begins with what failed and ends with why."""
    if len(text) <= max_length:
        return text
    end = text[-max_length // 2 :].partition(" ")[2]
    return f"{shorten(text, max_length // 2)} {end}".strip()


# -- Reads the record of failing services that servers of release 0.2.0 write.


def parse_legacy_record(text: str) -> tuple[list[tuple[str, str, str]], dict[str, str]]:
    """Read `KvKeys.unschedulable_tasks`, which servers of 0.2.0 write; damaged counts as empty.

    Returns the node, service and error of each task that has left a node and runs nowhere, and the
    names of services with rejected tasks by their ids.
    """
    try:
        rows, names = json_text.parse(text)
        tasks = [(str(node), str(service), str(error)) for node, service, error, *_ in rows]
        return tasks, {id_: str(name) for id_, name in names.items()}
    except (ValueError, TypeError, AttributeError):
        return [], {}

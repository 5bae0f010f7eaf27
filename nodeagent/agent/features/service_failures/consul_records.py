"""The two records in Consul: the servers' list of failures, and each node's reports on tasks."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import field, replace
from typing import Annotated, Any, Literal

from nodeagent.agent.features.service_failures.explanation_input import TaskReport
from nodeagent.agent.features.service_failures.size_limits import MAX_EXAMINED, MAX_REPORTS_BYTES
from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.kv_keys import Name

EXPIRY_S = 600.0  # after which nobody believes a record

MAX_NUMBER = 2**32 - 1  # in a report


@frozen_dataclass(kw_only=True)
class ReportRequest:
    """Asks a node about a task that has failed there."""

    service: Name
    version: int  # of the service
    node: Name
    signature: Name  # the same for all tasks that have failed in the same way: see task_requests.py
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
    if isinstance(value, str):
        return safe_line(value)
    if isinstance(value, tuple):
        return tuple(map(_bounded, value[:MAX_EXAMINED]))
    if isinstance(value, int):
        return value if abs(value) <= MAX_NUMBER else 0
    return replace(value, **{name: _bounded(member) for name, member in vars(value).items()})

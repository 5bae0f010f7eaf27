"""The records from which `diagnose` knows that a service no longer accepts connections.

- `NodeListeners`: what listens in each task of a node, at `nodes/NODE/listeners`.
- `ServingHistory`: the services whose tasks have accepted connections, at `services/served`.
- `SilentServices`: those whose tasks no longer do, at `worker/silent-services`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field
from typing import Literal

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.shared.records.kv_keys import Name

MAX_TASKS = 500  # in a node's report
MAX_REPORT_BYTES = 262_144
MAX_PORTS = 8  # of a task, and of a service
MAX_START_S = 600
MAX_SERVICES = 2000  # in the history; Consul takes 512 KiB for a key
# Each node reads the silent services in each round, so that record has to be small.
MAX_SILENT_SERVICES = 50
MAX_SILENT_TASKS = 5  # of a service


@frozen_dataclass(kw_only=True)
class TaskListeners:
    """The TCP sockets on which a task listens."""

    service_id: str
    endpoints: tuple[str, ...] = ()  # such as `127.0.0.1:80`
    ports: tuple[int, ...] = ()  # on which it accepts connections from outside its container
    since: int = 0  # when `ports` last changed, or else when the task began; in s since 1970
    start_s: int = 0  # how long it took to open these ports

    @property
    def is_valid(self) -> bool:
        has_few_ports = max(len(self.ports), len(self.endpoints)) <= MAX_PORTS
        has_times = 0 <= self.since < 2**32 and 0 <= self.start_s <= MAX_START_S
        return has_few_ports and has_times and all(0 < port < 2**16 for port in self.ports)


@frozen_dataclass
class NodeListeners:
    """A node's report. It is untrusted: root on a worker can write it."""

    by_task: Mapping[str, TaskListeners] = field(default_factory=dict)  # by the task's id

    @classmethod
    def parse(cls, text: str) -> NodeListeners:
        """A damaged record counts as empty."""
        parsed = json_records.parse(cls, text) if len(text) <= MAX_REPORT_BYTES else None
        by_task = parsed.by_task if parsed else {}
        return cls({task_id: each for task_id, each in by_task.items() if each.is_valid})


@frozen_dataclass(kw_only=True)
class Served:
    """How a service's tasks last accepted connections."""

    definition: str  # a digest of their template, which may contain passwords
    ports: tuple[int, ...]
    tasks: int  # the most that did so at the same time; a standby replica may never listen
    start_s: int  # the longest time that one took to open its ports


@frozen_dataclass
class ServingHistory:
    """Only servers may read it."""

    by_service: Mapping[str, Served] = field(default_factory=dict)  # by the service's id


@frozen_dataclass(kw_only=True)
class SilentTask:
    """A running task that does not accept connections, although earlier tasks did."""

    id: Name
    container_id: Name
    node: Name
    since: int  # in s since 1970
    due_at: int  # until then it may still be starting


@frozen_dataclass(kw_only=True)
class SilentService:
    name: Name
    ports: tuple[int, ...]  # on which its tasks listened
    tasks: tuple[SilentTask, ...]
    serving_tasks: int  # how many others still accept connections
    #: Whether a restart keeps its data: yes, only if it is constrained to `home`, or no.
    restart: Literal["safe", "at-home", "leaves-data"] = "safe"
    home: Name = ""  # a host name
    overlaps_in_updates: bool = False  # so a restart would start a second writer


@frozen_dataclass
class SilentServices:
    services: tuple[SilentService, ...] = ()

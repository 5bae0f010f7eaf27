"""The result of a job, which its service keeps in a label when its tasks are gone."""

from __future__ import annotations

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.services import JOB_RESULT_LABEL, SwarmService


@frozen_dataclass
class JobLog:
    """The end of one task's log."""

    task: str  # the name of its container: SERVICE.SLOT.ID
    node: str
    text: str  # each line begins with its time, as with `docker logs --timestamps`
    is_cut: bool = False  # the task has written earlier lines too


@frozen_dataclass
class JobResult:
    """The value of JOB_RESULT_LABEL."""

    error: str = ""  # "" if it has succeeded
    completed: int = 0  # of the `wanted` tasks
    wanted: int = 0
    nodes: tuple[str, ...] = ()
    logs: tuple[JobLog, ...] = ()

    @classmethod
    def of(cls, service: SwarmService) -> JobResult | None:
        """Return None unless the service is retired."""
        if not service.is_retired:
            return None
        label = service.labels[JOB_RESULT_LABEL]
        return json_records.parse(cls, label) or cls("its result cannot be read")

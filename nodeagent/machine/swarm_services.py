"""The services of a native Swarm and their tasks, as a manager has them.

A service's spec stays the Engine's own JSON: whatever is written back has to have every field that
was read, also those of later Engines.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from nodeagent.machine import json_text
from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject

#: The label that a service has while its tasks are moved: see steps/tasks/marks.py.
MOVE_LABEL = "nodeagent.move"


@dataclass(frozen=True)
class SwarmService:
    """One entry of `GET /services`. Its specs may have passwords among their variables."""

    id: str
    version: int  # an update names it, and is refused if the service has changed since
    spec: JsonObject = field(repr=False)
    previous: JsonObject | None = field(default=None, repr=False)  # the Swarm's `PreviousSpec`
    update: str = ""  # updating | paused | completed | rollback_started | …; "": none since

    @classmethod
    def of(cls, entry: JsonObject) -> SwarmService:
        return cls(
            id=entry["ID"],
            version=entry["Version"]["Index"],
            spec=entry["Spec"],
            previous=entry.get("PreviousSpec"),
            update=section(entry, "UpdateStatus").get("State", ""),
        )

    @property
    def name(self) -> str:
        return str(self.spec["Name"])

    @property
    def versions(self) -> list[JsonObject]:
        """Its spec, and whatever `docker service rollback` may bring back.

        Once tasks have been moved, the Swarm's own previous spec only carries that in a label.
        """
        specs = [spec for spec in (self.spec, self.previous) if spec]
        carried = [(move_mark(spec) or {}).get("previous") for spec in specs]
        return [*specs, *filter(None, carried)]


def move_mark(spec: JsonObject) -> JsonObject | None:
    """Return what MOVE_LABEL of this spec says; None without one that can be read."""
    try:
        mark = json_text.parse(section(spec, "Labels").get(MOVE_LABEL, ""))
    except ValueError:
        return None
    return mark if isinstance(mark, dict) else None


@dataclass(frozen=True)
class SwarmTask:
    """One entry of `GET /tasks`.

    https://docs.docker.com/engine/swarm/how-swarm-mode-works/swarm-task-states/
    """

    service_id: str
    slot: int  # which replica it is; its successor has the same
    node_id: str  # "": the Swarm has found none for it yet
    state: str  # pending | preparing | starting | running | failed | rejected | …
    is_wanted: bool  # it is to run, now or soon
    error: str = ""  # why it has no node, or has failed
    changed_at: str = ""  # RFC 3339, in UTC
    spec: JsonObject = field(default_factory=dict, repr=False)  # the `TaskTemplate` it came from

    @classmethod
    def of(cls, entry: JsonObject) -> SwarmTask:
        status = entry["Status"]
        return cls(
            service_id=entry.get("ServiceID", ""),
            slot=entry.get("Slot", 0),
            node_id=entry.get("NodeID", ""),
            state=status["State"],
            is_wanted=entry["DesiredState"] in ("ready", "running"),
            error=status.get("Err", ""),
            changed_at=entry.get("UpdatedAt", ""),
            spec=entry.get("Spec") or {},
        )

    @property
    def is_running(self) -> bool:
        """Whether it runs and is to go on; with a health check, that has passed."""
        return self.is_wanted and self.state == "running"

"""The services of a native Swarm and their tasks, as a manager reports them.

A service's spec stays in the Engine's own JSON: an update has to send every field that was read,
including those that later Engines add.
"""

from __future__ import annotations

from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject


@frozen_dataclass
class SwarmService:
    """One entry of `GET /services`. Its specs may have passwords among their variables."""

    id: str
    version: int  # an update sends it, and is rejected if the service has changed since
    spec: JsonObject = field(repr=False)
    previous: JsonObject | None = field(default=None, repr=False)  # the Swarm's `PreviousSpec`
    update: str = ""  # updating | paused | completed | rollback_started | …; "": none since

    @classmethod
    def from_api(cls, entry: JsonObject) -> SwarmService:
        return cls(
            id=entry["ID"],
            version=entry["Version"]["Index"],
            spec=entry["Spec"],
            previous=entry.get("PreviousSpec"),
            update=nested_object(entry, "UpdateStatus").get("State", ""),
        )

    @property
    def name(self) -> str:
        return str(self.spec["Name"])

    @property
    def is_updating(self) -> bool:
        return self.update in ("updating", "rollback_started")

    @property
    def is_paused(self) -> bool:
        return self.update in ("paused", "rollback_paused")

    @property
    def is_rolled_back(self) -> bool:
        """Whether the last change of its spec was a rollback."""
        return self.update.startswith("rollback")

    @property
    def has_new_endpoint(self) -> bool:
        """Whether the last change of its spec has changed its ports or its endpoint mode."""
        return self.previous is not None and endpoint_settings(self.previous) != endpoint_settings(
            self.spec
        )


def endpoint_settings(spec: JsonObject) -> tuple[str, list[JsonObject]]:
    """Return a service's endpoint mode and its ports."""
    endpoint = nested_object(spec, "EndpointSpec")
    return endpoint.get("Mode") or "vip", endpoint.get("Ports") or []


def force_update_counter(spec: JsonObject) -> int:
    """Return the counter that `docker service update --force` increments."""
    return int(nested_object(spec, "TaskTemplate").get("ForceUpdate", 0))


def with_force_update(spec: JsonObject, value: int) -> JsonObject:
    return {**spec, "TaskTemplate": {**nested_object(spec, "TaskTemplate"), "ForceUpdate": value}}


@frozen_dataclass
class SwarmTask:
    """One entry of `GET /tasks`.

    https://docs.docker.com/engine/swarm/how-swarm-mode-works/swarm-task-states/
    """

    service_id: str
    slot: int  # which replica it is; the task that replaces it has the same slot
    node_id: str  # "" while it is not scheduled
    state: str  # pending | preparing | starting | running | failed | rejected | …
    is_wanted: bool  # its desired state is ready or running
    error: str = ""  # why it is not scheduled, or has failed
    changed_at: str = ""  # RFC 3339, in UTC
    spec: JsonObject = field(default_factory=dict, repr=False)  # the `TaskTemplate` it came from
    ports: tuple[JsonObject, ...] = ()  # those that it publishes in host mode

    @classmethod
    def from_api(cls, entry: JsonObject) -> SwarmTask:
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
            ports=tuple(nested_object(status, "PortStatus").get("Ports") or ()),
        )

    @property
    def force_update(self) -> int:
        return int(self.spec.get("ForceUpdate", 0))

    @property
    def constraints(self) -> list[str]:
        return list(nested_object(self.spec, "Placement").get("Constraints") or ())

    @property
    def is_running(self) -> bool:
        """Whether it runs and is desired to; if it has a health check, that has passed."""
        return self.is_wanted and self.state == "running"

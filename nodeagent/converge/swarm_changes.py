"""Changes of a native Swarm's services and nodes; `changes.py` says what holds for all changes.

Each names what was seen, and does nothing where somebody else has changed that since.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from nodeagent.machine.model import JsonObject, SwarmNode
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm_services import SwarmService


@dataclass(frozen=True)
class UpdateService:
    """Give a service another spec."""

    service: SwarmService
    spec: JsonObject = field(repr=False)
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.engine.swarm_update(self.service, self.spec)


@dataclass(frozen=True)
class SetSwarmNode:
    """Give a node its availability and all its labels in one go."""

    node: SwarmNode
    availability: str
    labels: Mapping[str, str]
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.engine.swarm_set(self.node, self.availability, self.labels)

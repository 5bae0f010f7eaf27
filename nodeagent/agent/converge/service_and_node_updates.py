"""Changes to a native Swarm's services and nodes; `changes.py` says what holds for all changes.

Each has the version that was observed, and does nothing if somebody else has changed the object
since.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import field

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService

log = logging.getLogger(__name__)


@frozen_dataclass
class UpdateService:
    """Give a service another spec, or with None roll it back.

    If the Swarm refuses, that is recorded, so that it is not tried again with this version of the
    service and holds up no other change.
    """

    service: SwarmService
    spec: JsonObject | None = field(repr=False)
    reason: str
    refusal_key: str  # in Consul's KV, for the service's version and the Swarm's error

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        refusal = host.engine.swarm_update_service(self.service, self.spec)
        if refusal:
            log.warning("cannot %s: %s", self.reason, refusal)
            host.consul.transact(Op("set", self.refusal_key, f"{self.service.version} {refusal}"))


@frozen_dataclass
class SetSwarmNode:
    """Set a node's availability and all its labels in one update."""

    node: SwarmNode
    availability: str
    labels: Mapping[str, str]
    reason: str
    is_forced: bool = False  # drain it even if services have data there

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.engine.swarm_set_node(self.node, self.availability, self.labels)

"""The changes that a deployment makes. Each first confirms that the command still has its lock.

A command that was suspended, or cut off from Consul, may have lost its lock to a colleague's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.target import (
    AnonymousVolume,
    DeployTarget,
    LabelUpdate,
    ObjectRequest,
    SendResult,
    ServiceRequest,
)
from nodeagent.machine.swarm.nodes import SwarmNode


@frozen_dataclass
class LockedChanges:
    """Its methods are those of `DeployTarget`. They also raise RefusedError if the lock is lost."""

    target: DeployTarget
    confirm_lock: Callable[[], None]

    def send(
        self, objects: Sequence[ObjectRequest], services: Sequence[ServiceRequest]
    ) -> SendResult:
        self.confirm_lock()
        return self.target.send(objects, services)

    def label_nodes(self, updates: Sequence[LabelUpdate]) -> SendResult:
        self.confirm_lock()
        return self.target.label_nodes(updates)

    def remove(
        self,
        kind: str,
        names: Sequence[str],
        node: SwarmNode | None = None,
        report: Callable[[str], None] = lambda _name: None,
    ) -> None:
        """Remove all of them in their order; `report` receives the name of each that is gone."""
        while names:
            self.confirm_lock()
            result = self.target.remove(kind, names, node)
            for name in names[: result.count]:
                report(name)
            names = names[result.count :]
            if result.error:
                raise HostError("remove the", f"{kind} {names[0]}", one_line(result.error))

    def scale_to_zero(self, service: str) -> None:
        self.confirm_lock()
        self.target.scale_to_zero(service)

    def make_directories(self, node: SwarmNode, paths: Collection[str]) -> None:
        self.confirm_lock()
        self.target.make_directories(node, paths)

    def hold_volume(self, node: SwarmNode, volume: AnonymousVolume) -> None:
        self.confirm_lock()
        self.target.hold_volume(node, volume)

    def carry_volume(
        self, node: SwarmNode, volume: AnonymousVolume, name: str, labels: Mapping[str, str]
    ) -> None:
        self.confirm_lock()
        self.target.carry_volume(node, volume, name, labels)

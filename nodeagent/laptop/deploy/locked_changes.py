"""The changes that a deployment makes. Each first confirms that the command still has its lock.

A command that was suspended, or cut off from Consul, may have lost its lock to a colleague's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.target import (
    AnonymousVolume,
    DeployTarget,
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

    def run(self, script: str) -> None:
        self.confirm_lock()
        self.target.run(script)

    def run_docker(self, *words: str) -> None:
        self.confirm_lock()
        self.target.run_docker(*words)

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

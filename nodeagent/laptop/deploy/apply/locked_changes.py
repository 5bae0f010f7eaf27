"""The changes that a deployment makes. Each first confirms that the command still has its lock.

A command that was suspended, or cut off from Consul, may have lost its lock to a colleague's.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from nodeagent.core.advice import Say
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.on_node import LabelUpdate, ObjectRequest, SendResult, ServiceRequest
from nodeagent.laptop.deploy.target import DeployTarget
from nodeagent.machine.docker.data_on_node import AnonymousVolume
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import backed_up_services
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes.locks import Claim, DataLock


@contextlib.contextmanager
def locked(
    target: DeployTarget,
    keys: KvKeys,
    claim: Claim,
    *,
    clock: Clock,
    say: Say,
    timeout_s: float,
    has_data: bool,
) -> Iterator[LockedChanges]:
    """Hold the lock until the block ends.

    Services without data can be changed while Consul is down, since that may be the fix.
    """
    lock = DataLock(target.consul(is_patient=has_data), keys, clock, claim)
    changes = LockedChanges(target, keys, lock.confirm)
    with contextlib.ExitStack() as held:
        try:
            held.enter_context(lock.held(say, timeout_s))
        except HostError:
            if has_data:
                raise
            say("Continuing without a lock, because Consul does not answer.")
            changes = LockedChanges(target, keys, confirm_lock=lambda: None)
        lock.consul = target.consul(is_patient=True)  # an election must not end it
        yield changes


@frozen_dataclass
class LockedChanges:
    """Its methods are those of `DeployTarget`. They also raise RefusedError if the lock is lost."""

    target: DeployTarget
    keys: KvKeys
    confirm_lock: Callable[[], None]

    def send(
        self, objects: Sequence[ObjectRequest], services: Sequence[ServiceRequest]
    ) -> SendResult:
        def send_from(start: int) -> SendResult:
            return self.target.send(objects[start:], services[max(start - len(objects), 0) :])

        return self._in_batches(send_from, len(objects) + len(services))

    def label_nodes(self, updates: Sequence[LabelUpdate]) -> SendResult:
        return self._in_batches(lambda at: self.target.label_nodes(updates[at:]), len(updates))

    def remove(
        self,
        kind: str,
        names: Sequence[str],
        node: SwarmNode | None = None,
        report: Callable[[str], None] = lambda _name: None,
    ) -> None:
        """Remove all of them in their order; `report` receives the name of each that is gone."""

        def remove_from(start: int) -> SendResult:
            result = self.target.remove(kind, names[start:], node)
            for name in names[start : start + result.count]:
                report(name)
            return result

        result = self._in_batches(remove_from, len(names))
        if result.error:
            raise HostError("remove the", f"{kind} {names[result.count]}", one_line(result.error))

    def remove_services(self, services: Sequence[SwarmService], whole_stack: str = "") -> None:
        """Remove services, so that `diagnose` reports neither them nor `whole_stack` as lost."""
        names = {service.name for service in services if not service.is_job}

        def is_removed(name: str, stack: str) -> bool:
            return name in names or (stack != "" and stack == whole_stack)

        if names or whole_stack:
            self.confirm_lock()
            consul = self.target.consul(is_patient=True)
            backed_up_services.forget(consul, self.keys, is_removed)
        self.remove("service", [service.id for service in services])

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

    def _in_batches(self, batch_from: Callable[[int], SendResult], total: int) -> SendResult:
        """Repeat a call that makes only the first few changes, until all are made or one fails."""
        count, error = 0, ""
        while count < total and not error:
            self.confirm_lock()
            result = batch_from(count)
            count, error = count + result.count, result.error
        return SendResult(count, error)

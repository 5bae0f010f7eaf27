"""The record of the services that the Swarm should have, by which `diagnose` notices their loss.

Each cluster backup adds its services, and a command of ours takes a service out before it removes
it. So a recorded service that the Swarm lacks was removed by something else. The record is in
Consul, because a Swarm that loses its state also loses any record that it contains.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import field

from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.volumes.locks import LockStore, claims_in

MIN_VANISHED = 3  # fewer services, or less than half, are taken as everyday work with `docker`
MAX_ATTEMPTS = 5  # to write the record while others write it too

Stacks = Mapping[str, str]  # each service's stack by the service's name; "" for none


@frozen_dataclass
class BackedUpServices:
    """The value of `KvKeys.backed_up_services`."""

    # By the name of the newest backup that has them.
    by_backup: Mapping[str, Stacks] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> BackedUpServices:
        return json_records.parse(cls, text) or cls()

    def vanished(self, present: Collection[str]) -> dict[str, Stacks]:
        """Return the missing services of each backup that has lost many; `present` are names."""
        by_backup: dict[str, Stacks] = {}
        for backup, stacks in self.by_backup.items():
            missing = {name: stack for name, stack in stacks.items() if name not in present}
            if len(missing) >= max(MIN_VANISHED, len(stacks) / 2):
                by_backup[backup] = missing
        return by_backup

    def without(self, is_dropped: Callable[[str, str], bool]) -> BackedUpServices:
        """Return the record without some services; `is_dropped` receives a name and a stack."""
        by_backup = {}
        for backup, stacks in self.by_backup.items():
            if kept := {name: it for name, it in stacks.items() if not is_dropped(name, it)}:
                by_backup[backup] = kept
        return BackedUpServices(by_backup)


def of_backup(backup: str, services: Iterable[SwarmService]) -> BackedUpServices:
    """Return the record of one backup, without jobs and one-off services, which agents remove."""
    stacks = {each.name: each.stack for each in services if not (each.is_job or each.is_one_off)}
    return BackedUpServices({backup: stacks} if stacks else {})


def read(consul: LockStore, keys: KvKeys) -> BackedUpServices:
    key = keys.backed_up_services
    return BackedUpServices.parse(consul.get(key).get(key, ABSENT).value)


def add_backup(host: Host, keys: KvKeys, backup: str, services: Iterable[SwarmService]) -> None:
    """Record a new backup's services; raises HostError.

    Vanished services stay recorded with their earlier backup. A locked stack is left as it is
    recorded, because the command may be about to remove its services.
    """
    new = of_backup(backup, services)

    def with_backup(record: BackedUpServices) -> BackedUpServices:
        claims = claims_in(keys, host.consul.get(keys.data_locks))
        locked = {stack for claim in claims for stack in claim.stacks}
        present = {service.name for service in host.engine.swarm_services()}
        added = new.without(lambda name, stack: name not in present or (stack or name) in locked)
        kept = present.union(*record.vanished(present).values())
        kept -= set(added.by_backup.get(backup, ()))
        earlier = record.without(lambda name, _stack: name not in kept)
        return BackedUpServices({**earlier.by_backup, **added.by_backup})

    _update(host.consul, keys, with_backup)


def forget(consul: LockStore, keys: KvKeys, is_removed: Callable[[str, str], bool]) -> None:
    """Take services out of the record, by name or stack; raises HostError."""
    _update(consul, keys, lambda record: record.without(is_removed))


def _update(
    consul: LockStore, keys: KvKeys, modify: Callable[[BackedUpServices], BackedUpServices]
) -> None:
    key = keys.backed_up_services
    for _ in range(MAX_ATTEMPTS):
        entry = consul.get(key).get(key, ABSENT)
        record = BackedUpServices.parse(entry.value)
        modified = modify(record)
        if modified == record:
            return
        if consul.transact(Op("cas", key, json_records.dump(modified), index=entry.index)):
            return
    raise HostError("write", key, "others keep changing it")

"""The locks in Consul that let one command at a time change a volume or a stack.

A command writes one key, which lists everything that it claims, and holds it with a session. Every
transaction that takes a lock also changes `KvKeys.data_lock_serial`, so two commands cannot both
succeed on the basis of the same reading.

A claim also lists the nodes that its command needs. Both this lock and the maintenance lock are
taken first and compared with the other one afterwards, so at least one of two holders notices the
other, and waits.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import HOUR_S, format_duration
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Entries, Op
from nodeagent.machine.process import threads
from nodeagent.machine.protocols import Clock
from nodeagent.shared.maintenance_lock import MaintenanceLock
from nodeagent.shared.records.kv_keys import KvKeys, records_below
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.shared.records.volume_records import VolumeRestore

TTL_S = 30  # the lock of a killed command lasts for this long, or up to twice as long
RENEW_INTERVAL_S = 8.0
POLL_S = 2.0
MAX_RELEASED_KEYS = 20  # of killed commands, that one transaction deletes
#: Claimed like a volume by a command that starts a writer on a path. Only the nodes know whether
#: two paths are one directory, and they are asked under the lock.
ANY_NEW_PATH = "/"


class LockStore(Protocol):
    """Consul, on this server or over SSH. All methods raise HostError."""

    def get(self, *prefixes: str) -> Entries: ...
    def transact(self, *ops: Op) -> bool: ...
    def create_session(self, name: str, ttl_s: int) -> str: ...
    def renew_session(self, session: str) -> bool: ...
    def destroy_session(self, session: str) -> None: ...


class StillLocked(RefusedError):
    """Another command has kept its lock until the timeout."""

    exit_code = Exit.WAITING


@frozen_dataclass
class Claim:
    """What one command locks: the value of its key."""

    command: str  # such as `move shop_db worker2`
    owner: str  # who runs it, and since when
    stacks: tuple[str, ...] = ()  # a service without a stack is listed by its own name
    volumes: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()  # that must stay in service, including the command's own server

    def __str__(self) -> str:
        return one_line(f"`{self.command[:100]}` ({self.owner[:100]})")

    def covers(self, other: Claim) -> bool:
        """Whether this claim contains everything that the other one does."""
        pairs = (
            (self.stacks, other.stacks),
            (self.volumes, other.volumes),
            (self.nodes, other.nodes),
        )
        return all(set(own).issuperset(needed) for own, needed in pairs)

    def shared_with(self, other: Claim) -> list[str]:
        """Return the stacks and volumes that both claims contain, as they are printed."""
        stacks = [f"stack {name}" for name in self.stacks if name in other.stacks]
        volumes = [name for name in self.volumes if name in other.volumes]
        named = [f"volume {name}" for name in volumes if name != ANY_NEW_PATH]
        return [*stacks, *named] or ["new bind mounts" for _ in volumes]


@dataclass
class DataLock:
    """One command's lock. Its methods raise HostError if Consul does not answer."""

    consul: LockStore
    keys: KvKeys
    clock: Clock
    claim: Claim
    _session: str = field(default="", init=False)

    @contextlib.contextmanager
    def held(self, say: Callable[[str], None], timeout_s: float = HOUR_S) -> Iterator[DataLock]:
        """Wait for the lock, and keep it during a `with` block; raises StillLocked.

        Read everything that the change depends on inside the block.
        """
        try:
            self._wait(self._try_to_take, say, timeout_s)
            with threads.repeating(self._renew, RENEW_INTERVAL_S):
                yield self
        finally:
            with contextlib.suppress(HostError):  # it expires in any case
                self._release()

    def wait_for_others(self, say: Callable[[str], None], timeout_s: float = HOUR_S) -> bool:
        """Wait, without taking the lock, until no other command has it; raises StillLocked.

        A plan that is made afterwards is not outdated from the start. Returns whether it waited.
        """
        return self._wait(
            lambda: self._rival(self.consul.get(self.keys.data_locks)), say, timeout_s
        )

    def confirm(self) -> None:
        """Raise RefusedError if the lock has expired; call this before each change."""
        if not self.consul.renew_session(self._session):
            raise self._lost_error()

    def transact(self, *ops: Op) -> bool:
        """Run a transaction only if the lock is still held; return False if its own checks fail."""
        if self.consul.transact(self._lock_op(), *ops):
            return True
        self.confirm()
        return False

    def _wait(
        self, attempt: Callable[[], str], say: Callable[[str], None], timeout_s: float
    ) -> bool:
        """Repeat an attempt until it returns no obstacle; return whether there was any."""
        shown = ""
        for _ in polling.attempts(self.clock, interval_s=POLL_S, timeout_s=timeout_s):
            obstacle = attempt()
            if not obstacle:
                return bool(shown)
            if obstacle != shown:
                say(f"Waiting, because {obstacle}.")
            shown = obstacle
        raise StillLocked(
            f"nothing was changed in {format_duration(timeout_s)}, because {shown}: run this "
            "again when that has ended"
        )

    def _try_to_take(self) -> str:
        """Take the lock and return ""; or else return what prevents that."""
        while not self._session:
            entries = self.consul.get(self.keys.data_locks)
            if rival := self._rival(entries):
                return rival
            self._take(entries)
        outage = self._outage()
        if outage:  # its holder may be waiting for this lock
            self._release()
        return outage

    def _rival(self, entries: Entries) -> str:
        """Describe the command that has locked a part of the claim; "" for none."""
        for other in claims_in(self.keys, entries):
            if names := self.claim.shared_with(other):
                return f"{other} has locked {one_line(names[0])}"
        return ""

    def _take(self, entries: Entries) -> None:
        """Take the lock, unless another command has taken one since these entries were read."""
        serial_key = self.keys.data_lock_serial
        released = [key for key in entries if key != serial_key and not entries[key].session]
        ops = [Op("delete", key) for key in released[:MAX_RELEASED_KEYS]]
        self._session = self.consul.create_session(self.keys.data_locks, TTL_S)
        serial = Op("cas", serial_key, self._session, index=entries.get(serial_key, ABSENT).index)
        if not self.consul.transact(serial, *ops, self._lock_op()):
            self._release()

    def _outage(self) -> str:
        """Describe the maintenance that is taking one of the claim's nodes down; "" for none.

        An update that only waits for services, or that is overdue, may need this command's fix.
        """
        if not self.claim.nodes:
            return ""
        keys = self.keys
        lock = MaintenanceLock.among(keys, self.consul.get(keys.restart_lock, keys.update_slot))
        slot = UpdateSlot.parse(lock.slot_entry.value)
        if slot.phase == "return" or slot.problem:
            lock = MaintenanceLock(keys, lock.entry)
        return next((str(each) for each in lock.holders if each.node in self.claim.nodes), "")

    def _lock_op(self) -> Op:
        key = f"{self.keys.data_locks}{self._session}"
        return Op("lock", key, json_records.dump(self.claim), session=self._session)

    def _renew(self) -> None:
        with contextlib.suppress(HostError):  # a new leader restarts the session's TTL
            self.consul.renew_session(self._session)

    def _release(self) -> None:
        """Destroy the session. The next command that takes a lock deletes the key."""
        session, self._session = self._session, ""
        if session:
            self.consul.destroy_session(session)

    def _lost_error(self) -> RefusedError:
        return RefusedError(
            "this command could not reach Consul for too long, and has lost its lock: run it again"
        )


def claims_in(keys: KvKeys, entries: Entries) -> list[Claim]:
    """Return the claims of the commands that are running now."""
    held = {key: entry for key, entry in entries.items() if entry.session}
    return list(records_below(held, keys.data_locks, Claim))


def prefixes_of_users(keys: KvKeys) -> tuple[str, ...]:
    """Return the prefixes of the keys that `nodes_in_use` needs. Only servers can read them."""
    return keys.data_locks, keys.volume_restore("")


def describe_use(node: str, volumes: Iterable[str], *, is_move: bool) -> str:
    work = f"{'move' if is_move else 'restore'} of {' and '.join(volumes)}"
    return one_line(f"the {work} is using {node}")


def nodes_in_use(keys: KvKeys, entries: Entries) -> dict[str, str]:
    """Return a message for each node that a move or a restore is using, by the node's name.

    The agents continue these after their command has been killed, so their records count too. A
    restore that keeps failing does not, because maintenance may be what repairs its node.
    """
    messages = {}
    for restore in records_below(entries, keys.volume_restore(""), VolumeRestore):
        if restore.is_running and not restore.error:
            for node in filter(None, (restore.node, restore.source)):
                messages[node] = describe_use(node, restore.names, is_move=restore.is_move)
    for claim in claims_in(keys, entries):
        for node in claim.nodes:
            messages[node] = one_line(f"{claim} is using {node}")
    return messages

"""A node's part in the backups: it copies what it lacks, takes one in its turn, and sends them.

All of it can be killed at any point. A file gets its name when it is whole, and Consul hears of it
after that.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import fetch_from_servers
from nodeagent.errors import HostError
from nodeagent.features.backups import create, retention
from nodeagent.machine.backup_tools import BackupTools
from nodeagent.machine.model import ABSENT, Entry, Op
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.records import backup_records
from nodeagent.steps.records.backup_records import Claim, Failure, Index, Stored
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.node_traits import Traits

log = logging.getLogger(__name__)

KEEPERS = 2  # workers that keep copies
COMMAND_S = 3600.0  # for each of the owner's
CLAIM_S = 3 * COMMAND_S  # after which a server is taken to have forgotten its claim
MAX_WORDS = 300  # characters of a failure


@dataclass(frozen=True)
class Keeper:
    """Whoever calls it has paths.BACKUP_LOCK."""

    spec: NodeSpec
    host: Host
    tools: BackupTools

    def do_what_is_due(self) -> None:
        """Raises HostError when Consul fails; other failures are written there."""
        if self.host.files.exists(paths.BACKUP_WORK):  # of one that was killed, as is its claim
            with self._claiming(""):
                pass
        self.copy()
        index = self.index()
        if retention.is_to_take(self.spec, self._node, index, self.host.clock.now()):
            with contextlib.suppress(HostError):
                self.take(unless_newer_than=index.taken_at)
        self.send()

    def index(self) -> Index:
        return Index.parse(self._entry(self._keys.backup_index).value)

    def copy(self) -> None:
        """Get the backups that this node lacks from the servers, and remove the old ones."""
        host = self.host
        index = self.index()
        here = host.files.names(paths.BACKUPS)
        if not retention.is_keeper(self.spec, self._node, index):
            for name in retention.spare_copies(index, here):
                host.files.remove(paths.BACKUPS / name)
            return
        host.files.make_private_directory(paths.BACKUPS)
        servers = [each.address for each in host.consul.members() if each.server and each.alive]
        for backup in retention.to_copy(self.spec, index, here):
            if host.files.free_bytes(paths.BACKUPS) < backup.size + paths.SPARE_BYTES:
                log.warning("no room for %s in %s", backup.name, paths.BACKUPS)
                continue
            try:
                path = paths.BACKUPS / backup.name
                fetch_from_servers(host, servers, backup.sha256, path, lambda: None)
            except HostError as error:
                log.warning("%s", error)
        self._remove_old()

    def take(self, unless_newer_than: float | None = None) -> Stored | None:
        """Take a backup, and return it; None if another server is at work, or has just taken one.

        Raises HostError, which the cluster hears of, too.
        """
        id_ = secrets.token_hex(8)
        with self._claiming(id_) as is_ours:
            if not is_ours or unless_newer_than not in (None, self.index().taken_at):
                return None
            try:
                return self._take(id_)
            except HostError as error:
                self._note(self._node, str(error))
                raise

    def _lasting_workers(self) -> list[str]:
        """Return those that can keep copies: a disposable one would take them along."""
        members = self.host.consul.members()
        keys = Keys(self.spec.key_prefix)
        entries = self.host.consul.get(keys.prefix)
        workers = []
        for name in [each.name for each in members if each.alive and not each.server]:
            traits = Traits.parse(entries.get(keys.traits(name), ABSENT).value)
            if traits is None or not traits.is_disposable:
                workers.append(name)
        return workers

    def _take(self, id_: str) -> Stored:
        files = self.host.files
        for directory in (paths.BACKUPS, create.OWNERS):
            files.make_private_directory(directory)
        trouble = self._run_owners(self.spec.backups.before, create.OWNERS)
        if trouble:  # half a dump is not to be taken for one; the rest is worth a backup
            files.remove_tree(create.OWNERS)
        new = create.take(self.spec, self.host, self.tools, id_)
        self._remove_old()
        failures = {retention.BEFORE: self._failure(trouble)} if trouble else {}
        workers = self._lasting_workers()

        def with_new(index: Index) -> Index:
            known = {each.name: each for each in (*index.backups, new)}
            workers.sort(key=lambda name: (name not in index.keepers, name))
            return replace(
                index,
                backups=tuple(self._stored_here(known)),
                taken_at=retention.taken_at(new.name) or 0.0,
                keepers=tuple(workers[:KEEPERS]),
                failures=failures,
            )

        self._update(with_new)
        return new

    def _stored_here(self, known: dict[str, Stored]) -> Iterator[Stored]:
        """Yield this node's backups; one that Consul has forgotten is read for its digest."""
        for name in retention.backups_among(self.host.files.names(paths.BACKUPS)):
            path = paths.BACKUPS / name
            backup = known.get(name) or Stored(name, self.tools.digest(path), self.tools.size(path))
            if name.endswith(retention.ending(backup.sha256)):
                yield backup

    def send(self) -> Index:
        """Give what has not left the cluster to the owner's command; return the new index."""
        if self._to_send():
            with self._claiming("") as is_ours:
                for backup in self._to_send() if is_ours else ():
                    path = paths.BACKUPS / backup.name
                    trouble = self._run_owners(self.spec.backups.send, path)
                    if trouble:
                        self._note(retention.SEND, trouble)
                        break
                    self._update(functools.partial(_with_sent, backup))
        return self.index()

    def _to_send(self) -> list[Stored]:
        here = self.host.files.names(paths.BACKUPS)
        return retention.to_send(self.spec, self.index(), here, self.host.clock.now())

    def _run_owners(self, command: str | None, path: Path) -> str:
        """Return why the owner's command has failed; "" if it has not, or if there is none."""
        try:
            if command:
                self.tools.run_owners(command, path, COMMAND_S)
        except HostError as error:
            return error.cause
        return ""

    def _remove_old(self) -> None:
        names = retention.backups_among(self.host.files.names(paths.BACKUPS))
        now = self.host.clock.now()
        # One from the future was taken by a wrong clock, and must not push out those of today.
        names = [name for name in names if (retention.taken_at(name) or 0) < now + CLAIM_S]
        sizes = {name: self.tools.size(paths.BACKUPS / name) for name in names}
        for name in sizes.keys() - retention.kept(sizes, self.spec.backups.size_bytes):
            self.host.files.remove(paths.BACKUPS / name)

    @contextlib.contextmanager
    def _claiming(self, id_: str) -> Iterator[bool]:
        """Hold the cluster's claim, with an empty BACKUP_WORK; yield False if another has it."""
        consul, files = self.host.consul, self.host.files
        key = self._keys.backup_claim
        now = self.host.clock.now()
        entry = self._entry(key)
        other = Claim.parse(entry.value)
        living = {each.name for each in consul.members() if each.alive} - {self._node}
        is_held = other.work and other.node in living and abs(now - other.since) < CLAIM_S
        own = backup_records.dump(Claim("backup", self._node, id_, now))
        files.remove_tree(paths.BACKUP_WORK)
        files.make_private_directory(paths.BACKUP_WORK)
        try:
            yield not is_held and consul.transact(Op("cas", key, own, index=entry.index))
        finally:
            entry = self._entry(key)
            if entry.value == own:
                consul.transact(Op("cas", key, backup_records.dump(Claim()), index=entry.index))
            files.remove_tree(paths.BACKUP_WORK)

    def _note(self, name: str, words: str) -> None:
        log.warning("%s: %s", name, words)
        failure = self._failure(words)
        self._update(lambda index: replace(index, failures={**index.failures, name: failure}))

    def _failure(self, words: str) -> Failure:
        return Failure(self.host.clock.now(), words[:MAX_WORDS])

    def _update(self, changed: Callable[[Index], Index]) -> None:
        """Change the index; only who has the claim does."""
        value = backup_records.dump(changed(self.index()))
        self.host.consul.transact(Op("set", self._keys.backup_index, value))

    def _entry(self, key: str) -> Entry:
        return self.host.consul.get(key).get(key, ABSENT)

    @property
    def _keys(self) -> Keys:
        return Keys(self.spec.key_prefix)

    @property
    def _node(self) -> str:
        return self.host.network.hostname()


def _with_sent(sent: Stored, index: Index) -> Index:
    backups = [replace(each, is_sent=True) if each == sent else each for each in index.backups]
    failures = {name: failure for name, failure in index.failures.items() if name != retention.SEND}
    sent_at = max(index.sent_at, retention.taken_at(sent.name) or 0.0)
    return replace(index, backups=tuple(backups), sent_at=sent_at, failures=failures)

"""The backup job of a node: it copies the backups that it lacks, takes new ones, and sends them.

Only one server at a time takes or sends backups. The job can be killed at any point: a file gets
its final name when it is complete, and is recorded in Consul only after that.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import secrets
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from nodeagent.agent.converge.changes import fetch_from_servers
from nodeagent.agent.features.backups import (
    retention,
    saved_state,
    schedule_and_retry,
    shared_index,
    take_backup,
)
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import ABSENT, Entry, Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_names
from nodeagent.shared.records import backup_records
from nodeagent.shared.records.backup_records import (
    BackupClaim,
    BackupFailure,
    BackupIndex,
    StoredBackup,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import Traits
from nodeagent.spec.keys import SEND_TO_RESTIC
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

REPLICA_HOLDERS = 2  # how many workers store copies, in addition to all servers
COMMAND_TIMEOUT_S = 3600.0  # for `backups.before` and `backups.send`
CLAIM_TIMEOUT_S = 3 * COMMAND_TIMEOUT_S  # after which a claim counts as abandoned


@frozen_dataclass
class BackupJob:
    """The work on backups that one node does. The caller has to hold paths.BACKUP_LOCK."""

    spec: NodeSpec
    host: Host
    tools: BackupTools

    def run_due_tasks(self) -> None:
        """Copy, take and send backups, as far as that is due.

        Raises HostError when Consul fails. Other failures are recorded in the index.
        """
        if self.host.files.exists(paths.BACKUP_WORK):  # left by a job that was killed
            with self._hold_claim(""):
                pass  # releasing the claim removes that job's claim and files
        self.replicate()
        index = self.read_index()
        if schedule_and_retry.is_backup_due(self.spec, self._node, index, self.host.clock.now()):
            with contextlib.suppress(HostError):
                self.take(unless_newer_than=index.taken_at)
        self.send()

    def read_index(self) -> BackupIndex:
        return shared_index.read(self.spec, self.host)

    def replicate(self) -> None:
        """Fetch the backups that this node lacks from the servers, and remove the expired ones."""
        host = self.host
        index = self.read_index()
        local_names = host.files.names(paths.BACKUPS)
        if not retention.is_replica_holder(self.spec, self._node, index):
            for name in retention.obsolete_copies(index, local_names):
                host.files.remove(paths.BACKUPS / name)
            return
        host.files.make_private_directory(paths.BACKUPS)
        servers = [each.address for each in host.consul.members() if each.server and each.alive]
        for backup in retention.backups_to_copy(self.spec, index, local_names):
            if host.files.free_bytes(paths.BACKUPS) < backup.size + paths.BACKUP_MIN_FREE_BYTES:
                log.warning("not enough free disk space for %s in %s", backup.name, paths.BACKUPS)
                continue
            try:
                path = paths.BACKUPS / backup.name
                fetch_from_servers(host, servers, backup.sha256, path, lambda: None)
            except HostError as error:
                log.warning("%s", error)
        self._apply_retention()

    def take(self, unless_newer_than: float | None = None) -> StoredBackup | None:
        """Take a backup and return it.

        Returns None if another server holds the claim, or if `unless_newer_than` is given and is no
        longer the time of the last backup. Raises HostError, which is also recorded in the index.
        """
        backup_id = secrets.token_hex(8)
        with self._hold_claim(backup_id) as is_ours:
            if not is_ours or unless_newer_than not in (None, self.read_index().taken_at):
                return None
            try:
                return self._take_under_claim(backup_id)
            except HostError as error:
                self._record_failure(self._node, str(error))
                raise

    def _permanent_workers(self) -> list[str]:
        """Return the live workers that are not disposable, and so can be trusted with copies."""
        members = self.host.consul.members()
        keys = KvKeys(self.spec.key_prefix)
        entries = self.host.consul.get(keys.prefix)
        workers = []
        for name in [each.name for each in members if each.alive and not each.server]:
            traits = Traits.parse(entries.get(keys.traits(name), ABSENT).value)
            if traits is None or not traits.is_disposable:
                workers.append(name)
        return workers

    def _take_under_claim(self, backup_id: str) -> StoredBackup:
        """Run `backups.before`, take the backup, expire old ones and update the index."""
        files = self.host.files
        for directory in (paths.BACKUPS, take_backup.USER_FILES):
            files.make_private_directory(directory)
        error_text = self._run_command(self.spec.backups.before, take_backup.USER_FILES)
        if error_text:  # a partial dump must not pass for a whole one; the rest is backed up
            files.remove_tree(take_backup.USER_FILES)
        new = take_backup.take(self.spec, self.host, self.tools, backup_id)
        self._apply_retention()
        failures = (
            self._new_failure(backup_records.BEFORE_COMMAND, error_text) if error_text else {}
        )
        # The storage lists it wherever else it is sent. The next backup is the next attempt.
        is_sent_elsewhere = self.spec.backups.send and self.spec.backups.volumes.repository
        command = SEND_TO_RESTIC if is_sent_elsewhere else None
        if error_text := self._run_command(command, paths.BACKUPS / new.name):
            failures |= self._new_failure(shared_index.STORE_COMMAND, error_text)
        workers = self._permanent_workers()

        def with_new(index: BackupIndex) -> BackupIndex:
            known = {each.name: each for each in (*index.backups, new)}
            workers.sort(key=lambda name: (name not in index.replica_holders, name))
            return replace(
                index,
                backups=tuple(self._local_backups(known)),
                taken_at=backup_names.taken_at(new.name) or 0.0,
                replica_holders=tuple(workers[:REPLICA_HOLDERS]),
                failures=failures,
            )

        self._update_index(with_new)
        return new

    def _local_backups(self, known: dict[str, StoredBackup]) -> Iterator[StoredBackup]:
        """Yield this node's backups, without those whose name does not match their SHA-256.

        The SHA-256 is computed only for files that are not in `known`.
        """
        for name in backup_names.backup_names(self.host.files.names(paths.BACKUPS)):
            path = paths.BACKUPS / name
            backup = known.get(name) or StoredBackup(
                name, self.tools.digest(path), self.tools.size(path)
            )
            if name.endswith(backup_names.name_suffix(backup.sha256)):
                yield backup

    def send(self) -> BackupIndex:
        """Run `backups.send` for each backup that has not been sent; return the new index."""
        if self._unsent_backups():
            with self._hold_claim("") as is_ours:
                for backup in self._unsent_backups() if is_ours else ():
                    path = paths.BACKUPS / backup.name
                    error_text = self._run_command(self.spec.backups.send_command, path)
                    if error_text:
                        self._record_failure(shared_index.SEND_COMMAND, error_text)
                        break
                    self._update_index(functools.partial(_mark_sent, backup))
        return self.read_index()

    def _unsent_backups(self) -> list[StoredBackup]:
        local_names = self.host.files.names(paths.BACKUPS)
        return schedule_and_retry.backups_to_send(
            self.spec, self.read_index(), local_names, self.host.clock.now()
        )

    def _run_command(self, command: str | None, path: Path) -> str:
        """Run a command of the spec on `path`; return its error, or "" if it worked or is None."""
        try:
            if command:
                self.tools.run_user_command(command, path, COMMAND_TIMEOUT_S)
        except HostError as error:
            return error.cause
        return ""

    def _apply_retention(self) -> None:
        names = backup_names.backup_names(self.host.files.names(paths.BACKUPS))
        now = self.host.clock.now()
        # A backup from the future was taken with a wrong clock, and must not displace today's.
        names = [
            name for name in names if (backup_names.taken_at(name) or 0) < now + CLAIM_TIMEOUT_S
        ]
        sizes = {name: self.tools.size(paths.BACKUPS / name) for name in names}
        state = saved_state.current(self.spec.backups, self.read_index(), self.host.files, now)
        for name in sizes.keys() - retention.retained(sizes, state.max_bytes):
            self.host.files.remove(paths.BACKUPS / name)

    @contextlib.contextmanager
    def _hold_claim(self, backup_id: str) -> Iterator[bool]:
        """Hold the cluster's claim for a `with` block, with an empty paths.BACKUP_WORK.

        Yields False if another server holds it.
        """
        consul, files = self.host.consul, self.host.files
        key = self._keys.backup_claim
        now = self.host.clock.now()
        entry = self._read_key(key)
        present_claim = BackupClaim.parse(entry.value)
        other_live_nodes = {each.name for each in consul.members() if each.alive} - {self._node}
        is_held_by_other = (
            present_claim.work
            and present_claim.node in other_live_nodes
            and abs(now - present_claim.since) < CLAIM_TIMEOUT_S
        )
        own_claim = json_records.dump(BackupClaim("backup", self._node, backup_id, now))
        files.remove_tree(paths.BACKUP_WORK)
        files.make_private_directory(paths.BACKUP_WORK)
        try:
            acquire = Op("cas", key, own_claim, index=entry.index)
            yield not is_held_by_other and consul.transact(acquire)
        finally:
            entry = self._read_key(key)
            if entry.value == own_claim:
                consul.transact(Op("cas", key, json_records.dump(BackupClaim()), index=entry.index))
            files.remove_tree(paths.BACKUP_WORK)

    def _record_failure(self, name: str, error_text: str) -> None:
        """Record a failure in the index under this name."""
        failure = self._new_failure(name, error_text)
        self._update_index(lambda index: replace(index, failures={**index.failures, **failure}))

    def _new_failure(self, name: str, error_text: str) -> dict[str, BackupFailure]:
        """Return an entry for the index. The log goes into bundles, so it gets only the name."""
        log.warning("%s: %s", name, shared_index.WITHHELD)
        return {name: BackupFailure(self.host.clock.now(), error_text)}

    def _update_index(self, modify: Callable[[BackupIndex], BackupIndex]) -> None:
        """Modify the index in Consul. Only the holder of the claim may call this."""
        shared_index.write(self.spec, self.host, modify(self.read_index()))

    def _read_key(self, key: str) -> Entry:
        return self.host.consul.get(key).get(key, ABSENT)

    @property
    def _keys(self) -> KvKeys:
        return KvKeys(self.spec.key_prefix)

    @property
    def _node(self) -> str:
        return self.host.network.hostname()


def _mark_sent(sent: StoredBackup, index: BackupIndex) -> BackupIndex:
    """Return the index after `backups.send` has succeeded for this backup."""
    backups = [replace(each, is_sent=True) if each == sent else each for each in index.backups]
    failures = {
        name: failure
        for name, failure in index.failures.items()
        if name != shared_index.SEND_COMMAND
    }
    sent_at = max(index.sent_at, backup_names.taken_at(sent.name) or 0.0)
    return replace(index, backups=tuple(backups), sent_at=sent_at, failures=failures)

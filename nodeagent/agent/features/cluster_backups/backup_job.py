"""The job that takes cluster backups, replicates them between nodes and sends them off-site.

It runs in a transient unit, which schedule.py starts. A backup is taken on a server without
stopping anything, and only one server at a time takes or sends backups. The job can be killed at
any point: a file receives its final name when it is complete, and is recorded in Consul only then.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import secrets
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from nodeagent import __version__
from nodeagent.agent.converge.changes import fetch_from_servers
from nodeagent.agent.features.cluster_backups import retention, schedule
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords, services_with_data
from nodeagent.agent.steps import acls, swarm_mode
from nodeagent.agent.steps.saved_labels import SavedLabels, labels_key
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import ABSENT, Entry, JsonObject, Member, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.shared import swarm_nodes
from nodeagent.shared.backups import backed_up_services, backup_names, contents, holds
from nodeagent.shared.records.backup_records import (
    BEFORE_COMMAND,
    BackupClaim,
    BackupFailure,
    BackupIndex,
    FormerNode,
    StoredBackup,
)
from nodeagent.shared.records.drain_records import CORDON_LABEL, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import Traits
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.shared.records.volume_records import LOCATION_PREFIX
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.spec import cluster_secrets
from nodeagent.spec.keys import SEND_TO_RESTIC
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

REPLICA_HOLDERS = 2  # how many workers store copies, in addition to all servers
COMMAND_TIMEOUT_S = 3600.0  # for `backups.before` and `backups.send`
CLAIM_TIMEOUT_S = 3 * COMMAND_TIMEOUT_S  # an older claim counts as abandoned
MAX_ATTEMPTS = 8  # to get Consul's snapshot, and to read the Swarm's Raft log
RETRY_S = 0.5
NEW_FILE = paths.BACKUP_WORK / "new"
USER_FILES = paths.BACKUP_WORK / "files"  # where the command `backups.before` writes its files


@frozen_dataclass
class BackupJob:
    """One node's work on cluster backups. The caller must hold paths.BACKUP_LOCK."""

    spec: NodeSpec
    host: Host
    tools: BackupTools

    def run_due_tasks(self) -> None:
        """Replicate, take and send backups, whichever of these is due.

        Raises HostError if Consul fails. Other failures are recorded in the backup index.
        """
        if self.host.files.exists(paths.BACKUP_WORK):  # left behind by a job that was killed
            with self._hold_claim(""):
                pass  # releasing the claim removes that job's claim and files
        self.replicate()
        index = self.read_index()
        if schedule.is_backup_due(self.spec, self._node, index, self.host.clock.now()):
            with contextlib.suppress(HostError):
                self.take(unless_newer_than=index.taken_at)
        self.send()

    def read_index(self) -> BackupIndex:
        return schedule.read_index(self.spec, self.host)

    def replicate(self) -> None:
        """Fetch missing backups from the servers, and remove the expired ones."""
        host = self.host
        index = self.read_index()
        local_names = host.files.names(paths.BACKUPS)
        if not schedule.is_replica_holder(self.spec, self._node, index):
            for name in schedule.obsolete_copies(index, local_names):
                host.files.remove(paths.BACKUPS / name)
            return
        host.files.make_private_directory(paths.BACKUPS)
        servers = [each.address for each in host.consul.members() if each.server and each.alive]
        for backup in schedule.backups_to_copy(self.spec, index, local_names):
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

        Returns None if another server holds the claim, or if `unless_newer_than` is given and
        another backup has been taken since that time. Raises HostError, which is also recorded in
        the index.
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
        for directory in (paths.BACKUPS, USER_FILES):
            files.make_private_directory(directory)
        error_text = self._run_command(self.spec.backups.before, USER_FILES)
        if error_text:  # discard a possibly partial dump, and back up everything else
            files.remove_tree(USER_FILES)
        new = take_backup(self.spec, self.host, self.tools, backup_id)
        self._apply_retention()
        failures = self._new_failure(BEFORE_COMMAND, error_text) if error_text else {}
        # The restic storage also receives the backup if `backups.send` sends it elsewhere. After a
        # failure, the next backup is the next attempt.
        is_sent_elsewhere = self.spec.backups.send and self.spec.backups.volumes.repository
        command = SEND_TO_RESTIC if is_sent_elsewhere else None
        if error_text := self._run_command(command, paths.BACKUPS / new.name):
            failures |= self._new_failure(schedule.STORE_COMMAND, error_text)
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
        """Yield this node's backups, skipping any whose name does not match its SHA-256.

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
                        self._record_failure(schedule.SEND_COMMAND, error_text)
                        break
                    self._update_index(functools.partial(_mark_sent, backup))
        return self.read_index()

    def _unsent_backups(self) -> list[StoredBackup]:
        local_names = self.host.files.names(paths.BACKUPS)
        return schedule.backups_to_send(
            self.spec, self.read_index(), local_names, self.host.clock.now()
        )

    def _run_command(self, command: str | None, path: Path) -> str:
        """Run a command from the spec, if it is set, on `path`; return its error or ""."""
        try:
            if command:
                self.tools.run_user_command(command, path, COMMAND_TIMEOUT_S)
        except HostError as error:
            return error.cause
        return ""

    def _apply_retention(self) -> None:
        names = backup_names.backup_names(self.host.files.names(paths.BACKUPS))
        now = self.host.clock.now()
        # A backup dated in the future was taken with a wrong clock, and must not displace today's.
        names = [
            name for name in names if (backup_names.taken_at(name) or 0) < now + CLAIM_TIMEOUT_S
        ]
        sizes = {name: self.tools.size(paths.BACKUPS / name) for name in names}
        state = schedule.current_state(self.spec.backups, self.read_index(), self.host.files, now)
        retained = retention.retained(sizes, state.max_bytes)
        if self.spec.is_server:  # `diagnose` offers these backups for services that have vanished
            retained.update(backed_up_services.read(self.host.consul, self._keys).by_backup)
        for name in sizes.keys() - retained:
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
        """Return a failure for the index. Only its name is logged, since bundles have the log."""
        log.warning("%s: %s", name, schedule.WITHHELD)
        return {name: BackupFailure(self.host.clock.now(), error_text)}

    def _update_index(self, modify: Callable[[BackupIndex], BackupIndex]) -> None:
        """Modify the index in Consul. Only the holder of the claim may call this."""
        schedule.write_index(self.spec, self.host, modify(self.read_index()))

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
        name: failure for name, failure in index.failures.items() if name != schedule.SEND_COMMAND
    }
    sent_at = max(index.sent_at, backup_names.taken_at(sent.name) or 0.0)
    return replace(index, backups=tuple(backups), sent_at=sent_at, failures=failures)


# -- Taking one backup


def load_node_secrets(spec: NodeSpec, host: Host) -> cluster_secrets.Secrets | None:
    """Return this node's secrets; None in a cluster without security."""
    if not spec.is_secured:
        return None
    return cluster_secrets.load(paths.SECRETS, spec.role, host.files, host.pki)


def take_backup(spec: NodeSpec, host: Host, tools: BackupTools, backup_id: str) -> StoredBackup:
    """Take a backup that includes USER_FILES, verify it, and move it to paths.BACKUPS.

    The caller has to hold the `BackupClaim` with this `backup_id`. Raises HostError, and then
    leaves no partial file in paths.BACKUPS.
    """
    node_secrets = load_node_secrets(spec, host)
    key = contents.encryption_key(node_secrets, host.pki)
    backup = _collect_contents(spec, host, tools, backup_id, node_secrets)
    tools.write_backup(NEW_FILE, spec.cluster, key, backup.parts(), USER_FILES)
    try:
        is_same = contents.read(tools, NEW_FILE, key).parts() == backup.parts()
    except RefusedError:
        is_same = False
    if not is_same:
        raise HostError("write", NEW_FILE, "what is read back is not what was written")
    sha256 = tools.digest(NEW_FILE)
    name = backup_names.file_name(spec.cluster, backup.manifest.taken_at, sha256)
    host.files.move(NEW_FILE, paths.BACKUPS / name)
    if backup.store is not None:
        keys = KvKeys(spec.key_prefix)
        try:
            backed_up_services.add_backup(host, keys, name, backup.services.values())
        except HostError as error:  # the backup is valid anyway, and the next one is recorded
            log.warning("%s", error)
    return StoredBackup(name, sha256, tools.size(paths.BACKUPS / name))


def _collect_contents(
    spec: NodeSpec,
    host: Host,
    tools: BackupTools,
    backup_id: str,
    node_secrets: cluster_secrets.Secrets | None,
) -> contents.Backup:
    """Gather Consul's snapshot, the Swarm's state, the spec and the secrets; raises HostError."""
    engine, agent = host.engine.info(), host.consul.self()
    if engine is None or agent is None:
        raise HostError("take", "a backup", "Consul or the Docker Engine does not run here")
    is_native = not swarm_mode.decide(spec, host, engine).is_classic
    manifest = contents.BackupManifest(
        id=backup_id,
        cluster=spec.cluster,
        taken_at=host.clock.now(),
        node=host.network.hostname(),
        nodeagent=__version__,
        engine=engine.version,
        consul=agent.version,
        nodes=_cluster_nodes(spec, host, host.engine.swarm_nodes() if is_native else ()),
    )
    records = ClusterRecords.read(spec, host)
    manifest = replace(manifest, lineage=records.lineage(host), restored_at=records.restored_at)
    if is_native and spec.backups.volumes.repository:
        manifest = _with_repositories(manifest, records, SwarmListing.read(host))
    snapshot = _consul_snapshot(host, tools)
    store = None
    listed: JsonObject = {}
    if is_native:
        store, listed = read_swarm(host, tools, swarm_mode.data_root(host) / "swarm")
        manifest = replace(manifest, swarm_index=store.index, swarm_term=store.term)
    spec_text = host.files.read(paths.SPEC) or ""
    secrets_text = cluster_secrets.dump(node_secrets).reveal() if node_secrets else ""
    return contents.Backup(manifest, spec_text, secrets_text, snapshot, store, listed)


def _consul_snapshot(host: Host, tools: BackupTools) -> bytes:
    """Return a snapshot of Consul's data.

    It is retried, because a leader of Consul 1.8 sometimes aborts the transfer to another server.
    """
    for _ in range(MAX_ATTEMPTS - 1):
        with contextlib.suppress(HostError):
            return tools.consul_snapshot()
        host.clock.wait(RETRY_S)
    return tools.consul_snapshot()


def read_swarm(host: Host, tools: BackupTools, directory: Path) -> tuple[SwarmStore, JsonObject]:
    """Return the Swarm's state from its Raft log and from its API.

    Raises HostError unless the two agree. If an Engine changes the format of its files, the next
    backup therefore fails, rather than a later restore.
    """
    before = tools.swarm_contents()
    for _ in range(MAX_ATTEMPTS):
        try:
            store = tools.read_swarm_store(directory)
            after = tools.swarm_contents()
            _check_log_matches_api(store, before, after)
            return store, _only_objects_in_log(after, store)
        except HostError as error:
            failure = error
        except ValueError as error:
            failure = HostError("read the Swarm's log in", directory, error)
        host.clock.wait(RETRY_S)  # this manager may be behind its leader
    raise failure


def _check_log_matches_api(store: SwarmStore, before: JsonObject, after: JsonObject) -> None:
    """Raise ValueError if the log lacks an object that the API listed both before and after."""
    if store.swarm_id != after["swarm"]["ID"]:
        raise ValueError("it is that of another Swarm")
    if not store.authority[1]:
        raise ValueError("the Swarm's CA is an external one, without which it cannot be restored")
    for kind in ("service", "secret", "config"):
        still_there = {each["ID"] for each in after[kind]}
        for each in before[kind]:
            is_behind = store.version(kind, each["ID"]) < each["Version"]["Index"]
            if is_behind and each["ID"] in still_there:
                raise ValueError(f"it lacks the {kind} {each['Spec']['Name']} as the API has it")


def _only_objects_in_log(listed: JsonObject, store: SwarmStore) -> JsonObject:
    """Return the API's lists without the objects that were created after the log was read."""
    in_log = dict(listed)
    for kind in contents.OBJECT_KINDS:
        ids = [each.get("ID") or each["Id"] for each in listed[kind]]
        pairs = zip(ids, listed[kind], strict=True)
        in_log[kind] = [each for id_, each in pairs if store.version(kind, id_) >= 0]
    return in_log


def _cluster_nodes(
    spec: NodeSpec, host: Host, listed_nodes: tuple[SwarmNode, ...]
) -> tuple[FormerNode, ...]:
    """Return the cluster's nodes, including those that are temporarily down.

    Each node has the labels and the availability that the owner set, ignoring nodeagent's own
    drains.
    """
    entries = host.consul.get(spec.key_prefix)
    update_slot = UpdateSlot.parse(entries.get(KvKeys(spec.key_prefix).update_slot, ABSENT).value)
    tokens = host.consul.tokens().values() if spec.is_secured else ()
    members = {member.name: member for member in host.consul.members()}
    # Gossip forgets nodes that are down, but the servers remember every node that has labels.
    for entry in listed_nodes:
        saved = SavedLabels.parse(entries.get(labels_key(spec, entry.name), ABSENT))
        if saved is not None and entry.name not in members:
            is_server = entry.role == "manager"
            members[entry.name] = Member(
                entry.name, entry.address, False, is_server, saved.machine_id
            )
    nodes = []
    for name, member in sorted(members.items()):
        own_entries = swarm_nodes.by_name(listed_nodes, name)
        own_entries.sort(key=lambda entry: entry.state != swarm_nodes.READY)
        if not member.alive and not own_entries:
            continue
        own_tokens = tuple(
            each.description for each in tokens if acls.node_token_holder(each) == name
        )
        node = FormerNode(name, member.server, member.address, member.node_id, tokens=own_tokens)
        if own_entries:
            entry = own_entries[0]
            availability = availability_without_cordon(entry)
            if (
                update_slot.node == name and update_slot.phase and update_slot.availability
            ):  # drained for its update
                availability = update_slot.availability
            labels = {
                name: text
                for name, text in entry.labels.items()
                if name != CORDON_LABEL
                and not name.startswith((holds.LABEL_PREFIX, LOCATION_PREFIX))
            }
            node = replace(node, swarm_node_id=entry.id, availability=availability, labels=labels)
        nodes.append(node)
    return tuple(nodes)


def _with_repositories(
    manifest: contents.BackupManifest, records: ClusterRecords, swarm: SwarmListing
) -> contents.BackupManifest:
    """Add each node's restic repository, and the services that have data on that node."""
    nodes, locations = [], records.locations(swarm)
    for node in manifest.nodes:
        repository = records.repository_of(node.name)
        services = services_with_data(swarm, locations, node.swarm_node_id)
        services = services if repository else ()
        nodes.append(replace(node, repository=repository, services_with_data=services))
    return replace(
        manifest,
        nodes=tuple(nodes),
        repositories=tuple(records.repositories),
        shared={node.name: records.shared_storage(node.name) for node in nodes},
    )

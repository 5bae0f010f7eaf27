"""Takes one backup on a server, without stopping anything."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path

from nodeagent import __version__
from nodeagent.agent.features.volumes import hold_services
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.steps.members import restore_labels_on_rejoin
from nodeagent.agent.steps.members.restore_labels_on_rejoin import SavedLabels
from nodeagent.agent.steps.secrets import acl_tokens
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import ABSENT, JsonObject, Member
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.shared import swarm_nodes
from nodeagent.shared.backups import backup_names, contents, holds
from nodeagent.shared.backups.contents import Backup, BackupManifest
from nodeagent.shared.records.backup_records import FormerNode, StoredBackup
from nodeagent.shared.records.drain_records import CORDON_LABEL, availability_without_cordon
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import UpdateSlot
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import Secrets
from nodeagent.spec.spec import NodeSpec

MAX_ATTEMPTS = 8  # to get Consul's snapshot, and to read the Swarm's Raft log
RETRY_S = 0.5
NEW_FILE = paths.BACKUP_WORK / "new"
USER_FILES = paths.BACKUP_WORK / "files"  # where the command `backups.before` writes its files


def load_node_secrets(spec: NodeSpec, host: Host) -> Secrets | None:
    """Return this node's secrets; None in a cluster without security."""
    if not spec.is_secured:
        return None
    return cluster_secrets.load(paths.SECRETS, spec.role, host.files, host.pki)


def take(spec: NodeSpec, host: Host, tools: BackupTools, backup_id: str) -> StoredBackup:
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
    return StoredBackup(name, sha256, tools.size(paths.BACKUPS / name))


def _collect_contents(
    spec: NodeSpec, host: Host, tools: BackupTools, backup_id: str, node_secrets: Secrets | None
) -> Backup:
    """Gather Consul's snapshot, the Swarm's state, the spec and the secrets; raises HostError."""
    engine, agent = host.engine.info(), host.consul.self()
    if engine is None or agent is None:
        raise HostError("take", "a backup", "Consul or the Docker Engine does not run here")
    is_native = not native_or_classic.decide(spec, host, engine).is_classic
    manifest = BackupManifest(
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
        manifest = _with_repositories(manifest, records, hold_services.Swarm.read(host))
    snapshot = _consul_snapshot(host, tools)
    store = None
    listed: JsonObject = {}
    if is_native:
        store, listed = read_swarm(host, tools, native_or_classic.data_root(host) / "swarm")
        manifest = replace(manifest, swarm_index=store.index, swarm_term=store.term)
    spec_text = host.files.read(paths.SPEC) or ""
    secrets_text = cluster_secrets.dump(node_secrets).reveal() if node_secrets else ""
    return Backup(manifest, spec_text, secrets_text, snapshot, store, listed)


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

    Raises HostError unless the two agree. So if an Engine changes the format of its files, the next
    backup finds that out, and not a restore.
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
    """Raise ValueError unless the log has all that the API listed before and after it was read."""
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
    """Return the cluster's nodes, also those that are down for now.

    Each has the labels and the availability that the owner gave it, without nodeagent's own drains.
    """
    entries = host.consul.get(spec.key_prefix)
    update_slot = UpdateSlot.parse(entries.get(KvKeys(spec.key_prefix).update_slot, ABSENT).value)
    tokens = host.consul.tokens().values() if spec.is_secured else ()
    members = {member.name: member for member in host.consul.members()}
    # Gossip forgets nodes that are down, but the servers have saved the labels of those with any.
    for entry in listed_nodes:
        saved = SavedLabels.parse(
            entries.get(restore_labels_on_rejoin.labels_key(spec, entry.name), ABSENT)
        )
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
            each.description for each in tokens if acl_tokens.node_token_holder(each) == name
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
                if name != CORDON_LABEL and not name.startswith(holds.LABEL_PREFIX)
            }
            node = replace(node, swarm_node_id=entry.id, availability=availability, labels=labels)
        nodes.append(node)
    return tuple(nodes)


def _with_repositories(
    manifest: BackupManifest, records: ClusterRecords, swarm: hold_services.Swarm
) -> BackupManifest:
    """Add where each node's volumes are backed up, and which services have their data on it."""
    nodes = []
    for node in manifest.nodes:
        repository = records.repository_of(node.name)
        services = hold_services.services_with_data(swarm, node.swarm_node_id) if repository else ()
        nodes.append(replace(node, repository=repository, services_with_data=services))
    return replace(
        manifest,
        nodes=tuple(nodes),
        repositories=tuple(records.repositories),
        shared={node.name: records.shared_storage(node.name) for node in nodes},
    )

"""Stores the cluster's own backups beside those of the volumes, and tries storage that is new."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from nodeagent.agent.features.backups.take_backup import load_node_secrets
from nodeagent.agent.features.volumes import repositories, schedule_and_priority
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core import json_records
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import storage
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY
from nodeagent.shared.backups.storage import Storage
from nodeagent.shared.records.volume_records import Credentials
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec


def open_storage(spec: NodeSpec, host: Host, credentials: Credentials | None = None) -> Storage:
    """Return the storage, by default with the cluster's credentials; raises RefusedError."""
    keys = load_node_secrets(spec, host)
    if not isinstance(keys, ServerSecrets):
        raise RefusedError("only a server can open all of the storage: run it on one")
    if not spec.backups.volumes.repository:
        raise RefusedError(
            "there is no storage to restore from: the spec has no backups.volumes.repository. "
            "This lists the backups that the nodes keep: nodeagent backup"
        )
    files = credentials.files if credentials else ClusterRecords.read(spec, host).credentials
    return repositories.storage_for(spec, host, keys, files)


def send(spec: NodeSpec, host: Host, file: Path) -> None:
    """Store a backup, and do the daily work on that repository; raises HostError.

    The caller holds the cluster's claim, so no other server writes there meanwhile.
    """
    opened = open_storage(spec, host)
    restic, manifest = opened.repository(CLUSTER_REPOSITORY), opened.read_backup(file).manifest
    repositories.prepare(host, restic)
    stored = opened.read_cluster(is_complete=False).cluster
    if not any(each.name == file.name for each in stored):
        serial = 1 + max((each.serial for each in stored), default=0)
        tags = storage.cluster_tags(manifest, file.stat().st_size, serial)
        if not restic.back_up(file, spec.cluster, manifest.taken_at, tags)[1]:
            raise HostError("run", "restic backup", f"it could not read {file}")

    def find_expired() -> list[str]:
        backups, every_s = opened.read_cluster().cluster, spec.backups.every_s
        return repositories.expired_of_cluster(backups, records.lineage(host), every_s, now)

    records, now = ClusterRecords.read(spec, host), host.clock.now()
    maintenance = records.maintenance.continued_for(restic.address, now)
    if schedule_and_priority.is_maintenance_due(maintenance, now):
        maintenance = repositories.maintain(host, restic, maintenance, find_expired)
    if maintenance != records.maintenance:
        key = records.keys.storage_maintenance
        host.consul.transact(Op("set", key, json_records.dump(maintenance)))


def try_storage(spec: NodeSpec, host: Host, address: str, credentials_json: str) -> None:
    """Read and write at an address, with these credentials or the cluster's; raises HostError."""
    volumes = replace(spec.backups.volumes, repository=address)
    spec = replace(spec, backups=replace(spec.backups, volumes=volumes))
    credentials = json_records.parse(Credentials, credentials_json)
    restic = open_storage(spec, host, credentials).repository(CLUSTER_REPOSITORY)
    if spec.rehearsal:
        restic.try_reading()
        return
    repositories.prepare(host, restic)
    restic.try_writing()

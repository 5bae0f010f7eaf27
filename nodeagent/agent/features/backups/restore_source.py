"""Opens and checks the backup that a cluster is restored from, before anything is changed.

It is checked twice: on the owner's computer, where they see a refusal at once, and on each new
server.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodeagent.agent.converge.changes import fetch_from_servers
from nodeagent.agent.features.backups import contents, create
from nodeagent.agent.features.backups.contents import Backup
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.versions import version_numbers
from nodeagent.machine.backup.protocol import BackupTools
from nodeagent.machine.protocols import Files, Host, Pki
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class RestoreSource:
    """A backup on the owner's computer."""

    path: Path
    sha256: str
    backup: Backup
    # For the new machines: the owner's secrets, or the backup's if those are newer.
    keys: ServerSecrets | None


def open_local_file(
    path: Path, cluster: str, secrets_file: Path | None, tools: BackupTools, files: Files, pki: Pki
) -> RestoreSource:
    """Open a backup with the owner's keys; raises RefusedError, and HostError."""
    keys = None
    if secrets_file is not None and files.exists(secrets_file):
        loaded = cluster_secrets.load(secrets_file, "server", files, pki)
        assert isinstance(loaded, ServerSecrets)
        keys = loaded
    backup = contents.read(tools, path, contents.encryption_key(keys, pki))
    _check_cluster(backup, cluster)
    return RestoreSource(path, tools.digest(path), backup, _newer_keys(backup, keys, pki) or keys)


def open_on_server(
    spec: NodeSpec, host: Host, tools: BackupTools, servers: Sequence[str]
) -> Backup:
    """Get and open the backup that the spec names. Raises RefusedError, and HostError."""
    sha256 = spec.restore.sha256 or ""
    path = paths.RESTORE_FILES / sha256
    if not host.files.exists(path) or tools.digest(path) != sha256:
        _fetch_backup(spec, host, path, servers)
    keys = create.load_node_secrets(spec, host)
    backup = contents.read(tools, path, contents.encryption_key(keys, host.pki))
    _check_cluster(backup, spec.cluster)
    if isinstance(keys, ServerSecrets) and _newer_keys(backup, keys, host.pki):
        raise RefusedError(
            "the cluster's keys were rotated after this machine's were made: create the machines "
            "again from what `nodeagent user-data CLUSTER.yaml --restore FILE` writes"
        )
    _check_compatibility(spec, host, backup)
    return backup


def _fetch_backup(spec: NodeSpec, host: Host, path: Path, servers: Sequence[str]) -> None:
    """Download the backup from another server, or else from `restore.archive` of the spec."""
    try:
        fetch_from_servers(host, servers, path.name, path, lambda: None)
    except HostError:
        if spec.restore.archive is None:
            raise RefusedError(
                f"no server has the backup to restore: copy it to one of them as {path}"
            ) from None
        host.web.fetch(spec.restore.archive, path, path.name, lambda: None)


def _check_cluster(backup: Backup, cluster: str) -> None:
    backup_cluster = backup.manifest.cluster
    if backup_cluster != cluster:
        raise RefusedError(
            f"the backup is of cluster {backup_cluster}, not of {cluster}: "
            f"call this one {backup_cluster}"
        )


def _newer_keys(backup: Backup, keys: ServerSecrets | None, pki: Pki) -> ServerSecrets | None:
    """Return the secrets in a backup if they were rotated after `keys`; else None."""
    if keys is None:
        return None
    saved = cluster_secrets.parse(backup.secrets, "the backup's secrets.json", "server", pki)
    assert isinstance(saved, ServerSecrets)
    return saved if saved.serial > keys.serial else None


def _check_compatibility(spec: NodeSpec, host: Host, backup: Backup) -> None:
    """Refuse a Consul older than the backup's, which would crash, and the other kind of Swarm."""
    agent = host.consul.self()
    if agent is None:
        raise HostError("ask for the version of", "Consul", "it does not run")
    needed = backup.manifest.consul
    if version_numbers(agent.version)[:2] < version_numbers(needed)[:2]:
        raise RefusedError(
            f"the backup is of Consul {needed}, which this {agent.version} cannot read: name that "
            f"version or a newer one under `consul` in {paths.SPEC}, on all servers"
        )
    kind = "classic" if backup.store is None else "native"
    if native_or_classic.decide(spec, host, host.engine.info()).kind != kind:
        raise RefusedError(
            f"the backup is of a {kind} Swarm, and this node's would not be: create the machines "
            f"again with `swarm.mode: {kind}`"
        )

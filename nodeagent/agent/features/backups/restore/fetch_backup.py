"""Gets and checks the backup to restore on each new server, before anything is changed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodeagent.agent.converge.changes import fetch_from_servers
from nodeagent.agent.features.backups import take_backup
from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.quantities import version_numbers
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import contents
from nodeagent.shared.backups.choice import check_cluster, newer_keys
from nodeagent.shared.backups.contents import Backup
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec


def open_on_server(
    spec: NodeSpec, host: Host, tools: BackupTools, servers: Sequence[str]
) -> Backup:
    """Get and open the backup that the spec names. Raises RefusedError, and HostError."""
    sha256 = spec.restore.sha256 or ""
    path = paths.RESTORE_FILES / sha256
    if not host.files.exists(path) or tools.digest(path) != sha256:
        _fetch_backup(spec, host, path, servers)
    keys = take_backup.load_node_secrets(spec, host)
    backup = contents.read(tools, path, contents.encryption_key(keys, host.pki))
    check_cluster(backup, spec.cluster)
    if isinstance(keys, ServerSecrets) and newer_keys(backup, keys, host.pki):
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

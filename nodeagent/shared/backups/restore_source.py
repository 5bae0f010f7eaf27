"""Decrypts and checks the cluster backup to restore, before any machine is changed."""

from __future__ import annotations

from pathlib import Path

from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.protocols import Files, Pki
from nodeagent.shared.backups import contents
from nodeagent.shared.backups.choice import Selection
from nodeagent.spec.cluster_secrets import ServerSecrets, load, parse


@frozen_dataclass
class RestoreSource:
    """A decrypted cluster backup on your computer, and how to restore it."""

    path: Path
    sha256: str
    backup: contents.Backup
    # For the new machines: the owner's secrets, or the backup's if those are newer.
    keys: ServerSecrets | None
    selection: Selection = Selection()  # of the volumes' backups


def open_local_file(
    path: Path, cluster: str, secrets_file: Path | None, tools: BackupTools, files: Files, pki: Pki
) -> RestoreSource:
    """Decrypt a backup with the owner's keys; raises RefusedError and HostError."""
    keys = None
    if secrets_file is not None and files.exists(secrets_file):
        loaded = load(secrets_file, "server", files, pki)
        assert isinstance(loaded, ServerSecrets)
        keys = loaded
    backup = contents.read(tools, path, contents.encryption_key(keys, pki))
    check_cluster(backup, cluster)
    return RestoreSource(path, tools.digest(path), backup, newer_keys(backup, keys, pki) or keys)


def check_cluster(backup: contents.Backup, cluster: str) -> None:
    backup_cluster = backup.manifest.cluster
    if backup_cluster != cluster:
        raise RefusedError(
            f"the backup is of cluster {backup_cluster}, not of {cluster}",
            fix=f"call this one {backup_cluster}",
        )


def newer_keys(
    backup: contents.Backup, keys: ServerSecrets | None, pki: Pki
) -> ServerSecrets | None:
    """Return the secrets in a backup if they were rotated after `keys`; else None."""
    if keys is None:
        return None
    saved = parse(backup.secrets, "the backup's secrets.json", "server", pki)
    assert isinstance(saved, ServerSecrets)
    return saved if saved.serial > keys.serial else None

"""The names of cluster backup files, and the names and passwords of the restic repositories.

A file's name consists of the cluster's name, the time, and the start of the file's SHA-256.

Each machine has its own repository. docs/restore.md shows how to derive a password
with openssl, so the derivation of names and passwords must never change.
"""

from __future__ import annotations

import calendar
import hashlib
import hmac
import re
import time
from collections.abc import Collection

from nodeagent.spec.cluster_secrets import ServerSecrets

CLUSTER_REPOSITORY = "cluster"  # holds the cluster backups; no node's repository has such a name
IMAGE_REPOSITORY = "images"  # holds the images and directories that the cluster backups need
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_FILE_NAME = re.compile(r"[a-z0-9-]+-(\d{8}T\d{6}Z)-[0-9a-f]{12}\.backup")


# -- Files


def file_name(cluster: str, taken_at: float, sha256: str) -> str:
    return f"{cluster}-{time.strftime(_TIME_FORMAT, time.gmtime(taken_at))}{name_suffix(sha256)}"


def name_suffix(sha256: str) -> str:
    """Return the end of the name of the backup file with this SHA-256."""
    return f"-{sha256[:12]}.backup"


def taken_at(name: str) -> float | None:
    """Return when a backup was taken, in s since 1970; None if the name is not a backup's."""
    match = _FILE_NAME.fullmatch(name)
    if match is None:
        return None
    digits = re.findall(r"^\d{4}|\d\d", match[1])
    try:
        return float(calendar.timegm(tuple(map(int, digits))))
    except ValueError:
        return None


def backup_names(names: Collection[str]) -> list[str]:
    """Return the file names that are backups, oldest first."""
    times = {name: taken_at(name) for name in names}
    return [name for _, name in sorted((at, name) for name, at in times.items() if at is not None)]


# -- Repositories


def repository_name(node: str, secret: str) -> str:
    """Return the name of the repository of the machine that generated this secret.

    A machine that is rebuilt under the same name receives a new repository, so that snapshots of
    its empty volumes never displace the snapshots of its data.
    """
    return f"{node}-{hashlib.sha256(secret.encode('utf-8', 'replace')).hexdigest()[:16]}"


def password(secrets: ServerSecrets, repository: str) -> str:
    key = secrets.cluster_key.reveal().encode()
    return hmac.new(key, f"restic {repository}".encode(), hashlib.sha256).hexdigest()


def lineage_id(swarm_id: str, restored_at: float) -> str:
    """Return the id that distinguishes clusters created or restored with the same keys."""
    return hashlib.sha256(f"{swarm_id} {restored_at:.0f}".encode()).hexdigest()[:8]

"""The names and the passwords of the repositories: each machine has one of its own.

docs/restore.md derives a password with openssl, so neither derivation may ever change.
"""

from __future__ import annotations

import hashlib
import hmac

from nodeagent.spec.cluster_secrets import ServerSecrets

CLUSTER_REPOSITORY = "cluster"  # for the backups of the cluster itself; no node's name is like it


def repository_name(node: str, secret: str) -> str:
    """Return the name of the repository of the machine that has made this secret.

    A machine that is rebuilt under its name gets a new one, so that backups of its empty volumes
    never displace those of its data.
    """
    return f"{node}-{hashlib.sha256(secret.encode('utf-8', 'replace')).hexdigest()[:16]}"


def password(secrets: ServerSecrets, repository: str) -> str:
    key = secrets.cluster_key.reveal().encode()
    return hmac.new(key, f"restic {repository}".encode(), hashlib.sha256).hexdigest()


def lineage_id(swarm_id: str, restored_at: float) -> str:
    """Return what tells a cluster from another one that was created or restored with its keys."""
    return hashlib.sha256(f"{swarm_id} {restored_at:.0f}".encode()).hexdigest()[:8]

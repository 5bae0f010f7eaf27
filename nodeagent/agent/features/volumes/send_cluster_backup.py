"""Stores the cluster's own backups beside those of the volumes, unless `backups.send` is given."""

from __future__ import annotations

import contextlib
from pathlib import Path

from nodeagent.agent.features.backups import retention
from nodeagent.agent.features.volumes import install_and_configure_restic
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.repository_names_and_passwords import (
    CLUSTER_REPOSITORY,
    password,
)
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import file_names
from nodeagent.spec.cluster_secrets import ServerSecrets
from nodeagent.spec.spec import NodeSpec


def send(spec: NodeSpec, host: Host, secrets: ServerSecrets, backup: Path) -> None:
    """Raises HostError."""
    credentials = ClusterRecords.read(spec, host).credentials
    own_password = password(secrets, CLUSTER_REPOSITORY)
    restic = install_and_configure_restic.restic_for(
        spec, host, CLUSTER_REPOSITORY, own_password, credentials
    )
    restic.prepare()
    taken_at = file_names.taken_at(backup.name) or host.clock.now()
    if not restic.back_up(backup, spec.cluster, taken_at, ())[1]:
        raise HostError("run", "restic backup", f"it could not read {backup}")
    with contextlib.suppress(HostError):  # the backup is stored, and the next one tries again
        restic.forget(retention.RESTIC_OPTIONS)

"""Facts about the BoltDB files that the Engines, containerd and Consul need in order to start."""

from __future__ import annotations

from typing import TypedDict

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.find_data_root import data_root
from nodeagent.machine.linux.boltdb import EMPTY

CONTAINERD_DATABASE = "/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db"
CONTAINERD_SNAPSHOTS = "/var/lib/containerd/io.containerd.snapshotter.v1.*/snapshots/*"
#: The second is used by servers that were created with Consul 1.20 or newer (hashicorp/raft-wal).
CONSUL_DATABASES = (
    f"{paths.CONSUL_DATA}/raft/raft.db",
    f"{paths.CONSUL_DATA}/raft/wal/wal-meta.db",
)
SYSTEM_ENGINE_ROOT = str(paths.SYSTEM_CONTAINERS.parent)
CREATION_GRACE_S = 2.0
# Below an Engine's data-root.
ENGINE_DATABASES = (
    "buildkit/*.db",
    "network/files/local-kv.db",
    "swarm/worker/tasks.db",
    "volumes/metadata.db",
)


class Databases(TypedDict):
    troubles: dict[str, str]  # by path, the error of each that cannot be opened
    # Whether containerd stores images or containers, which only its database records. With older
    # Engines it only runs the containers.
    has_snapshots: bool


def _check_databases(context: Context) -> Databases:
    databases = [CONTAINERD_DATABASE, *CONSUL_DATABASES]
    for root in (data_root(context), SYSTEM_ENGINE_ROOT):
        for pattern in ENGINE_DATABASES:
            databases += context.probes.glob(f"{root}/{pattern}")
    errors = {}
    for path in databases:
        error = context.probes.boltdb_error(path)
        if error == EMPTY and _is_being_created(context, path):
            continue
        if error:
            errors[path] = error
    return {"troubles": errors, "has_snapshots": bool(context.probes.glob(CONTAINERD_SNAPSHOTS))}


def _is_being_created(context: Context, path: str) -> bool:
    """Whether a file was written a moment ago: a new database is empty at first."""
    file = context.probes.stat(path)
    return file is None or context.probes.clock()["now"] - file.mtime_s < CREATION_GRACE_S


DATABASES = FactSource("databases", _check_databases)
SOURCES = (DATABASES,)

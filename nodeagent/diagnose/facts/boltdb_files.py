"""Facts about the databases without which the Engines, containerd and Consul do not start."""

from __future__ import annotations

from typing import TypedDict

from nodeagent import paths
from nodeagent.diagnose.facts import Context, Source
from nodeagent.diagnose.facts.engine_config import data_root
from nodeagent.machine.boltdb import EMPTY

CONTAINERD = "/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db"
SNAPSHOTS = "/var/lib/containerd/io.containerd.snapshotter.v1.*/snapshots/*"
#: The second one's is that of servers made by Consul 1.20 or newer (hashicorp/raft-wal).
CONSUL = (f"{paths.CONSUL_DATA}/raft/raft.db", f"{paths.CONSUL_DATA}/raft/wal/wal-meta.db")
SYSTEM_ENGINE_ROOT = str(paths.SYSTEM_CONTAINERS.parent)
MAKING_S = 2.0
# Below an Engine's data-root.
OF_ENGINE = (
    "buildkit/*.db",
    "network/files/local-kv.db",
    "swarm/worker/tasks.db",
    "volumes/metadata.db",
)


class Databases(TypedDict):
    troubles: dict[str, str]  # of those that cannot be opened, by their paths
    # Whether containerd keeps images or containers, which its database alone knows. In older
    # Engines it only runs the containers.
    has_snapshots: bool


def _databases(context: Context) -> Databases:
    databases = [CONTAINERD, *CONSUL]
    for root in (data_root(context), SYSTEM_ENGINE_ROOT):
        for pattern in OF_ENGINE:
            databases += context.probes.glob(f"{root}/{pattern}")
    troubles = {}
    for path in databases:
        trouble = context.probes.database_trouble(path)
        if trouble == EMPTY and _is_being_made(context, path):
            continue
        if trouble:
            troubles[path] = trouble
    return {"troubles": troubles, "has_snapshots": bool(context.probes.glob(SNAPSHOTS))}


def _is_being_made(context: Context, path: str) -> bool:
    """Whether a file was written a moment ago: a new database is empty at first."""
    file = context.probes.stat(path)
    return file is None or context.probes.clock()["now"] - file.mtime_s < MAKING_S


DATABASES = Source("databases", _databases)
SOURCES = (DATABASES,)

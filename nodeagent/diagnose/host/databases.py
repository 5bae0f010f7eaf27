"""Checks the BoltDB files without which containerd and the Engines do not start.

With a damaged one, the daemon exits with a panic that names no file, and a restart does not help.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.core import paths
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.advice import move_away_command
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.data_root import data_root
from nodeagent.machine.linux.boltdb import EMPTY
from nodeagent.shared.findings import Check, Facts, Finding, failure
from nodeagent.shared.fixes import Fixes, restarts, safe

CONTAINERD_DATABASE = "/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db"
CONTAINERD_SNAPSHOTS = "/var/lib/containerd/io.containerd.snapshotter.v1.*/snapshots/*"
SYSTEM_ENGINE_ROOT = str(paths.SYSTEM_CONTAINERS.parent)
CREATION_GRACE_S = 2.0
# Below an Engine's data-root.
ENGINE_DATABASES = (
    "buildkit/*.db",
    "network/files/local-kv.db",
    "swarm/worker/tasks.db",
    "volumes/metadata.db",
)

# What is lost with a database, by the end of its path. The daemon recreates everything else.
LOSSES = {
    "network/files/local-kv.db": "networks that were made by hand have to be made again",
    "volumes/metadata.db": "volumes stay, without their labels and options",
}
BROKEN_WITHOUT_DATABASE = ("unit.*", "eng.*", "consul.*", "swarm.*", "ag.status")


class Databases(TypedDict):
    troubles: dict[str, str]  # by path, the error of each database that cannot be opened
    # Whether containerd stores images or containers, which only its database records. With older
    # Engines, containerd only runs the containers.
    has_snapshots: bool


def _read_databases(context: Context) -> Databases:
    databases = [CONTAINERD_DATABASE]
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


DATABASES = FactSource("databases", _read_databases)


def _check_databases(facts: Facts) -> Iterator[Finding]:
    databases = facts.if_collected(DATABASES, Databases(troubles={}, has_snapshots=False))
    for path, error in databases["troubles"].items():
        losses = [loss for end, loss in LOSSES.items() if path.endswith(end)]
        fix: Fixes = ()
        if path == CONTAINERD_DATABASE and facts[DATABASES]["has_snapshots"]:
            losses.append("only a backup of it helps: images and containers are lost without it")
        else:
            fix = _new_database_commands(facts, path)
        yield failure(
            cause=f"the database {path} {error}",
            evidence=("a power cut or a full disk can do that", *losses),
            fix=fix,
            explains=BROKEN_WITHOUT_DATABASE,
            is_persistent=True,
        )


def _new_database_commands(facts: Facts, path: str) -> Fixes:
    """Return the commands that give the daemon a new database, and keep the damaged one."""
    unit = paths.ENGINE_UNIT
    if path.startswith(SYSTEM_ENGINE_ROOT):
        unit = paths.SYSTEM_ENGINE_UNIT
    elif path == CONTAINERD_DATABASE:
        unit = paths.CONTAINERD_UNIT
    return (
        restarts(shell_command("systemctl", "stop", unit), stops_engine=unit == paths.ENGINE_UNIT),
        move_away_command(facts, path),
        safe(shell_command("systemctl", "reset-failed", unit)),
        safe(shell_command("systemctl", "start", unit)),
    )


CHECKS = (
    Check("host.databases", "host", "the daemons' databases can be opened", _check_databases),
)

"""Checks the BoltDB files without which containerd, the Engines and Consul do not start.

With a damaged one, the daemon exits with a panic that names no file, and a restart does not help.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.core import paths
from nodeagent.diagnose.consul.findings import replace_database_command
from nodeagent.diagnose.engine.findings import Commands
from nodeagent.diagnose.host.boltdb_facts import (
    CONSUL_DATABASES,
    CONTAINERD_DATABASE,
    DATABASES,
    SYSTEM_ENGINE_ROOT,
    Databases,
)
from nodeagent.diagnose.safe_advice import move_away_command
from nodeagent.shared.findings import Check, Facts, Finding, failure

# What is lost with a database, by the end of its path. The daemon recreates everything else.
LOSSES = {
    "network/files/local-kv.db": "networks that were made by hand have to be made again",
    "volumes/metadata.db": "volumes stay, without their labels and options",
}
BROKEN_WITHOUT_DATABASE = ("unit.*", "eng.*", "consul.*", "swarm.*", "ag.status")


def _check_databases(facts: Facts) -> Iterator[Finding]:
    databases = facts.if_collected(DATABASES, Databases(troubles={}, has_snapshots=False))
    for path, error in databases["troubles"].items():
        losses = [loss for end, loss in LOSSES.items() if path.endswith(end)]
        fix: Commands = ()
        look: Commands = ()
        if path in CONSUL_DATABASES:
            look = (replace_database_command(facts),)
        elif path == CONTAINERD_DATABASE and facts[DATABASES]["has_snapshots"]:
            losses.append("only a backup of it helps: images and containers are lost without it")
        else:
            fix = _new_database_commands(facts, path)
        yield failure(
            cause=f"the database {path} {error}",
            evidence=("a power cut or a full disk can do that", *losses),
            fix=fix,
            look=look,
            explains=BROKEN_WITHOUT_DATABASE,
            is_persistent=True,
        )


def _new_database_commands(facts: Facts, path: str) -> Commands:
    """Return the commands that give the daemon a new database, and keep the damaged one."""
    unit = paths.ENGINE_UNIT
    if path.startswith(SYSTEM_ENGINE_ROOT):
        unit = paths.SYSTEM_ENGINE_UNIT
    elif path == CONTAINERD_DATABASE:
        unit = paths.CONTAINERD_UNIT
    return (
        f"systemctl stop {unit}",
        move_away_command(facts, path),
        f"systemctl reset-failed {unit}",
        f"systemctl start {unit}",
    )


CHECKS = (
    Check("host.databases", "host", "the daemons' databases can be opened", _check_databases),
)

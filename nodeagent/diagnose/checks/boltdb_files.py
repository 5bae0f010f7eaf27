"""Whether the databases are whole without which containerd, the Engines and Consul do not start.

Such a daemon ends with a panic that names no file, and starting it again does not help.
"""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent import paths
from nodeagent.diagnose.checks.consul_common import replace_database
from nodeagent.diagnose.checks.engine_common import Commands
from nodeagent.diagnose.facts.boltdb_files import (
    CONSUL,
    CONTAINERD,
    DATABASES,
    SYSTEM_ENGINE_ROOT,
    Databases,
)
from nodeagent.diagnose.findings import Check, Facts, Finding
from nodeagent.diagnose.safe_advice import set_aside

# What is lost with a database, by the end of its path. All else is made again.
LOSSES = {
    "network/files/local-kv.db": "networks that were made by hand have to be made again",
    "volumes/metadata.db": "volumes stay, without their labels and options",
}
EXPLAINS = ("unit.*", "eng.*", "consul.*", "swarm.*", "ag.status")


def _databases(facts: Facts) -> Iterator[Finding]:
    databases: Databases = facts.newer(DATABASES.name, {"troubles": {}})
    for path, trouble in databases["troubles"].items():
        losses = [loss for end, loss in LOSSES.items() if path.endswith(end)]
        yield Finding(
            cause=f"the database {path} {trouble}",
            evidence=("a power cut or a full disk can do that", *losses),
            fix=_way_out(facts, path),
            explains=EXPLAINS,
            lasts=True,
        )


def _way_out(facts: Facts, path: str) -> Commands:
    """Return how the daemon gets a new database; the damaged one is kept."""
    if path in CONSUL:
        return (replace_database(facts),)
    unit = paths.ENGINE_UNIT
    if path.startswith(SYSTEM_ENGINE_ROOT):
        unit = paths.SYSTEM_ENGINE_UNIT
    elif path == CONTAINERD:
        unit = "containerd.service"
        if facts[DATABASES]["has_snapshots"]:
            return (f"restore {path} from a backup: images and containers are lost without it",)
    return (
        f"systemctl stop {unit}",
        set_aside(facts, path),
        f"systemctl reset-failed {unit}",
        f"systemctl start {unit}",
    )


CHECKS = (Check("host.databases", "host", "the daemons' databases can be opened", _databases),)

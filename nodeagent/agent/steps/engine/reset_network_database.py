"""Resets the Engine's network database when the Engine cannot start because of it.

If Engine 26.1 once fails to set up its bridge at a start, because iptables failed, it keeps two
bridges in the database and never starts again. 27.5.1 has fixed this, and 20.10 recovers by itself.
Without the database the Engine creates a new one, with only its built-in networks. So the file is
renamed only if none of the owner's networks are in it, and it is never deleted.
docs/decisions/0012-the-network-database-is-renamed.md says how running two Engines causes this.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from nodeagent.agent.converge.changes import RenameOutsideSandbox, RestartUnit
from nodeagent.agent.converge.plan import Plan, block, change
from nodeagent.core import paths
from nodeagent.machine.docker.dockerd import NETWORK_DB

DB_FILE = NETWORK_DB  # below the Engine's data-root
BUILTIN_NETWORKS = {"bridge", "host", "none", "ingress", "docker_gwbridge"}
_BRIDGE_TWICE = re.compile(r"conflicts with network \w+ \(\w+\): networks have same bridge name")


def is_cause_of_failure(journal: Iterable[str]) -> bool:
    """Whether the Engine's last log lines say that it exited because of this database."""
    return any(_BRIDGE_TWICE.search(line) for line in journal)


def moved_path(db_path: Path) -> Path:
    """Return the path to which the database is renamed."""
    return db_path.with_name(f"{db_path.name}.set-aside")


def plan_reset(db_path: Path, networks: tuple[str, ...], *, is_moved_away: bool) -> Plan:
    """Move the database away and restart the Engine; block if `networks` include the owner's.

    It also blocks if `networks` is empty: every database has the built-in ones, so this one could
    not be read. `is_moved_away` means that only the restart is left to do.
    """
    restart = RestartUnit(paths.ENGINE_UNIT, "its network database was moved away")
    if is_moved_away:
        return change(restart)
    user_networks = sorted(set(networks) - BUILTIN_NETWORKS)
    if not networks or user_networks:
        names = f" ({', '.join(user_networks)})" if user_networks else ""
        return block(
            "the Engine's network database holds its bridge twice, and it cannot start with that "
            "(moby issue 49291); without that file it can, but your own networks are in it, too"
            f"{names}",
            fix=f"mv -n {db_path} /root/; systemctl restart docker; docker network create …",
        )
    reason = "the Engine cannot start with it, and it has no networks of yours"
    return change(RenameOutsideSandbox(db_path, moved_path(db_path), reason), restart)

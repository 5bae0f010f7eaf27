"""The Engine's own store of networks, without which it starts again if it fails over that store.

An Engine 26.1 that once cannot set up its bridge at a start, because iptables failed, keeps two
bridges in its store and never starts again. 27.5.1 has this mended, and 20.10 gets over it. Without
the store the Engine makes a new one, with its own networks alone: so the store is renamed only if
none of the owner's are in it, and never deleted.
docs/decisions/0012-the-engines-store-is-set-aside.md says why the two Engines bring this about.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import RenameOutsideSandbox, RestartUnit
from nodeagent.converge.plan import Plan, block, change
from nodeagent.machine.dockerd_flags import NETWORK_STORE

STORE = NETWORK_STORE  # below the Engine's data-root
OWN_NETWORKS = {"bridge", "host", "none", "ingress", "docker_gwbridge"}  # made by the Engine itself
_BRIDGE_TWICE = re.compile(r"conflicts with network \w+ \(\w+\): networks have same bridge name")


def is_blamed(journal: Iterable[str]) -> bool:
    """Whether the Engine's last lines say that it ended over this store."""
    return any(_BRIDGE_TWICE.search(line) for line in journal)


def aside(store: Path) -> Path:
    """Return the name under which the store is kept once it is taken away."""
    return store.with_name(f"{store.name}.set-aside")


def renew(store: Path, networks: tuple[str, ...], *, is_aside: bool) -> Plan:
    """Put the store aside and restart the Engine; blocks if `networks` of the owner's are in it.

    With no `networks` at all it blocks, too: any store has the Engine's own, so this one could not
    be read. `is_aside`: it was taken away, and the Engine has not been restarted since.
    """
    restart = RestartUnit(paths.ENGINE_UNIT, "its store of networks was set aside")
    if is_aside:
        return change(restart)
    owners = sorted(set(networks) - OWN_NETWORKS)
    if not networks or owners:
        names = f" ({', '.join(owners)})" if owners else ""
        return block(
            "the Engine's store of networks holds its bridge twice, and it cannot start with that "
            "(moby issue 49291); without the store it can, but your own networks are in it, too"
            f"{names}",
            fix=f"mv -n {store} /root/; systemctl restart docker; docker network create …",
        )
    reason = "the Engine cannot start with it, and it has no networks of yours"
    return change(RenameOutsideSandbox(store, aside(store), reason), restart)

"""Whether a new manager would receive the Swarm's state intact. It has no side effects.

Any manager may be the leader that has to send it. A server whose Engine cannot writes the Engine's
version to `KvKeys.unsendable_state` (agent/steps/manager_copy.py).
"""

from __future__ import annotations

from collections.abc import Iterable

from nodeagent.core.control_characters import one_line
from nodeagent.machine.model import Entries
from nodeagent.shared.records.kv_keys import KvKeys


def obstacle(keys: KvKeys, entries: Entries, running_servers: Iterable[str]) -> str:
    """Return why no manager may join now; "" if one may."""
    for server in sorted(running_servers):
        if entry := entries.get(keys.unsendable_state(server)):
            return describe(server, entry.value)
    return ""


def describe(server: str, engine_version: str) -> str:
    return one_line(
        f"the Swarm's state is larger than 4 MiB, and Docker {engine_version} on {server} cannot "
        "send that to another manager"
    )

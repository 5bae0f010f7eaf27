"""Stores the heartbeat URL in Consul. It runs on a server: see machine/ssh/calls.py."""

from __future__ import annotations

from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_programs import run_nodeagent


def store_heartbeat(prefix: str, key: str, url: str) -> RemoteResult:
    """Deleting the record of the last check, below `prefix`, makes the next one due immediately."""
    result = run_nodeagent(("consul", "kv", "delete", "-recurse", prefix))
    if result.exit_code != 0 or not url:
        return result
    return run_nodeagent(("consul", "kv", "put", key, "-"), url.encode())

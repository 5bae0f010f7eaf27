"""Reads all of the cluster's keys that this node may read, with one request."""

from __future__ import annotations

from nodeagent.machine.model import Entries
from nodeagent.machine.protocols import Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec


def readable_entries(spec: NodeSpec, host: Host) -> Entries:
    """Return these keys. Until the next change, a round's cache then serves any one of them."""
    keys = KvKeys(spec.key_prefix)
    return host.consul.get(*keys.readable(host.network.hostname(), is_server=spec.is_server))

"""Blocks a node that has too little free disk space for Consul."""

from __future__ import annotations

from nodeagent.agent.converge.plan import Plan, block
from nodeagent.core import paths

# With less free disk space Consul keeps running, but soon stores none of the cluster's writes, and
# says so only in its log. Since 1.20 a server allocates this much for each segment of its Raft log
# (hashicorp/raft-wal, DefaultSegmentSize).
MIN_FREE_BYTES = 1 << 26


def block_on_full_disk(free_bytes: int) -> Plan:
    return block(
        f"the disk is full: {paths.STATE} has {free_bytes >> 20} MiB left",
        fix="df -h; then docker image prune, or journalctl --vacuum-size=100M",
    )

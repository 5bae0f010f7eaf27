"""Takes a snapshot of this node's configuration, without changing anything."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial

from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline import (
    capture_files,
    capture_firewall,
    capture_host,
    capture_workloads,
)
from nodeagent.diagnose.baseline.compare_snapshots import Items, Snapshot
from nodeagent.diagnose.collect import Context


def take_snapshot(context: Context, previous: Snapshot) -> Snapshot:
    """Return all subjects that can be read now; raises PermissionError unless run as root.

    Files that have not changed since the snapshot `previous` are not read again.
    """
    # The subjects that query a daemon come last, because a daemon may hang.
    subjects: dict[str, Callable[[Context], Items]] = {
        "mount": capture_host.mounts,
        "link": capture_host.links,
        "address": capture_host.addresses,
        "route": capture_host.routes,
        "routing rule": capture_host.routing_rules,
        "neighbour": capture_host.neighbours,
        "queue": capture_host.queues,
        "iptables": capture_firewall.iptables,
        "nft": capture_firewall.nftables,
        "sysctl": capture_host.kernel_settings,
        "package": capture_host.packages,
        "port": capture_host.ports,
        "container": capture_workloads.containers,
        "file": partial(capture_files.files, previous=previous.get("file", {})),
        "unit": capture_host.units,
        "resolver": capture_host.resolver,
        "node": capture_workloads.nodes,
        "service": capture_workloads.services,
        "maintenance": capture_workloads.maintenance,
    }
    snapshot: Snapshot = {}
    for subject, read in subjects.items():
        # A program is not installed or hangs, or its output is unexpected.
        with contextlib.suppress(HostError, ValueError, LookupError, TypeError):
            snapshot[subject] = read(context)
    return snapshot

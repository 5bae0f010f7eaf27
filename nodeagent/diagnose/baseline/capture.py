"""Takes a snapshot of this node's configuration, without changing anything."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

from nodeagent.core.errors import HostError
from nodeagent.diagnose.baseline import (
    capture_files,
    capture_firewall,
    capture_host,
    capture_workloads,
)
from nodeagent.diagnose.baseline.snapshots import CaptureContext, Items, Snapshot

#: The subjects that query a daemon come last, because a daemon may hang.
SUBJECTS: Mapping[str, Callable[[CaptureContext], Items]] = {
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
    "file": capture_files.files,
    "unit": capture_host.units,
    "resolver": capture_host.resolver,
    "node": capture_workloads.nodes,
    "service": capture_workloads.services,
    "maintenance": capture_workloads.maintenance,
}


def take_snapshot(capture: CaptureContext) -> Snapshot:
    """Return all subjects that can be read now; raises PermissionError unless run as root."""
    snapshot: Snapshot = {}
    for subject, read in SUBJECTS.items():
        # A program is not installed or hangs, or its output is unexpected.
        with contextlib.suppress(HostError, ValueError, LookupError, TypeError):
            snapshot[subject] = read(capture)
    return snapshot

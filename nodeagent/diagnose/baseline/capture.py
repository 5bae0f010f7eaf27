"""Takes a picture of this node, and changes nothing."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

from nodeagent.diagnose.baseline import (
    capture_files,
    capture_firewall,
    capture_host,
    capture_workloads,
)
from nodeagent.diagnose.baseline.snapshots import Items, Picture, View
from nodeagent.errors import HostError

#: Those that ask a daemon come last: it may hang.
SUBJECTS: Mapping[str, Callable[[View], Items]] = {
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


def take(view: View) -> Picture:
    """Return all subjects that can be read now; raises PermissionError for anybody but root."""
    picture: Picture = {}
    for subject, read in SUBJECTS.items():
        # A program is not installed or hangs, or it has printed what nobody expects.
        with contextlib.suppress(HostError, ValueError, LookupError, TypeError):
            picture[subject] = read(view)
    return picture

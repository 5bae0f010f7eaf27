"""Takes a picture of this node, and changes nothing."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

from nodeagent.errors import HostError
from nodeagent.picture import engine, files, firewall, machine
from nodeagent.picture.picture import Items, Picture, View

#: Those that ask a daemon come last: it may hang.
SUBJECTS: Mapping[str, Callable[[View], Items]] = {
    "mount": machine.mounts,
    "link": machine.links,
    "address": machine.addresses,
    "route": machine.routes,
    "routing rule": machine.routing_rules,
    "neighbour": machine.neighbours,
    "queue": machine.queues,
    "iptables": firewall.iptables,
    "nft": firewall.nftables,
    "sysctl": machine.kernel_settings,
    "package": machine.packages,
    "port": machine.ports,
    "container": engine.containers,
    "file": files.files,
    "unit": machine.units,
    "resolver": machine.resolver,
    "node": engine.nodes,
    "service": engine.services,
    "maintenance": engine.maintenance,
}


def take(view: View) -> Picture:
    """Return all subjects that can be read now; raises PermissionError for anybody but root."""
    picture: Picture = {}
    for subject, read in SUBJECTS.items():
        # A program is not installed or hangs, or it has printed what nobody expects.
        with contextlib.suppress(HostError, ValueError, LookupError, TypeError):
            picture[subject] = read(view)
    return picture

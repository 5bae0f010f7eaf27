"""Checks that packets of full size reach the other nodes.

A switch drops packets that exceed its MTU, and tells nobody. Connections then open, and hang at
their first large message, so the effects look like faults of Consul or the Swarm.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypedDict

from nodeagent.core import port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import read_own_address
from nodeagent.diagnose.network.peers import MAX_PEERS, known_peers
from nodeagent.shared.findings import Check, Facts, Finding, failure
from nodeagent.shared.fixes import safe

MAX_EVIDENCE = 4  # lines about peers


class NarrowPath(TypedDict):
    """A peer that only small packets reach. Sizes include the IP header, as an MTU does."""

    peer: str
    full_bytes: int
    largest_bytes: int
    interface: str  # of this node; "" if it is unknown


def find_narrow_paths(context: Context) -> list[NarrowPath]:
    """Send each known node a packet of full size. A node that does not answer is left out."""
    address, _ = read_own_address(context)
    peers = context.cached(known_peers)[:MAX_PEERS]
    if not (address and peers and context.spec):
        return []
    _, port = port_numbers.consul_ports(context.spec.consul.port_offset)
    is_encrypted = context.spec.is_secured

    def measure(peer: str) -> NarrowPath | None:
        limit = context.probes.size_limit(address, peer, port, is_encrypted=is_encrypted)
        if limit is None:
            return None
        full, largest, interface = limit
        return {"peer": peer, "full_bytes": full, "largest_bytes": largest, "interface": interface}

    with ThreadPoolExecutor(len(peers)) as pool:
        return [path for path in pool.map(measure, peers) if path]


NARROW_PATHS = FactSource("net.narrow_paths", find_narrow_paths, is_slow=True, is_essential=True)


def _check_packet_size(facts: Facts) -> Iterator[Finding]:
    narrow = facts.if_collected(NARROW_PATHS, [])
    if not narrow:
        return
    worst = min(narrow, key=lambda path: path["largest_bytes"])
    mtu = worst["largest_bytes"]
    evidence = [
        f"TCP to {path['peer']}: {path['largest_bytes']} bytes arrive, and one more does not"
        for path in narrow[:MAX_EVIDENCE]
    ]
    evidence.append("raise the MTU of the network in between, or lower that of each node")
    fix = []
    for interface in sorted({path["interface"] for path in narrow} - {""}):
        command = shell_command("ip", "link", "set", "dev", interface, "mtu", mtu)
        fix.append(safe(command, comment="and in the network configuration, for the next boot"))
    yield failure(
        cause=f"the network drops packets of {worst['full_bytes']} bytes to {worst['peer']}: "
        f"the largest that arrives has {mtu}",
        evidence=tuple(evidence),
        fix=tuple(fix),
        is_public=True,
        explains=(*BROKEN_WITHOUT_CLUSTER, "host.net.peers", "unit.consul", "ag.*"),
    )


CHECKS = (
    Check("host.net.size", "host", "packets of full size reach other nodes", _check_packet_size),
)

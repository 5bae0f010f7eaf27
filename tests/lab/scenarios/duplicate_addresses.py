"""Finds an overlay network's address that two nodes have, and mends that as the manual says."""

from __future__ import annotations

import re
from collections import Counter

from tests.lab.rig import pages
from tests.lab.rig.lab import Machine

PAGE = "diagnose/swarm.overlay.md"
TIMEOUT_S = 300


def addresses(node: Machine, network: str) -> dict[str, str]:
    """The addresses of a node's endpoints by their names; none if it is not in the network."""
    command = pages.printed(PAGE, "network inspect", {"NETWORK": network})
    listed = node.sh(command, check=False, timeout_s=TIMEOUT_S)
    return dict(re.findall(r'"Name": "(.*)",\s+"IPv4Address": "(.*)"', listed))


def affected_node(nodes: list[Machine], network: str) -> Machine | None:
    """The first node whose load balancer has an address that is in use twice."""
    listed = [addresses(node, network) for node in nodes]
    uses = Counter(address for of_node in listed for address in of_node.values())
    for node, of_node in zip(nodes, listed, strict=True):
        if uses[of_node.get(f"{network}-endpoint", "")] > 1:
            return node
    return None


def mend(node: Machine) -> None:
    node.sh(pages.printed(PAGE, "drain --back"), timeout_s=TIMEOUT_S)

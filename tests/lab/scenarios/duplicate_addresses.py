"""Finds an overlay network's address that two nodes have, and mends that as the manual says."""

from __future__ import annotations

import re
from collections import Counter

from tests.lab.rig import pages
from tests.lab.rig.lab import Machine

PAGE = "network.md"
TIMEOUT_S = 300


def addresses(node: Machine, network: str) -> dict[str, str]:
    """The addresses of a node's endpoints by their names; none if it is not in the network."""
    command = pages.printed(PAGE, "network inspect", {"NETWORK": network})
    listed = node.sh(command, check=False, timeout_s=TIMEOUT_S)
    return dict(re.findall(r'"Name": "(.*)",\s+"IPv4Address": "(.*)"', listed))


def mend(nodes: list[Machine], network: str) -> list[Machine]:
    """Drain each node with an address that is in use twice, and return these nodes."""
    listed = {node.name: addresses(node, network).values() for node in nodes}
    uses = Counter(address for of_node in listed.values() for address in of_node)
    affected = [node for node in nodes if any(uses[each] > 1 for each in listed[node.name])]
    for node in affected:
        node.sh(pages.printed(PAGE, "drain --back"), timeout_s=TIMEOUT_S)
    return affected

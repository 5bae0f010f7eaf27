"""Checks that the servers keep their quorum if one zone is lost."""

from __future__ import annotations

from collections.abc import Iterator

from nodeagent.diagnose.swarm.nodes_down import SWARM_NODES
from nodeagent.machine.consul.responses import majority
from nodeagent.shared.findings import Check, Facts, Finding


def _check_zones(facts: Facts) -> Iterator[Finding]:
    """Find a zone, by the label `zone`, whose loss would end the quorum.

    That is only a note if the cluster is in a single zone, or has fewer than three managers.
    """
    nodes = facts[SWARM_NODES]
    zones = {node.get("zone", "") for node in nodes} - {""}
    managers = [node for node in nodes if node["role"] == "manager"]
    for zone in sorted(zones):
        inside = [node["name"] for node in managers if node.get("zone") == zone]
        if len(managers) - len(inside) >= majority(len(managers)):
            continue
        is_avoidable = len(zones) > 1 and len(managers) >= 3
        yield Finding(
            cause=f"the loss of zone {zone} would end the quorum: it has {len(inside)} of "
            f"{len(managers)} servers",
            evidence=(f"zone={zone}: {', '.join(inside)}",),
            severity="warn" if is_avoidable else "info",
        )


CHECKS = (Check("swarm.zones", "swarm", "the quorum survives the loss of a zone", _check_zones),)

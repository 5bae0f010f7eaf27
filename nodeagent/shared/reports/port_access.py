"""Messages that describe who can reach a cluster's published ports, and its own ports."""

from __future__ import annotations

from nodeagent.spec.keys import Ports

OPEN_MESSAGE = "published ports are open to all; ports.public limits them"
CLOSED_MESSAGE = "the cluster's own ports answer only its nodes"


def describe_access(ports: Ports) -> str:
    """Return a line that says who can reach the ports that containers publish."""
    if ports.public is None:
        return OPEN_MESSAGE
    others = " and ".join(("the cluster", *ports.networks))
    if not ports.public:
        return f"published ports are open only to {others}"
    return f"published {', '.join(ports.public)}: open to all; others: only to {others}"

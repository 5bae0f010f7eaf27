"""Finds the addresses of the network namespace to which the Engine forwards ingress ports.

Since 29.8 these ports are mapped as a container's are, in the chain DOCKER and with a docker-proxy
(https://github.com/moby/moby/pull/53118). Only their destination tells them from a container's.
The kernel is asked, because a manager without a leader does not describe its networks.
"""

from __future__ import annotations

from nodeagent.core import json_text
from nodeagent.core.errors import CommandFailed
from nodeagent.diagnose.collect import Context

SANDBOX = "/run/docker/netns/ingress_sbox"


def ingress_addresses(context: Context) -> set[str]:
    """Return the sandbox's IP addresses; none outside a Swarm. Only root may ask."""
    if not context.probes.is_root():
        raise PermissionError(1, "", SANDBOX)
    try:
        links = context.probes.run("nsenter", f"--net={SANDBOX}", "ip", "-j", "address")
    except CommandFailed:  # there is no such namespace
        return set()
    addresses = set()
    for link in json_text.parse(links):
        addresses |= {address["local"] for address in link["addr_info"]}
    return addresses

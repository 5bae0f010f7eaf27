"""Port knocking: the firewall rules that let a machine in for a while after it has knocked.

The kernel itself checks a knock, so new machines also get in while the agent is stopped.
machine/network/firewall_knock.py has the packet.
"""

from __future__ import annotations

from nodeagent.core import port_numbers
from nodeagent.core.errors import Secret

OPEN_AFTER_KNOCK = "10m"  # how long a sender passes, as a duration of nftables

DEFINE_SET = (
    "set knocked { type ipv4_addr; flags dynamic, timeout; "
    f"timeout {OPEN_AFTER_KNOCK}; size 65535; }}"
)
ACCEPT_SENDERS = "ip saddr @knocked accept"


def rule_for_key(key: Secret, own_address: str) -> str:
    """Return the rule that adds the sender of a knock with this gossip key to the set."""
    from nodeagent.machine.network.firewall_knock import PAYLOAD_BYTES, payload

    # The payload begins after the 64 bits of UDP's header.
    expected = f"@th,64,{PAYLOAD_BYTES * 8} 0x{payload(key.reveal(), own_address).hex()}"
    return f"udp dport {port_numbers.FILES_PORT} {expected} update @knocked {{ ip saddr }} accept"

"""Finds out whether packets through the tunnel reach VXLAN's port; a handshake does not show that.

A firewall that admits by interface lets WireGuard's own packets in, and drops those that come out
of the tunnel. The kernel has VXLAN's port, so no program can listen there. Instead two rules note
the senders: one before any firewall's rules, and one after them all. VXLAN's packets count too.
"""

from __future__ import annotations

import re

from nodeagent.agent.features.encryption.keys_and_peers import INTERFACE

TABLE = "nodeagent_held"  # which data/ports/tables.sh keeps through a firewall's reload
ARRIVED, PASSED = "tunnel_arrived", "tunnel_passed"  # its sets
ADVICE = f"let the nodes' firewalls accept the packets of the interface {INTERFACE}"
# -400 puts fragments together, and firewalls begin with iptables' table `raw`, at -300.
_HOOKS = {ARRIVED: "prerouting priority -399", PASSED: "input priority 2147483647"}


def rules(vxlan_port: int) -> str:
    """Return the sets and chains for the table of the step `ports`. They drop nothing."""
    text = ""
    for name, hook in _HOOKS.items():
        text += (
            f"set {name} {{ type ipv4_addr; flags dynamic, timeout; timeout 60s; size 65535; }}\n"
            f"chain {name} {{\n    type filter hook {hook}\n"
            f'    iifname "{INTERFACE}" udp dport {vxlan_port} update @{name} {{ ip saddr }}\n}}\n'
        )
    return text


def list_command(name: str) -> tuple[str, ...]:
    return ("nft", "list", "set", "inet", TABLE, name)


def addresses_in(listing: str) -> frozenset[str]:
    """Return the senders in what `list_command` has printed."""
    return frozenset(re.findall(r"\d+\.\d+\.\d+\.\d+", listing))

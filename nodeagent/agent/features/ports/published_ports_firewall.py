"""The firewall rules that open published ports only to whom the spec names.

The Engine forwards published ports past any firewall of the machine (moby #22054). So separate
nftables tables drop the unwanted packets, whatever other tables accept. They open nothing.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Collection, Iterable

from nodeagent.core import port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import IPV4
from nodeagent.spec.keys import Ports

_NODES_PREFIX = "# nodes:"  # begins the line of RULES that has their addresses
_BRIDGES = '{ "docker0", "docker_gwbridge" }'  # the others are br-ID


def node_addresses(host: Host, rules: str) -> frozenset[str]:
    """Return the live members' addresses; while Consul has no leader, those in `rules`."""
    known = re.findall(rf"^{_NODES_PREFIX}(.*)$", rules, re.MULTILINE)
    addresses = set(" ".join(known).split())
    with contextlib.suppress(HostError):
        members = host.consul.members()
        if any(member.server and member.alive for member in members) and host.consul.leader():
            addresses = {member.address for member in members if member.alive}
    return frozenset(filter(IPV4.fullmatch, addresses))


def rules(
    ports: Ports, interface: str, nodes: Collection[str], other_bridges: Iterable[str]
) -> str:
    """Return the chains for published ports; data/ports/tables.sh adds the rule for docker-proxy.

    The chain `published` gets outside packets for a published port. It matches the port that the
    client connected to, before DNAT.
    """
    trusted = []
    if nodes:
        trusted.append(f'iifname "{interface}" ip saddr {_nft_set(nodes)} accept')
    for network in ports.networks:
        family = "ip" if ipaddress.ip_network(network).version == 4 else "ip6"
        trusted.append(f"{family} saddr {network} accept")
    names = [f'"{name}"' for name in other_bridges]
    except_other_bridges = f" iifname != {_nft_set(names)}" if names else ""
    trusted += [f"iifname {_BRIDGES} accept", f'iifname "br-*"{except_other_bridges} accept']
    public = []
    for entry in ports.public or ():
        numbers, _, protocol = entry.partition("/")
        for each in (protocol,) if protocol else ("tcp", "udp"):
            public.append(f"meta l4proto {each} ct original proto-dst {numbers} accept")
    swarm_ports = (
        port_numbers.SWARM_MANAGER_PORT,
        port_numbers.VXLAN_PORT,
        port_numbers.ENGINE_GOSSIP_PORT,
    )
    accept_established = "ct state established,related accept"
    chains = {
        "trusted": trusted,
        "published": ["jump trusted", *public, "drop"],
        "unpublished": ["jump trusted", "drop"],
        "forward": [
            "type filter hook forward priority -10",
            accept_established,
            "ct status dnat goto published",
            f"oifname {_BRIDGES} goto unpublished",
            f'oifname "br-*"{except_other_bridges.replace("iifname", "oifname")} goto unpublished',
        ],
        "input": [
            "type filter hook input priority -10",
            accept_established,
            'iifname "lo" accept',
            f"meta l4proto {{ tcp, udp }} th dport {_nft_set(map(str, swarm_ports))} accept",
        ],
    }
    lines = [" ".join((_NODES_PREFIX, *sorted(nodes)))]
    for name, chain in chains.items():
        lines += [f"chain {name} {{", *(f"    {rule}" for rule in chain), "}"]
    return "\n".join(lines) + "\n"


def _nft_set(elements: Iterable[str]) -> str:
    return f"{{ {', '.join(sorted(elements))} }}"

"""The firewall of the stand-in for a provider (account.py), as nftables rules of the lab's bridge.

A bridge does not track connections here. So the rules drop the packets that begin a TCP connection,
and all UDP, ICMP and ESP that another droplet or the owner sends, unless a firewall lets them in.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from tests.lab.rig.host import write_atomically
from tests.lab.rig.lab import Lab

#: The account's owner has this address, outside the droplets' private network (RFC 5737: nobody's).
OWNER = "203.0.113.1"

#: A record of a droplet, a firewall or a firewall's rule, as in the provider's API.
Entry = Mapping[str, Any]


def build(lab: Lab, firewalls: Collection[Entry], droplets: Collection[Entry]) -> None:
    """Have the bridge drop what these firewalls do not let in, in place of any earlier ones."""
    lines: list[str] = []
    for droplet in droplets:
        lines += _rules(droplet, firewalls, droplets)
    rules = "\n".join(lines)
    file = lab.state_dir / "account.nft"
    write_atomically(
        file,
        f"""
table bridge account
delete table bridge account
table bridge account {{
    chain droplets {{
{rules}
    }}
    chain passing {{ type filter hook forward priority 0; jump droplets; }}
    chain owner {{ type filter hook output priority 0; ip saddr {OWNER} jump droplets; }}
}}
""",
    )
    lab.run("nft", "-f", file)


def _rules(
    droplet: Entry, firewalls: Collection[Entry], droplets: Collection[Entry]
) -> Iterator[str]:
    """nftables rules for what is sent to one droplet; none if it is behind no firewall."""
    tags = set(droplet["tags"])
    own_firewalls = [
        firewall
        for firewall in firewalls
        if droplet["id"] in firewall["droplet_ids"] or tags & set(firewall["tags"])
    ]
    if not own_firewalls:
        return
    to_droplet = f"ip daddr {{ {', '.join(addresses(droplet))} }}"
    for firewall in own_firewalls:
        for rule in firewall["inbound_rules"]:
            for match in _matches(rule, droplets):
                yield f"{to_droplet} {match} accept"
    yield f"{to_droplet} tcp flags & (syn|ack) == syn drop"
    for protocol in ("udp", "icmp", "esp"):
        yield f"{to_droplet} meta l4proto {protocol} drop"


def _matches(rule: Entry, droplets: Collection[Entry]) -> Iterator[str]:
    """What packets that an inbound rule lets in have in common, in the words of nftables."""
    sources = rule["sources"]
    source_tags = set(sources.get("tags") or ())
    source_addresses = [
        address
        for address in sources.get("addresses") or ()
        if ":" not in address  # IPv4 alone
    ]
    for droplet in droplets:
        if source_tags & set(droplet["tags"]):
            source_addresses += addresses(droplet)
    ports = str(rule.get("ports") or "")
    for address in source_addresses:
        source = "" if address == "0.0.0.0/0" else f"ip saddr {address} "
        if rule["protocol"] == "icmp":
            yield f"{source}meta l4proto icmp"
        elif ports in ("all", "0", "1-65535"):
            yield f"{source}meta l4proto {rule['protocol']}"
        else:
            yield f"{source}{rule['protocol']} dport {ports}"


def addresses(droplet: Entry) -> list[str]:
    """A droplet's IPv4 addresses, in the order of its record."""
    return [interface["ip_address"] for interface in droplet["networks"]["v4"]]

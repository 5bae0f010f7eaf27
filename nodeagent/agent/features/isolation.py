"""The firewall rules that keep the containers of a rehearsal from reaching other machines.

The step `ports` loads them with its own rules, before the node joins a Swarm and at every boot.
They apply only to containers, so the node still pulls images and reads the backups. Overlay
networks are not affected, because the node itself sends their packets.
"""

from __future__ import annotations

from collections.abc import Collection

from nodeagent.core import paths, port_numbers

SUMMARY = "containers reach only the rehearsal's nodes"
#: For the Engine's drop-in, after the line that loads the rules.
ENGINE_CONDITION = f"""\
# In a rehearsal, the Engine must not start containers without these rules.
ExecStartPre={paths.NFT} list chain inet {paths.PORTS_TABLES[0]} isolation
"""

_REJECT = "reject with icmpx admin-prohibited"
_FIRST_NAME_OFFSET = 8 + 12  # in bytes, after the headers of UDP and DNS
_MAX_OFFSET = 255  # in a packet, that an expression of nftables can have on every kernel
_MAX_COMPARED_BYTES = 16  # by one expression


def rules(domain: str, nodes: Collection[str], other_bridges: Collection[str]) -> str:
    """Return the chains, for IPv4 and IPv6.

    `nodes` are the rehearsal's addresses. `other_bridges` are named like the Engine's bridges, but
    lead to other machines.
    """
    forward = ["type filter hook forward priority -20"]
    forward.append("ct direction reply accept")  # to a client of a published port
    if nodes:
        forward.append(f"ip daddr {{ {', '.join(sorted(nodes))} }} accept")
    forward += [f'oifname "{name}" {_REJECT}' for name in other_bridges]
    forward += ['oifname { "docker0", "docker_gwbridge" } accept', 'oifname "br-*" accept', _REJECT]
    # The node's DNS server would forward a query for any other name.
    queries = [
        "type filter hook input priority -20",
        f'iifname != "lo" ip daddr {port_numbers.DNS_ADDRESS} meta l4proto {{ tcp, udp }} '
        "th dport 53 goto isolation_names",
    ]
    names = ["tcp flags & psh == 0 accept", *_accept_queries(domain), "reject"]
    lines = []
    chains = {"isolation": forward, "isolation_names": names, "isolation_dns": queries}
    for name, chain in chains.items():
        lines += [f"chain {name} {{", *(f"    {rule}" for rule in chain), "}"]
    return "\n".join(lines) + "\n"


def _accept_queries(domain: str) -> list[str]:
    """Return rules that accept a query for a name in the domain.

    nftables cannot search a packet, so there is one rule for each position at which the domain can
    begin. Each label has its length before it, and a zero ends the name (RFC 1035, section 3.1).
    """
    labels = domain.strip(".").encode().split(b".")
    ending = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    accepted = []
    for offset in range(_FIRST_NAME_OFFSET, _MAX_OFFSET - len(ending)):
        comparisons = []
        for start in range(0, len(ending), _MAX_COMPARED_BYTES):
            part = ending[start : start + _MAX_COMPARED_BYTES]
            comparisons.append(f"@th,{(offset + start) * 8},{len(part) * 8} 0x{part.hex()}")
        accepted.append(f"{' '.join(comparisons)} accept")
    return accepted

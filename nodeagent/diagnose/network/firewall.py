"""Checks that this machine's firewall drops nothing that the cluster needs.

No rule is interpreted here. The kernel gets a copy of the rules in a network namespace, and real
packets are sent through it (machine/probes/firewall.py). A fix is also tested on that copy, and is
offered only if it lets those packets pass.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface
from typing import NamedTuple, TypedDict

from nodeagent.agent.features import wireguard
from nodeagent.agent.steps import dns
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.facts import daemon_options
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network import rules
from nodeagent.diagnose.network.address import read_own_address
from nodeagent.diagnose.network.peers import MAX_PEERS, known_peers
from nodeagent.machine.probes.protocol import NetworkSetup, Packet
from nodeagent.shared.findings import Check, Facts, Finding, note
from nodeagent.shared.fixes import safe
from nodeagent.shared.records.encryption_records import SENDING_PHASES, TunnelSettings

# The directions in which packets are sent: from other nodes, to them, and containers' DNS queries.
INBOUND, OUTBOUND, DNS = "from", "to", "dns"
TUNNEL = "in WireGuard's tunnel from"  # like INBOUND, on the tunnel's interface
BRIDGE = "docker0"
_DROPS = re.compile(r"(?i)\b(drop|reject)\b")
_ONLY_FOR_FORWARDING = re.compile(r"(?m)^(?::|-A )(?:FORWARD|DOCKER).*$")
# The nat table drops nothing. Another check reports a published port that hides a cluster port.
_NAT_TABLE = re.compile(r"(?ms)^\*nat$.*?^COMMIT$")


class Dropped(TypedDict):
    """The packets of one direction that do not pass."""

    direction: str
    ports: list[str]  # such as `tcp 8301`
    peer: str  # the address at the other end of the first of them
    is_peer_known: bool  # if not, it is a neighbouring address that stands in for a node
    rules: list[str]  # the iptables rules whose counters show a drop
    tables: list[str]  # the nftables tables that can drop packets
    fix: list[str]  # the commands after which the packets pass on the copy


class FirewallFacts(TypedDict, total=False):
    dropped: list[Dropped]
    error: str  # why the rules could not be copied, as when one refers to an ipset(8)


def _check_firewall(facts: Facts) -> Iterator[Finding]:
    probed = facts.if_collected(DROPPED, FirewallFacts())
    if "error" in probed:
        yield note(
            cause="not checked: the firewall's rules cannot be copied",
            evidence=(probed["error"],),
        )
    for dropped in probed.get("dropped", ()):
        direction, ports = dropped["direction"], dropped["ports"]
        cause = f"the firewall here drops {', '.join(ports)} {direction} {dropped['peer']}"
        if direction == DNS:
            cause = f"the firewall here drops containers' DNS queries (to {dns.ADDRESS})"
        tables = [] if dropped["rules"] else dropped["tables"]
        is_only_for_downloads = ports == [f"tcp {port_numbers.FILES_PORT}"]
        explains: tuple[str, ...] = ()
        if direction == TUNNEL:
            explains = ("swarm.overlay", "swarm.encryption")
        elif direction != DNS and not is_only_for_downloads:
            explains = ("host.net.peers", *BROKEN_WITHOUT_CLUSTER)
        finding = Finding(
            cause=cause,
            evidence=(*dropped["rules"], *(f"nftables has the table {each}" for each in tables)),
            fix=tuple(map(safe, dropped["fix"])),
            look=tuple(f"nft list table {shlex.join(each.split())}" for each in tables),
            severity="warn" if is_only_for_downloads else "fail",
            explains=explains,
        )
        yield finding if dropped["is_peer_known"] else replace(finding, severity="info", fix=())


# -- Probing the firewall

Packets = Mapping[str, Sequence[Packet]]  # by the direction


def _probe_firewall(context: Context) -> FirewallFacts:
    address, _ = read_own_address(context)
    if error := rules.listing_error(context):
        return {"error": error}
    if not address or not any(map(_can_drop, context.cached(rules.rules_by_loader).values())):
        return {}
    stand_in = str(IPv4Address(int(IPv4Address(address)) ^ 2))
    peers = context.cached(known_peers)[:MAX_PEERS] or [stand_in]
    setup = _network_setup(context, address)
    try:
        found = _find_dropped(context, setup, _packets(context, address, peers))
        if tunnel := read_sending_tunnel(context):
            # On a second copy, whose interface to the other nodes has the tunnel's name.
            others = {*setup.other_interfaces, setup.interface} - {wireguard.INTERFACE}
            setup = replace(setup, interface=wireguard.INTERFACE, other_interfaces=sorted(others))
            packets = [Packet("udp", tunnel.vxlan_port, peer, address) for peer in peers]
            for dropped in _find_dropped(context, setup, {INBOUND: packets}):
                found.append({**dropped, "direction": TUNNEL})
    except HostError as problem:
        return {"error": str(problem)}
    return {"dropped": found}


def _find_dropped(context: Context, setup: NetworkSetup, packets: Packets) -> list[Dropped]:
    rule_sets, peers = context.cached(rules.rules_by_loader), context.cached(known_peers)
    firewalls = _firewalls(rule_sets, packets, peers)
    result = context.probes.probe_packets(
        setup,
        [packet for direction in packets.values() for packet in direction],
        [[line for fix in each.values() for line in fix.tested] for each in firewalls],
    )
    found: list[Dropped] = []
    tables = rules.nft_tables(rule_sets.get(rules.NFT_LOADER, ""))
    for direction, sent in packets.items():
        lost = [packet for packet in sent if packet in result.dropped]
        if not lost:
            continue
        attempts = zip(firewalls, result.dropped_after, strict=False)
        fixes = [each[direction].shown for each, left in attempts if left.isdisjoint(lost)]
        found.append(
            {
                "direction": direction,
                "ports": list(dict.fromkeys(f"{each.protocol} {each.port}" for each in lost)),
                "peer": lost[0].destination if direction == OUTBOUND else lost[0].source,
                "is_peer_known": bool(peers) or direction == DNS,
                "rules": list(result.rules[:3]),
                "tables": [name for name, text in tables.items() if _can_drop(text)],
                "fix": list(fixes[0]) if fixes else [],
            }
        )
    return found


def read_sending_tunnel(context: Context) -> TunnelSettings | None:
    """Return WireGuard's settings if the overlay networks' packets go through its tunnel."""
    tunnel = TunnelSettings.parse(context.read_text(paths.WIREGUARD_SETTINGS))
    return tunnel if tunnel and tunnel.phase in SENDING_PHASES else None


DROPPED = FactSource("net.dropped", _probe_firewall, is_slow=True)


def _can_drop(text: str) -> bool:
    """Whether these rules can drop the node's own packets. The Engine's only filter forwarding."""
    return _DROPS.search(_ONLY_FOR_FORWARDING.sub("", text)) is not None


def _packets(context: Context, address: str, peers: Sequence[str]) -> Packets:
    """Return the first packet of each kind of connection that this node needs."""
    gossip = [("tcp", port_numbers.CONSUL_GOSSIP_PORT), ("udp", port_numbers.CONSUL_GOSSIP_PORT)]
    rpc, manager = ("tcp", port_numbers.CONSUL_RPC_PORT), ("tcp", port_numbers.SWARM_MANAGER_PORT)
    is_native = context.mode == "native"
    inbound = [*gossip, *((each, port_numbers.ENGINE_GOSSIP_PORT) for each in ("tcp", "udp"))]
    if context.spec and context.spec.is_server:
        inbound += [rpc, *([manager] if is_native else []), ("tcp", port_numbers.FILES_PORT)]
    tunnel = TunnelSettings.parse(context.read_text(paths.WIREGUARD_SETTINGS))
    if tunnel or (context.spec and context.spec.ports.is_cluster_closed):
        inbound.append(("udp", port_numbers.FILES_PORT))
    if not is_native:
        inbound.append(("tcp", port_numbers.ENGINE_PORT))
    elif not read_sending_tunnel(context):
        inbound.append(("udp", port_numbers.VXLAN_PORT))

    outbound = [*gossip, rpc, manager]
    packets = {
        INBOUND: [Packet(*port, peer, address) for port in inbound for peer in peers],
        OUTBOUND: [Packet(*port, address, peer) for port in outbound for peer in peers],
    }
    uses_our_dns = dns.ADDRESS in (daemon_options(context).get("dns") or ())
    for bridge in context.addresses:
        network = IPv4Interface(bridge.address).network
        if uses_our_dns and bridge.name == BRIDGE and network.prefixlen <= 30:
            container = str(network[-2])  # the last address that a container can have
            packets[DNS] = [Packet("udp", dns.PORT, container, dns.ADDRESS, BRIDGE)]
    return packets


def _network_setup(context: Context, address: str) -> NetworkSetup:
    own = next(each for each in context.addresses if each.address.startswith(f"{address}/"))
    rule_sets = context.cached(rules.rules_by_loader)
    names = {name for name in context.probes.interfaces() if not name.startswith("veth")}
    return NetworkSetup(
        interface=own.name,
        address=own.address,
        bridges={each.name: each.address for each in context.addresses if each.name == BRIDGE},
        rules={loader: _NAT_TABLE.sub("", text) for loader, text in rule_sets.items()},
        other_interfaces=sorted(names - {"lo", own.name, BRIDGE}),
    )


# -- Commands that admit packets


class _Fix(NamedTuple):
    """The commands that admit the packets of one direction in one firewall."""

    shown: Sequence[str]
    tested: Sequence[str]  # on the copy, where neither ufw nor firewalld runs: the rules they add


Fixes = dict[str, _Fix]  # by the direction


def _firewalls(rule_sets: Mapping[str, str], packets: Packets, peers: Sequence[str]) -> list[Fixes]:
    """Return the ways to admit the packets, the best first; the last is all of them together."""
    managed: list[Fixes] = []
    plain: list[Fixes] = []
    for loader, text in rule_sets.items():
        program = loader.removesuffix("-restore")
        if loader == rules.NFT_LOADER or not _can_drop(text):
            continue
        plain.append({each: _in_iptables(program, each, packets[each], peers) for each in packets})
        if ":ufw-user-input " in text:
            managed.append({each: _in_ufw(program, each, peers) for each in packets})
    for name, text in rules.nft_tables(rule_sets.get(rules.NFT_LOADER, "")).items():
        if not _can_drop(text):
            continue
        if name == "inet firewalld":  # it lets nobody else change its table
            managed.append({each: _in_firewalld(each, peers) for each in packets})
        else:
            plain.append(
                {each: _in_nft(name, text, each, packets[each], peers) for each in packets}
            )
    if len(plain) > 1:
        together = {each: [line for one in plain for line in one[each].shown] for each in packets}
        plain.append({direction: _Fix(lines, lines) for direction, lines in together.items()})
    return managed + plain


def _ports_by_protocol(packets: Sequence[Packet]) -> dict[str, str]:
    """Return `{"tcp": "8301,8300"}`."""
    ports: dict[str, dict[str, None]] = {}
    for packet in packets:
        ports.setdefault(packet.protocol, {})[str(packet.port)] = None
    return {protocol: ",".join(numbers) for protocol, numbers in ports.items()}


def _in_iptables(
    program: str, direction: str, packets: Sequence[Packet], peers: Sequence[str]
) -> _Fix:
    selectors = {INBOUND: "INPUT -s", OUTBOUND: "OUTPUT -d", DNS: "INPUT -d"}
    addresses = ",".join([dns.ADDRESS] if direction == DNS else peers)
    insert = f"{program} -I {selectors[direction]} {addresses}"
    lines = [
        f"{insert} -p {protocol} -m multiport --dports {ports} -j ACCEPT"
        for protocol, ports in _ports_by_protocol(packets).items()
        if addresses
    ]
    return _Fix(lines, lines)


def _in_ufw(program: str, direction: str, peers: Sequence[str]) -> _Fix:
    if direction == DNS:
        tested = f"{program} -I ufw-user-input -d {dns.ADDRESS} -j ACCEPT"
        return _Fix([f"ufw prepend allow to {dns.ADDRESS} port {dns.PORT}"], [tested])
    words, selector = ("from", "input -s") if direction == INBOUND else ("out to", "output -d")
    shown = [f"ufw prepend allow {words} {peer}" for peer in peers]
    tested = f"{program} -I ufw-user-{selector} {','.join(peers)} -j ACCEPT"
    return _Fix(shown, [tested] if peers else [])


def _in_firewalld(direction: str, peers: Sequence[str]) -> _Fix:
    """firewalld's zones filter only inbound packets. A reload would flush others' rules."""
    if direction == DNS:
        rule = f"rule family=ipv4 destination address={dns.ADDRESS} service name=dns accept"
        options, match = f"--add-rich-rule='{rule}'", f"daddr {dns.ADDRESS}"
    elif direction == INBOUND and peers:
        options = " ".join(["--zone=trusted", *(f"--add-source={peer}" for peer in peers)])
        match = f"saddr {{ {', '.join(peers)} }}"
    else:
        return _Fix([], [])
    tested = f"nft 'insert rule inet firewalld filter_INPUT_POLICIES ip {match} accept'"
    return _Fix([f"firewall-cmd {options}", f"firewall-cmd --permanent {options}"], [tested])


def _in_nft(
    table: str, text: str, direction: str, packets: Sequence[Packet], peers: Sequence[str]
) -> _Fix:
    """Every chain on the hook must accept a packet, so the rule is inserted into each."""
    hook = "output" if direction == OUTBOUND else "input"
    chains = re.findall(rf"chain ([\w-]+) {{\s+(?:comment .*\s+)?type filter hook {hook} ", text)
    field = "saddr" if direction == INBOUND else "daddr"
    addresses = ", ".join([dns.ADDRESS] if direction == DNS else peers)
    if not addresses or not table.startswith(("ip ", "inet ")):
        return _Fix([], [])
    lines = []
    for chain in chains:
        for protocol, ports in _ports_by_protocol(packets).items():
            rule = f"ip {field} {{ {addresses} }} {protocol} dport {{ {ports} }} accept"
            lines.append(shlex.join(["nft", "insert", "rule", *table.split(), chain, rule]))
    return _Fix(lines, lines)


CHECKS = (
    Check(
        "host.net.firewall", "host", "no local rule drops what the cluster needs", _check_firewall
    ),
)

"""Checks that this machine's firewall drops nothing that the cluster needs.

shared/firewall/drops.py sends packets through a copy of the rules, and finds the fix.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from ipaddress import IPv4Address
from typing import TypedDict

from nodeagent.agent.features import wireguard
from nodeagent.agent.steps import dns
from nodeagent.core import paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.engine.facts import daemon_options
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import read_own_address
from nodeagent.diagnose.network.peers import MAX_PEERS, known_peers
from nodeagent.diagnose.use.network import is_self_test_failing
from nodeagent.machine.probes.protocol import NetworkSetup, Packet
from nodeagent.shared.findings import Check, Facts, Finding, not_checked
from nodeagent.shared.firewall import drops, rule_sets
from nodeagent.shared.firewall.drops import INBOUND, OUTBOUND, Dropped
from nodeagent.shared.fixes import safe
from nodeagent.shared.records.encryption_records import SENDING_PHASES, TunnelSettings

TUNNEL = "in WireGuard's tunnel from"  # a direction like INBOUND, on the tunnel's interface


class FirewallFacts(TypedDict, total=False):
    dropped: list[Dropped]
    error: str  # why the rules could not be copied, as when one refers to an ipset(8)


def _check_firewall(facts: Facts) -> Iterator[Finding]:
    probed = facts.if_collected(DROPPED, FirewallFacts())
    if "error" in probed:
        yield not_checked(
            cause="not checked: the firewall's rules cannot be copied",
            evidence=(probed["error"],),
        )
    for dropped in probed.get("dropped", ()):
        direction, ports = dropped["direction"], dropped["ports"]
        tables = [] if dropped["rules"] else dropped["tables"]
        is_only_for_downloads = ports == [f"tcp {port_numbers.FILES_PORT}"]
        explains: tuple[str, ...] = ()
        if direction == TUNNEL:
            explains = ("swarm.overlay", "swarm.encryption")
        elif direction in drops.OF_CONTAINERS:
            explains = ("use.network",)
        elif not is_only_for_downloads:
            explains = ("host.net.peers", *BROKEN_WITHOUT_CLUSTER)
        finding = Finding(
            cause=f"the firewall here drops {drops.describe(dropped)}",
            evidence=drops.evidence(dropped),
            fix=tuple(map(safe, dropped["fix"])),
            look=tuple(f"nft list table {shell_command(*each.split())}" for each in tables),
            severity="warn" if is_only_for_downloads else "fail",
            explains=explains,
            is_public=True,
        )
        yield finding if dropped["is_peer_known"] else replace(finding, severity="info", fix=())


# -- Probing the firewall


def _probe_firewall(context: Context) -> FirewallFacts:
    address, _ = read_own_address(context)
    if error := rule_sets.listing_error(context):
        return {"error": error}
    can_drop = any(map(drops.can_drop, context.cached(rule_sets.rules_by_loader).values()))
    if not address or not (can_drop or is_self_test_failing(context)):
        return {}
    stand_in = str(IPv4Address(int(IPv4Address(address)) ^ 2))
    peers = context.cached(known_peers)[:MAX_PEERS] or [stand_in]
    setup = network_setup(context, address)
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


def _find_dropped(context: Context, setup: NetworkSetup, packets: drops.Packets) -> list[Dropped]:
    saved, peers = rule_sets.read_saved(context), context.cached(known_peers)
    return drops.find_dropped(context.probes.probe_packets, setup, packets, peers, saved)


def read_sending_tunnel(context: Context) -> TunnelSettings | None:
    """Return WireGuard's settings if the overlay networks' packets go through its tunnel."""
    tunnel = TunnelSettings.parse(context.read_text(paths.WIREGUARD_SETTINGS))
    return tunnel if tunnel and tunnel.phase in SENDING_PHASES else None


DROPPED = FactSource("net.dropped", _probe_firewall, is_slow=True, is_essential=True)


def _packets(context: Context, address: str, peers: Sequence[str]) -> drops.Packets:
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
    packets: dict[str, Sequence[Packet]] = {
        INBOUND: [Packet(*port, peer, address) for port in inbound for peer in peers],
        OUTBOUND: [Packet(*port, address, peer) for port in outbound for peer in peers],
    }
    uses_our_dns = dns.ADDRESS in (daemon_options(context).get("dns") or ())
    for bridge in context.addresses:
        if bridge.name != drops.BRIDGE:
            continue
        if uses_our_dns:
            packets |= drops.dns_packets(bridge.address)
        # Owners may restrict their containers on purpose, which only a failed self-test questions.
        if is_self_test_failing(context):
            packets |= drops.forwarded_packets(bridge.address, peers)
    return packets


def network_setup(context: Context, address: str) -> NetworkSetup:
    own = next(each for each in context.addresses if each.address.startswith(f"{address}/"))
    names = {name for name in context.probes.interfaces() if not name.startswith("veth")}
    bridges = [each for each in context.addresses if each.name == drops.BRIDGE]
    return NetworkSetup(
        interface=own.name,
        address=own.address,
        bridges={each.name: each.address for each in bridges},
        rules=context.cached(rule_sets.rules_by_loader),
        other_interfaces=sorted(names - {"lo", own.name, drops.BRIDGE}),
    )


CHECKS = (
    Check(
        "host.net.firewall", "host", "no local rule drops what the cluster needs", _check_firewall
    ),
)

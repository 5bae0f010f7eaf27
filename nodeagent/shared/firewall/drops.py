"""Finds the packets that a machine's firewall drops, and the commands that admit them.

No rule is interpreted here. The kernel gets a copy of the rules in a network namespace, and real
packets are sent through it (machine/probes/firewall.py). A fix is also tested on that copy, and is
offered only if it lets those packets pass.

A fix inserts rules into the running firewall, and into the file from which it is loaded at boot. It
neither reloads that file, which would remove the Engine's rules, nor saves the running rules, which
would include the Engine's.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Interface
from typing import NamedTuple, TypedDict

from nodeagent.core.control_characters import shell_command
from nodeagent.core.port_numbers import CONSUL_GOSSIP_PORT, DNS_ADDRESS
from nodeagent.machine.probes.protocol import NetworkSetup, Packet, PacketResult
from nodeagent.shared.firewall.rule_sets import (
    NFT_LOADER,
    SAVED_IPTABLES,
    SAVED_NFTABLES,
    nft_tables,
)

# The directions in which packets are sent.
INBOUND = "from"  # other nodes
OUTBOUND = "to"  # other nodes
DNS = "dns"  # from a container to the node's resolver
OWN_DNS = "own-dns"  # likewise from the machine's programs, and containers in its network
FORWARDED = "forwarded"  # from a container to other nodes
OF_CONTAINERS = (DNS, OWN_DNS, FORWARDED)

BRIDGE = "docker0"
DNS_PORT = 53
FIREWALLD_TABLE = "inet firewalld"
_HOOKS = {INBOUND: "input", DNS: "input", OUTBOUND: "output", OWN_DNS: "output"}
_DROPS = re.compile(r"(?i)\b(drop|reject)\b")
_ONLY_FOR_FORWARDING = re.compile(r"(?m)^(?::|-A )(?:FORWARD|DOCKER).*\n?")
# The nat table drops nothing. Another check reports a published port that hides a cluster port.
_NAT_TABLE = re.compile(r"(?ms)^\*nat$.*?^COMMIT$")

Packets = Mapping[str, Sequence[Packet]]  # by the direction
#: See `Probes.probe_packets`.
SendPackets = Callable[[NetworkSetup, Sequence[Packet], Sequence[Sequence[str]]], PacketResult]


class Dropped(TypedDict):
    """The packets of one direction that do not pass."""

    direction: str
    ports: list[str]  # such as `tcp 8301`
    peer: str  # the address at the other end of the first of them
    is_peer_known: bool  # if not, it is a neighbouring address that stands in for a node
    rules: list[str]  # the iptables rules whose counters show a drop
    tables: list[str]  # the nftables tables that can drop packets
    fix: list[str]  # the commands after which the packets pass on the copy
    is_fix_saved: bool  # it lasts beyond a reboot; absent in earlier releases


class _Fix(NamedTuple):
    """The commands that admit the packets of one direction in one firewall."""

    shown: Sequence[str] = ()
    tested: Sequence[str] = ()  # on the copy: only the rules that the commands add
    is_saved: bool = True


_Firewall = dict[str, _Fix]  # by the direction


def dns_packets(bridge_address: str) -> Packets:
    """Return the DNS queries of a container on the default bridge, and of the machine.

    The machine's answers have the resolver's address as their destination too. TCP tests that.
    """
    own = [Packet(each, DNS_PORT, DNS_ADDRESS, DNS_ADDRESS, "lo") for each in ("udp", "tcp")]
    return {
        DNS: [Packet("udp", DNS_PORT, _container(bridge_address), DNS_ADDRESS, BRIDGE)],
        OWN_DNS: own,
    }


def forwarded_packets(bridge_address: str, peers: Sequence[str]) -> Packets:
    """Return the connections from a container on the default bridge to other nodes."""
    container = _container(bridge_address)
    packets = [
        Packet("tcp", CONSUL_GOSSIP_PORT, container, peer, BRIDGE, is_forwarded=True)
        for peer in peers
    ]
    return {FORWARDED: packets}


def can_drop(rules: str) -> bool:
    """Whether these rules can drop the node's own packets. The Engine's only filter forwarding."""
    return _DROPS.search(without_forwarding(rules)) is not None


def without_forwarding(rules: str) -> str:
    """Return iptables' rules without the chain FORWARD and the Engine's chains."""
    return _ONLY_FOR_FORWARDING.sub("", rules)


def without_nat(rules_by_loader: Mapping[str, str]) -> dict[str, str]:
    return {loader: _NAT_TABLE.sub("", text) for loader, text in rules_by_loader.items()}


def find_dropped(
    send: SendPackets,
    setup: NetworkSetup,
    packets: Packets,
    peers: Sequence[str],
    saved: Mapping[str, str],
) -> list[Dropped]:
    """Return what the rules in `setup` drop; raises HostError if they cannot be copied.

    A fix admits only these `peers`. `saved` is the result of `read_saved`.
    """
    rule_sets = without_nat(setup.rules)
    firewalls = _firewalls(rule_sets, packets, peers, saved)
    result = send(
        replace(setup, rules=rule_sets, settings={"net/ipv4/ip_forward": "1"}),
        [packet for direction in packets.values() for packet in direction],
        [[line for fix in each.values() for line in fix.tested] for each in firewalls],
    )
    tables = nft_tables(rule_sets.get(NFT_LOADER, ""))
    found: list[Dropped] = []
    for direction, sent in packets.items():
        lost = [packet for packet in sent if packet in result.dropped]
        if not lost:
            continue
        attempts = zip(firewalls, result.dropped_after, strict=False)
        fix = next((each[direction] for each, left in attempts if left.isdisjoint(lost)), _Fix())
        is_outbound = direction in (OUTBOUND, FORWARDED)
        found.append(
            {
                "direction": direction,
                "ports": list(dict.fromkeys(f"{each.protocol} {each.port}" for each in lost)),
                "peer": lost[0].destination if is_outbound else lost[0].source,
                "is_peer_known": bool(peers) or direction in OF_CONTAINERS,
                "rules": list(result.rules[:3]),
                "tables": [name for name, text in tables.items() if can_drop(text)],
                "fix": list(fix.shown),
                "is_fix_saved": fix.is_saved,
            }
        )
    return found


def describe(dropped: Dropped) -> str:
    """Return what is dropped, worded to follow "the firewall drops"."""
    of_containers = {
        DNS: f"containers' DNS queries (to {DNS_ADDRESS})",
        OWN_DNS: f"the machine's own DNS queries (to {DNS_ADDRESS})",
        FORWARDED: "containers' connections to other machines",
    }
    of_nodes = f"{', '.join(dropped['ports'])} {dropped['direction']} {dropped['peer']}"
    return of_containers.get(dropped["direction"], of_nodes)


def evidence(dropped: Dropped) -> tuple[str, ...]:
    """Return the rules or tables that drop the packets, and whether the fix has to be saved."""
    lines = dropped["rules"] or [f"nftables has the table {each}" for each in dropped["tables"]]
    if dropped.get("is_fix_saved", True):
        return tuple(lines)
    return (*lines, "no known file has these rules: if they are loaded at boot, add the fix there")


def _container(bridge_address: str) -> str:
    """Return the last address that a container on this bridge can have."""
    return str(IPv4Interface(bridge_address).network.broadcast_address - 1)


# -- Commands that admit packets


def _firewalls(
    rule_sets: Mapping[str, str], packets: Packets, peers: Sequence[str], saved: Mapping[str, str]
) -> list[_Firewall]:
    """Return the ways to admit the packets, the best first; the last is all of them together."""
    managed: list[_Firewall] = []
    plain: list[_Firewall] = []
    for loader, text in rule_sets.items():
        may_drop_forwarded = FORWARDED in packets and ":DOCKER-USER " in text
        if loader == NFT_LOADER or not (can_drop(text) or may_drop_forwarded):
            continue
        program = loader.removesuffix("-restore")
        rules = {each: _iptables_rules(text, each, packets[each], peers) for each in packets}
        plain.append({each: _in_iptables(program, rules[each], saved) for each in packets})
        if ":ufw-user-input " in text:
            managed.append({each: _in_ufw(program, each, peers) for each in packets})
    for name, text in nft_tables(rule_sets.get(NFT_LOADER, "")).items():
        if not can_drop(text):
            continue
        if name == FIREWALLD_TABLE:  # it lets nobody else change its table
            managed.append({each: _in_firewalld(each, peers) for each in packets})
        elif name.startswith(("ip ", "inet ")):
            rules = {each: _nft_rules(each, packets[each], peers) for each in packets}
            plain.append({each: _in_nft(name, text, each, rules[each], saved) for each in packets})
    if len(plain) > 1:
        plain.append({each: _together([one[each] for one in plain]) for each in packets})
    return managed + plain


def _together(fixes: Sequence[_Fix]) -> _Fix:
    return _Fix(
        [line for fix in fixes for line in fix.shown],
        [line for fix in fixes for line in fix.tested],
        all(fix.is_saved for fix in fixes),
    )


def _admitted(
    direction: str, packets: Sequence[Packet], peers: Sequence[str]
) -> tuple[Sequence[str], dict[str, str]]:
    """Return the addresses to admit, and the ports by protocol, such as `{"tcp": "8301,8300"}`."""
    if direction == DNS:  # long answers need TCP
        return [DNS_ADDRESS], {"udp": str(DNS_PORT), "tcp": str(DNS_PORT)}
    ports: dict[str, dict[str, None]] = {}
    for packet in packets if peers else ():
        ports.setdefault(packet.protocol, {})[str(packet.port)] = None
    return peers, {protocol: ",".join(numbers) for protocol, numbers in ports.items()}


def _iptables_rules(
    running: str, direction: str, packets: Sequence[Packet], peers: Sequence[str]
) -> list[str]:
    """Return the rules to insert, each beginning with its chain."""
    if direction == OWN_DNS:  # these packets never leave the machine
        return [f"OUTPUT -d {DNS_ADDRESS} -j ACCEPT"]
    addresses, ports = _admitted(direction, packets, peers)
    listed = ",".join(addresses)
    if direction == FORWARDED:
        if ":DOCKER-USER " not in running or not peers:
            return []
        # RETURN leaves the decision to the Engine's own rules, which isolate its networks.
        return [
            f"DOCKER-USER -i docker+ -d {listed} -j RETURN",
            f"DOCKER-USER -s {listed} -m conntrack --ctstate ESTABLISHED -j RETURN",
        ]
    match = f"{_HOOKS[direction].upper()} {'-s' if direction == INBOUND else '-d'} {listed}"
    rules = []
    for protocol, numbers in ports.items():
        option = "-m multiport --dports" if "," in numbers else "--dport"
        rules.append(f"{match} -p {protocol} {option} {numbers} -j ACCEPT")
    return rules


def _in_iptables(program: str, rules: Sequence[str], saved: Mapping[str, str]) -> _Fix:
    """In the file, each rule follows its chain's declaration, without which it would not load."""
    commands = [shell_command(program, "-I", *rule.split()) for rule in rules]
    text = saved[SAVED_IPTABLES] if program == "iptables" else ""
    filter_table = "".join(re.findall(r"(?ms)^\*filter\b.*?^COMMIT", text))
    edits = []
    for rule in rules:
        chain = rule.split()[0]
        if not re.search(rf"(?m)^:{chain} ", filter_table):
            return _Fix(commands, commands, is_saved=False)
        script = rf"/^\*filter/,/^COMMIT/s/^:{chain} .*/&\n-I {rule}/"
        edits.append(shell_command("sed", "-i", script, SAVED_IPTABLES))
    return _Fix(commands + edits, commands)


def _in_ufw(program: str, direction: str, peers: Sequence[str]) -> _Fix:
    if direction == DNS:
        tested = f"{program} -I ufw-user-input -d {DNS_ADDRESS} -j ACCEPT"
        return _Fix([f"ufw prepend allow to {DNS_ADDRESS} port {DNS_PORT}"], [tested])
    if direction in OF_CONTAINERS or not peers:  # ufw accepts `lo`, and follows the Engine's rules
        return _Fix()
    words, selector = ("from", "input -s") if direction == INBOUND else ("out to", "output -d")
    shown = [shell_command("ufw", "prepend", "allow", *words.split(), peer) for peer in peers]
    return _Fix(shown, [f"{program} -I ufw-user-{selector} {','.join(peers)} -j ACCEPT"])


def _in_firewalld(direction: str, peers: Sequence[str]) -> _Fix:
    """firewalld's zones filter only inbound packets. A reload would flush others' rules."""
    if direction == DNS:
        rule = f"rule family=ipv4 destination address={DNS_ADDRESS} service name=dns accept"
        options, match = f"--add-rich-rule='{rule}'", f"daddr {DNS_ADDRESS}"
    elif direction == INBOUND and peers:
        options = shell_command("--zone=trusted", *(f"--add-source={peer}" for peer in peers))
        match = f"saddr {{ {', '.join(peers)} }}"
    else:
        return _Fix()
    tested = shell_command(
        "nft", f"insert rule {FIREWALLD_TABLE} filter_INPUT_POLICIES ip {match} accept"
    )
    return _Fix([f"firewall-cmd {options}", f"firewall-cmd --permanent {options}"], [tested])


def _nft_rules(direction: str, packets: Sequence[Packet], peers: Sequence[str]) -> list[str]:
    if direction == OWN_DNS:
        return [f"ip daddr {DNS_ADDRESS} accept"]
    if direction == FORWARDED:  # the Engine's own table still filters these packets
        return ['iifname "docker*" accept', 'iifname "br-*" accept', "ct state established accept"]
    addresses, ports = _admitted(direction, packets, peers)
    match = f"ip {'saddr' if direction == INBOUND else 'daddr'} {{ {', '.join(addresses)} }}"
    return [f"{match} {protocol} dport {{ {each} }} accept" for protocol, each in ports.items()]


def _in_nft(
    table: str, running: str, direction: str, rules: Sequence[str], saved: Mapping[str, str]
) -> _Fix:
    """Every chain on the hook must accept a packet, so the rules are inserted into each.

    The file gets them only if it declares that chain. Otherwise none of its rules would load.
    """
    hook = _HOOKS.get(direction, "forward")
    chains = re.findall(rf"chain ([\w-]+) {{\s+(?:comment .*\s+)?type filter hook {hook} ", running)
    inserts = [f"insert rule {table} {chain} {rule}" for chain in chains for rule in rules]
    commands = [shell_command("nft", each) for each in inserts]
    saved_table = nft_tables(saved[SAVED_NFTABLES]).get(table, "")
    if not all(re.search(rf"(?m)^\s*chain {chain} ", saved_table) for chain in chains):
        return _Fix(commands, commands, is_saved=False)
    edits = [shell_command("sed", "-i", f"$a {each}", SAVED_NFTABLES) for each in inserts]
    return _Fix(commands + edits, commands)

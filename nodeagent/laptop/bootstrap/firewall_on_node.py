"""Finds out whether a new machine's firewall would block its containers, without changing it.

It runs there before nodeagent and perhaps Docker are installed: see machine/ssh/calls.py.
"""

from __future__ import annotations

import os
from functools import partial
from ipaddress import IPv4Address, IPv4Interface

from nodeagent.core.errors import HostError
from nodeagent.machine.probes.firewall import probe_packets
from nodeagent.machine.probes.protocol import NetworkSetup
from nodeagent.machine.ssh.remote_programs import has_ufw, list_interfaces, output_of, read_text
from nodeagent.shared.firewall import drops, rule_sets
from nodeagent.shared.records.self_test_records import SelfTest

TIMEOUT_FACTOR = 3.0  # the machine may still be booting
BRIDGE_ADDRESSES = ("172.17.0.1/16", "172.18.0.1/16")  # the Engine takes the first that is free


class _ThisMachine:
    """Implements `rule_sets.Machine`. A program that is missing lists no rules."""

    def output(self, *command: str) -> str:
        return output_of(*command)

    def read_text(self, path: object) -> str:
        return read_text(path)


def find_blocked(address: str, uses_our_dns: bool, gossip_port: int) -> SelfTest | None:
    """Return the failure; None if nothing is dropped, or if that cannot be found out."""
    os.environ["PATH"] = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    machine = _ThisMachine()
    setup = _network_setup(address, _rules_that_stay(machine, gossip_port))
    bridge = setup.bridges[drops.BRIDGE]
    neighbour = str(IPv4Address(int(IPv4Address(address)) ^ 2))
    packets = dict(drops.dns_packets(bridge) if uses_our_dns else {})
    packets |= drops.forwarded_packets(bridge, [neighbour])
    send = partial(probe_packets, timeout_factor=TIMEOUT_FACTOR)
    try:
        found = drops.find_dropped(send, setup, packets, (), rule_sets.read_saved(machine))
    except HostError:
        return None
    if not found:
        return None
    return SelfTest(
        cause=f"the firewall there drops {' and '.join(map(drops.describe, found))}",
        evidence=tuple(dict.fromkeys(line for each in found for line in drops.evidence(each))),
        fix=tuple(command for each in found for command in each["fix"]),
    )


def _rules_that_stay(machine: _ThisMachine, gossip_port: int) -> dict[str, str]:
    """Return the rules, without those that the installation changes or overrides.

    The Engine puts its own rules first in iptables' chain FORWARD, and its bridges into a zone of
    firewalld. nodeagent adds rules to ufw, unless the owner has (agent/host_firewall.py).
    """
    opens_ufw = has_ufw() and str(gossip_port) not in read_text("/etc/ufw/user.rules")
    rules = {}
    for loader, text in rule_sets.rules_by_loader(machine).items():
        if loader == rule_sets.NFT_LOADER:
            tables = rule_sets.nft_tables(text)
            tables.pop(drops.FIREWALLD_TABLE, None)
            rules[loader] = "".join(f"{table}\n" for table in tables.values())
        elif not opens_ufw:
            rules[loader] = drops.without_forwarding(text)
    return rules


def _network_setup(address: str, rules: dict[str, str]) -> NetworkSetup:
    interfaces = list_interfaces()
    name, own = next(each for each in interfaces if each[1].startswith(f"{address}/"))
    bridges = [each for interface, each in interfaces if interface == drops.BRIDGE]
    for candidate in BRIDGE_ADDRESSES:
        if IPv4Address(address) not in IPv4Interface(candidate).network:
            bridges.append(candidate)
    others = {interface for interface, _ in interfaces} - {"lo", name, drops.BRIDGE}
    return NetworkSetup(
        interface=name,
        address=own,
        bridges={drops.BRIDGE: bridges[0]},
        rules=rules,
        other_interfaces=sorted(others),
    )

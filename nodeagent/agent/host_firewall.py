"""Opens the cluster's ports in the machine's own firewall (ufw), if its image has enabled it.

The provider's Docker image enables ufw with none of the cluster's ports open, so a new node could
not communicate with any other node. `install` applies `changes_to_open` before the agent first
starts, and `reset` reverts them with `changes_to_close`.

A firewall that the owner has already configured for the cluster is left unchanged: `diagnose`
reports what it drops.
"""

from __future__ import annotations

import contextlib
import logging
import re
from ipaddress import IPv4Network, collapse_addresses
from pathlib import Path

from nodeagent.agent.converge.changes import (
    Change,
    WriteFile,
)
from nodeagent.agent.features.ports import closed_ports
from nodeagent.agent.steps import dns, node_spec
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import IPV4, Interfaces, node_address, private_range, subnet_containing
from nodeagent.spec.spec import Spec

log = logging.getLogger(__name__)

UFW_CONF = Path("/etc/ufw/ufw.conf")  # contains ufw's on/off switch
UFW_USER_RULES = Path("/etc/ufw/user.rules")  # the owner's or the image's rules
ADDED_RULES = paths.STATE / "ufw-rules"  # the rules that nodeagent has added, one per line


@frozen_dataclass
class ChangeUfw:
    """Run one ufw command. If it fails, the node waits for others, and `diagnose` explains why."""

    rule: str  # in ufw's syntax, such as `allow proto esp from 10.10.0.0/16`

    def __str__(self) -> str:
        return f"ufw {self.rule}"

    def apply(self, host: Host) -> None:
        arguments = self.rule.split()
        try:
            host.systemd.execute("ufw", *arguments)
        except HostError as error:
            log.warning("%s", error)


def changes_to_open(node: Spec, host: Host) -> list[Change]:
    """Return the changes that let other nodes reach a new node, before it first starts.

    There are no changes if ufw is off, if it already allows Consul's gossip, or if the node has no
    cluster address yet, which the agent then reports.
    """
    settings = host.files.read(UFW_CONF) or ""
    is_on = "ENABLED=yes" in settings
    if not is_on or host.files.exists(paths.IDENTITY):
        return []
    owners_rules = host.files.read(UFW_USER_RULES) or ""
    # Rules for the Swarm's ports prove nothing: the owner may not know that Consul needs ports,
    # too.
    _, gossip_port = port_numbers.consul_ports(node.consul.port_offset)
    allows_gossip = re.search(rf"\b{gossip_port}\b", owners_rules)
    # If there is a record, an earlier run was killed after adding some rules. ufw adds no rule
    # twice.
    if allows_gossip and not host.files.exists(ADDED_RULES):
        return []
    try:
        resolved_spec = node_spec.with_address(node, host)
        interfaces = host.network.interfaces()
        address = node_address(resolved_spec, host)
    except (HostError, SpecError):
        return []
    rules = _ufw_rules(node, _cluster_networks(node, address, interfaces))
    record = "".join(f"{rule}\n" for rule in rules)
    changes: list[Change] = [WriteFile(ADDED_RULES, record, 0o600)]
    for rule in rules:
        changes.append(ChangeUfw(rule))
    return changes


def _cluster_networks(node: Spec, address: str, interfaces: Interfaces) -> list[IPv4Network]:
    """Return the networks of the cluster's present and future nodes.

    That is this node's subnet, the network that the spec gives as `address`, and the servers. Where
    a private subnet is too small for another machine or lacks a server, it is the whole private
    range.
    """
    subnet = subnet_containing(address, interfaces)
    servers = [IPv4Network(entry) for entry in node.join if IPV4.fullmatch(entry)]
    own_networks = [subnet]
    with contextlib.suppress(ValueError):  # `address` is not a network
        own_networks.append(IPv4Network(node.address, strict=False))
    widest = min(own_networks, key=lambda network: network.prefixlen)
    if widest.prefixlen == 32 or not all(server.subnet_of(widest) for server in servers):
        widest = private_range(address) or widest
    networks = collapse_addresses([widest, *servers])
    return [network for network in networks if network != IPv4Network(address)]


def _ufw_rules(node: Spec, networks: list[IPv4Network]) -> list[str]:
    """Return the ufw rules for a cluster in these networks; see ufw(8)."""
    # docs/security.md describes each port. The ports of both kinds of Swarm are opened.
    opened = port_numbers.cluster_ports(node.consul.port_offset, with_classic=True)
    tcp_ports = ",".join(map(str, opened["tcp"]))
    udp_ports = ",".join(map(str, opened["udp"]))
    rules = []
    for network in networks:
        rules += [
            f"allow proto tcp from {network} to any port {tcp_ports}",
            f"allow proto udp from {network} to any port {udp_ports}",
            f"allow proto esp from {network}",  # overlay networks with --opt encrypted
        ]
    if node.ports.is_cluster_closed:  # a later node can be anywhere; nftables admits only nodes
        for protocol, ports in closed_ports(node).items():
            listed = ",".join(map(str, ports))
            rules.append(f"allow proto {protocol} from 0.0.0.0/0 to any port {listed}")
        rules.append("allow proto esp from 0.0.0.0/0")
    return [*rules, f"allow to {dns.ADDRESS} port {dns.PORT}"]


def changes_to_close(host: Host) -> list[Change]:
    """Return the changes that delete the rules which `changes_to_open` has added."""
    record = host.files.read(ADDED_RULES) or ""
    return [ChangeUfw(f"delete {rule}") for rule in record.splitlines()]

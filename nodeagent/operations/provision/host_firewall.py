"""Open the machine's own firewall for the cluster, where its image has one on.

That is ufw, which the provider's Docker image has on with nothing of the cluster's open: a new node
would reach nobody, and nobody would reach it. `install` runs `openings` before the agent first
starts, and `reset` takes them back by `closings`.

A firewall whose owner has thought of the cluster is left alone: `diagnose` names what it drops.
"""

from __future__ import annotations

import contextlib
import logging
import re
from dataclasses import dataclass
from ipaddress import IPv4Network, collapse_addresses
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import Change, WriteFile
from nodeagent.errors import HostError, SpecError
from nodeagent.features.ports import cluster_ports
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import Interfaces, address_of, private_range, subnet_of
from nodeagent.spec.spec import Spec
from nodeagent.steps.node import dns, node_spec

log = logging.getLogger(__name__)

SWITCH = Path("/etc/ufw/ufw.conf")  # says whether ufw is on
RULES = Path("/etc/ufw/user.rules")  # what the owner, or an image, has allowed
RECORD = paths.STATE / "ufw-rules"  # the rules that were added here, a line for each

# docs/security.md says what each port is for. Those of both kinds of Swarm are opened.
TCP_PORTS = (
    paths.ENGINE_PORT,
    paths.SWARM_MANAGER_PORT,
    paths.CLASSIC_MANAGER_PORT,
    paths.ENGINE_GOSSIP_PORT,
    paths.CONSUL_RPC_PORT,
    paths.CONSUL_GOSSIP_PORT,
    paths.FILES_PORT,
)
UDP_PORTS = (paths.VXLAN_PORT, paths.ENGINE_GOSSIP_PORT, paths.CONSUL_GOSSIP_PORT)


def _on_node(node: Spec, port: int) -> int:
    """Return one of these as it will be: this process has started before the spec was installed."""
    if port not in (paths.CONSUL_RPC_PORT, paths.CONSUL_GOSSIP_PORT):
        return port
    return port - paths.CONSUL_OFFSET + (node.consul.port_offset or 0)


def openings(node: Spec, host: Host) -> list[Change]:
    """Return what is to be done, before a new node first starts, for others to reach it.

    That is nothing if ufw is off, if it lets the cluster's gossip in already, or if the node has no
    cluster address yet: the agent then says what is wrong with it.
    """
    settings = host.files.read(SWITCH) or ""
    is_on = "ENABLED=yes" in settings
    if not is_on or host.files.exists(paths.IDENTITY):
        return []
    owners_rules = host.files.read(RULES) or ""
    gossip_ports = rf"\b({paths.ENGINE_GOSSIP_PORT}|{paths.CONSUL_GOSSIP_PORT})\b"
    if host.files.exists(paths.ADOPTED):  # its owner has thought of the Swarm, and not of Consul
        gossip_ports = rf"\b{_on_node(node, paths.CONSUL_GOSSIP_PORT)}\b"
    allows_gossip = re.search(gossip_ports, owners_rules)
    # With a record, a run was killed after it had added some: ufw adds none twice.
    if allows_gossip and not host.files.exists(RECORD):
        return []
    try:
        settled_spec = node_spec.with_address(node, host)
        interfaces = host.network.interfaces()
        address = address_of(settled_spec, host)
    except (HostError, SpecError):
        return []
    rules = _rules(node, _networks(node, address, interfaces))
    record = "".join(f"{rule}\n" for rule in rules)
    changes: list[Change] = [WriteFile(RECORD, record, 0o600)]
    for rule in rules:
        changes.append(ChangeUfw(rule))
    return changes


def _networks(node: Spec, address: str, interfaces: Interfaces) -> list[IPv4Network]:
    """Return where the cluster's other nodes are, and where later ones will be.

    That is this node's subnet, the network that the spec gives as `address`, and the servers. Where
    a private subnet has room for no other machine or lacks a server, it is the whole private range.
    """
    subnet = subnet_of(address, interfaces)
    servers = [IPv4Network(entry) for entry in node.join if cluster_ports.IPV4.fullmatch(entry)]
    own_networks = [subnet]
    with contextlib.suppress(ValueError):  # it names no network
        own_networks.append(IPv4Network(node.address, strict=False))
    widest = min(own_networks, key=lambda network: network.prefixlen)
    if widest.prefixlen == 32 or not all(server.subnet_of(widest) for server in servers):
        widest = private_range(address) or widest
    networks = collapse_addresses([widest, *servers])
    return [network for network in networks if network != IPv4Network(address)]


def _rules(node: Spec, networks: list[IPv4Network]) -> list[str]:
    """Return what ufw is told, for a cluster in these networks; see ufw(8)."""
    tcp_ports = ",".join(str(_on_node(node, port)) for port in TCP_PORTS)
    udp_ports = ",".join(str(_on_node(node, port)) for port in UDP_PORTS)
    rules = []
    for network in networks:
        rules += [
            f"allow proto tcp from {network} to any port {tcp_ports}",
            f"allow proto udp from {network} to any port {udp_ports}",
            f"allow proto esp from {network}",  # overlay networks with --opt encrypted
        ]
    if (
        node.ports.is_cluster_closed
    ):  # a later node can be anywhere, and nftables tells which is one
        for protocol, ports in cluster_ports.numbers(node).items():
            listed = ",".join(map(str, ports))
            rules.append(f"allow proto {protocol} from 0.0.0.0/0 to any port {listed}")
        rules.append("allow proto esp from 0.0.0.0/0")
    return [*rules, f"allow to {dns.ADDRESS} port {dns.PORT}"]


def closings(host: Host) -> list[Change]:
    """Return what takes back what `openings` has done."""
    record = host.files.read(RECORD) or ""
    return [ChangeUfw(f"delete {rule}") for rule in record.splitlines()]


@dataclass(frozen=True)
class ChangeUfw:
    """Run ufw once. It may fail: the node then waits for others, and `diagnose` says why."""

    rule: str  # ufw's own words, `allow proto esp from 10.10.0.0/16`

    def __str__(self) -> str:
        return f"ufw {self.rule}"

    def apply(self, host: Host) -> None:
        words = self.rule.split()
        try:
            host.systemd.execute("ufw", *words)
        except HostError as error:
            log.warning("%s", error)

"""Firewall rules that open the ports of Consul, the Swarm and the agent to nodes only.

They apply with `ports.cluster: closed`. Two kinds of sender pass: Consul's members, and machines
that have knocked with the gossip key (accept_knocks.py). The step `ports` writes these rules;
docs/decisions/0025 has the reasons.
"""

from __future__ import annotations

import contextlib
import re

from nodeagent.agent.features.ports import accept_knocks
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from nodeagent.spec.address import IPV4, node_address
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import NodeSpec, Spec

RULES = paths.PORTS / "rules.nft"
_MEMBERS_PREFIX = "# members:"  # begins the line of RULES that has their addresses


@frozen_dataclass
class AllowedSenders:
    """The values that decide whose packets pass."""

    address: str  # this node's
    keys: tuple[Secret, ...]  # gossip keys; two during a rotation
    members: frozenset[str]  # their addresses


def closed_ports(cluster: Cluster) -> dict[str, tuple[int, ...]]:
    """Return the ports that are closed, by protocol.

    Consul's are computed from the spec, because `install` needs them before `port_numbers` knows
    their offset.
    """
    offset = (cluster.consul.port_offset or 0) - port_numbers.CONSUL_OFFSET
    tcp_and_udp = (
        port_numbers.ENGINE_GOSSIP_PORT,
        port_numbers.CONSUL_GOSSIP_PORT + offset,
        port_numbers.FILES_PORT,
    )
    return {
        "tcp": tuple(
            sorted(
                (
                    port_numbers.SWARM_MANAGER_PORT,
                    port_numbers.CONSUL_RPC_PORT + offset,
                    *tcp_and_udp,
                )
            )
        ),
        "udp": tuple(sorted((port_numbers.VXLAN_PORT, *tcp_and_udp))),
    }


def observe(spec: NodeSpec, host: Host) -> AllowedSenders:
    """Return who may pass; raises HostError if the keys or the node's peers cannot be read.

    Failed members are kept, because the Swarm has to keep working where only Consul is down.
    Without a leader Consul's list may be incomplete, so addresses are then added but not removed.
    """
    members, has_leader = _query_members(host)
    if not has_leader:
        recorded = recorded_members(host)
        if not recorded and host.files.exists(paths.SWARM_MODE):
            raise HostError(
                "close", "the cluster's ports", "Consul has no leader to list the nodes"
            )
        members |= recorded or set(spec.join)
    address = node_address(spec, host)
    addresses = frozenset(filter(IPV4.fullmatch, (address, *members)))
    return AllowedSenders(address, gossip_keys(spec, host), addresses)


def _query_members(host: Host) -> tuple[set[str], bool]:
    """Return the members' addresses, and whether Consul has a leader."""
    addresses: set[str] = set()
    with contextlib.suppress(HostError):
        members = host.consul.members()
        addresses = {member.address for member in members}
        if any(member.server and member.alive for member in members):
            return addresses, host.consul.leader() != ""
    return addresses, False


def recorded_members(host: Host) -> set[str]:
    """Return the addresses that the rules on the disk let pass."""
    lines = re.findall(rf"^{_MEMBERS_PREFIX}(.*)$", host.files.read(RULES) or "", re.MULTILINE)
    return set(filter(IPV4.fullmatch, " ".join(lines).split()))


def gossip_keys(spec: Spec, host: Host) -> tuple[Secret, ...]:
    """Return the gossip keys; raises HostError, for which the step `secrets` has the fix."""
    try:
        node_secrets = cluster_secrets.load(paths.SECRETS, spec.role, host.files, host.pki)
    except SpecError as error:
        raise HostError("read", paths.SECRETS, error.message) from error
    return cluster_secrets.derive_keys(node_secrets, host.pki).gossip


def rules(spec: NodeSpec, senders: AllowedSenders) -> list[str]:
    """Return the lines for the nftables table. Nodes use IPv4, so all of IPv6 is dropped."""
    chain = ["type filter hook input priority -11"]
    chain += [accept_knocks.rule_for_key(key, senders.address) for key in senders.keys]
    addresses = sorted(senders.members)
    chain += [
        "ct state established,related accept",
        'iifname "lo" accept',
        f"ip saddr {{ {', '.join(addresses)} }} accept",
        accept_knocks.ACCEPT_SENDERS,
    ]
    for protocol, ports in closed_ports(spec).items():
        chain.append(f"{protocol} dport {{ {', '.join(map(str, ports))} }} drop")
    return [
        " ".join((_MEMBERS_PREFIX, *addresses)),
        accept_knocks.DEFINE_SET,
        "chain cluster {",
        *(f"    {rule}" for rule in chain),
        "}",
    ]

"""The step `ports`: writes the firewall's files, and makes its unit load them.

`nodeagent-ports.service` loads the nftables tables before the Engine starts, without the agent.
Depending on the spec, the rules:

- filter published ports (`ports.public`), and keep those on loopback that a file binds to it;
- close the cluster's own ports to all machines except Consul's members and those that have knocked
  with the gossip key (`ports.cluster: closed`);
- record who sends VXLAN through the WireGuard tunnel (wireguard.py), and drop VXLAN from outside
  the tunnel;
- keep the containers of a rehearsal from reaching other machines (isolation.py).

If no rule is needed, none of the files exists. docs/decisions.md#the-port-filter explains the
design.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import logging
import re
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import resources
from pathlib import Path

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import (
    Change,
    DaemonReload,
    DisableUnit,
    RemoveFile,
    RemoveTree,
    RestartUnit,
    WriteFile,
    WriteSecret,
)
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.converge.markers import PendingReload
from nodeagent.agent.converge.plan import Plan, Step, block, change, done
from nodeagent.agent.features import isolation, wireguard
from nodeagent.agent.steps.consul_config import is_dns_name
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret, SpecError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import restarts
from nodeagent.shared.port_filter import LOOPBACK_PREFIX, PortFilter, parse_ports
from nodeagent.shared.records.backup_records import RestoreRecord
from nodeagent.shared.records.encryption_records import TunnelSettings
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.port_access import CLOSED_MESSAGE, OPEN_MESSAGE, describe_access
from nodeagent.spec import cluster_secrets
from nodeagent.spec.address import IPV4, interface_with_address, is_public, node_address
from nodeagent.spec.keys import Cluster, Ports, server_names
from nodeagent.spec.spec import NodeSpec, Spec

log = logging.getLogger(__name__)

RULES = paths.PORTS_RULES

_SCRIPT = paths.PORTS / "tables.sh"
_UNIT = paths.UNITS / paths.PORTS_UNIT
_DROP_IN = paths.ENGINE_DROP_IN.with_name("nodeagent-ports.conf")
_SOURCES = {_SCRIPT: "tables.sh", _UNIT: paths.PORTS_UNIT, _DROP_IN: "docker.conf"}  # in data/ports


_NODES_PREFIX = "# nodes:"  # begins the line of RULES that lists their addresses
_BRIDGES = '{ "docker0", "docker_gwbridge" }'  # the others are br-ID
_MEMBERS_PREFIX = "# members:"  # begins the line of RULES that lists their addresses

OPEN_AFTER_KNOCK = "10m"  # how long a sender is admitted, as an nftables duration

DEFINE_SET = (
    "set knocked { type ipv4_addr; flags dynamic, timeout; "
    f"timeout {OPEN_AFTER_KNOCK}; size 65535; }}"
)
ACCEPT_SENDERS = "ip saddr @knocked accept"


@frozen_dataclass
class AllowedSenders:
    """Who may reach the cluster's own ports."""

    address: str  # this node's
    keys: tuple[Secret, ...]  # gossip keys; two during a rotation
    members: frozenset[str]  # their addresses


@frozen_dataclass
class PortsState:
    """The step's files and unit, and the values from which its rules are generated."""

    files: Mapping[Path, str | None] = field(repr=False)  # the rules may contain the secret knock
    # The files have changed since the unit's last start.
    pending_restart: PendingReload = PendingReload(paths.PORTS_RELOAD_PENDING)
    unit: Unit = Unit("not-found", "inactive")
    journal: tuple[str, ...] = ()
    pending_daemon_reload: PendingReload = PendingReload(paths.PORTS_UNITS_PENDING)
    has_nft: bool = True
    interface: str = ""  # with the cluster address
    nodes: frozenset[str] = frozenset()  # the cluster's addresses
    loopback: tuple[str, ...] = ()  # the published ports that answer only on 127.0.0.1
    other_bridges: tuple[str, ...] = ()  # named like the Engine's, but leading to other machines
    senders: AllowedSenders | None = None  # only if the cluster's ports are closed
    tunnel: TunnelSettings | None = None


def needs_rules(spec: Spec) -> bool:
    return spec.ports.public is not None or spec.ports.is_cluster_closed or spec.is_isolated


def observe(spec: NodeSpec, host: Host) -> PortsState | None:
    """Return None if the spec asks for no rules, and none are left from an earlier spec."""
    pending_restart = PendingReload.observe(host, paths.PORTS_RELOAD_PENDING)
    tunnel = TunnelSettings.parse(host.files.read(paths.WIREGUARD_SETTINGS))
    has_rules = needs_rules(spec) or tunnel is not None
    if not (has_rules or pending_restart.is_pending or host.files.exists(_SCRIPT)):
        return None
    files = {path: host.files.read(path) for path in (*_SOURCES, RULES)}
    unit, journal = units.observe_unit(paths.PORTS_UNIT, host)
    loopback = _loopback_ports(spec, host, files[RULES] or "")
    if not (has_rules or loopback):
        return PortsState(files, pending_restart, unit)
    interfaces = host.network.interfaces()
    names = {interface.name for interface in interfaces} | set(host.network.uplinks())
    return PortsState(
        files,
        pending_restart,
        unit,
        journal,
        pending_daemon_reload=PendingReload.observe(host, paths.PORTS_UNITS_PENDING),
        has_nft=host.files.exists(paths.NFT),
        interface=interface_with_address(node_address(spec, host), interfaces),
        nodes=_node_addresses(host, files[RULES] or ""),
        loopback=loopback,
        other_bridges=tuple(sorted(filter(re.compile(r"br-(?![0-9a-f]{12}$)").match, names))),
        senders=observe_senders(spec, host) if spec.ports.is_cluster_closed else None,
        tunnel=tunnel,
    )


def diff(spec: NodeSpec, state: PortsState | None) -> Plan:
    if state is None or not (needs_rules(spec) or state.tunnel or state.loopback):
        return undo(spec, state)
    if not state.has_nft:
        key = "ports.cluster" if spec.ports.public is None else "ports.public"
        key = key if needs_rules(spec) else "network.encryption"
        key = "a rehearsal" if spec.is_isolated else key
        return block(f"{key} needs {paths.NFT}", fix=restarts("apt-get install nftables"))
    wanted = {**_static_files(), RULES: _rules_file(spec, state)}
    wanted[_DROP_IN] += isolation.ENGINE_CONDITION if spec.is_isolated else ""
    stale = [path for path, text in wanted.items() if state.files[path] != text]
    if stale:
        writes: list[Change] = [WriteFile(path, wanted[path], 0o644) for path in stale]
        if RULES in stale:  # it is the last one
            writes[-1] = WriteSecret(RULES, Secret(wanted[RULES]))
        changes = state.pending_restart.after(*writes)
        if stale != [RULES]:
            changes = state.pending_daemon_reload.after(*changes)
        return change(*changes)
    if state.pending_daemon_reload.is_pending:
        return change(*state.pending_daemon_reload.finish(DaemonReload()))
    if state.pending_restart.is_pending and not state.unit.has_failed:  # else systemd restarts it
        restart = RestartUnit(paths.PORTS_UNIT, "its rules changed")
        return change(*state.pending_restart.finish(restart))
    summary = describe_access(spec.ports)
    if state.senders is not None:
        summary += f"; {CLOSED_MESSAGE}"
    if spec.is_isolated:
        summary += f"; {isolation.SUMMARY}"
    return units.ensure_running(paths.PORTS_UNIT, state.unit, state.journal) or done(summary)


def undo(_spec: NodeSpec, state: PortsState | None) -> Plan:
    """Remove the tables and then all files.

    The unit removes its tables when it stops, if the rules file no longer exists.
    """
    if state is None or not (state.pending_restart.is_pending or any(state.files.values())):
        return done(OPEN_MESSAGE)
    changes: list[Change] = []
    if state.files[_UNIT] is not None and state.files[_SCRIPT] is not None:
        changes += [RemoveFile(_DROP_IN), DaemonReload(), RemoveFile(RULES)]
        changes += [_RemoveTables(), DisableUnit(paths.PORTS_UNIT)]
    changes += [RemoveFile(_DROP_IN), RemoveFile(_UNIT), RemoveTree(paths.PORTS)]
    pending = state.pending_restart
    return change(*pending.after(*changes), *pending.finish(DaemonReload()))


@frozen_dataclass
class _RemoveTables:
    """Restart the unit without its rules, because a stopped unit may have left its table behind.

    The start fails, but only after the table is removed.
    """

    def __str__(self) -> str:
        return "open all ports again"

    def apply(self, host: Host) -> None:
        with contextlib.suppress(HostError):
            RestartUnit(paths.PORTS_UNIT, "").apply(host)


@functools.cache
def _static_files() -> dict[Path, str]:
    """Return the contents of the files that do not depend on the spec, by their paths."""
    directory = resources.files("nodeagent") / "data/ports"
    return {path: (directory / name).read_text("utf-8") for path, name in _SOURCES.items()}


def _rules_file(spec: NodeSpec, state: PortsState) -> str:
    text = "# Written by nodeagent, from `ports` in the spec.\n"
    if spec.ports.public is not None or state.loopback:
        bridges, loopback = state.other_bridges, state.loopback
        text += published_port_rules(spec.ports, state.interface, state.nodes, bridges, loopback)
    if state.senders is not None:
        text += "".join(f"{line}\n" for line in _cluster_port_rules(spec, state.senders))
    if spec.is_isolated:
        text += " ".join((_NODES_PREFIX, *sorted(state.nodes))) + "\n"
        text += isolation.rules(spec.domain, state.nodes, state.other_bridges)
    if state.tunnel is None:
        return text
    port = state.tunnel.vxlan_port
    text += wireguard.probe_rules(port)
    if state.tunnel.phase == "on":
        text += (
            "chain encrypted {\n    type filter hook input priority -12\n"
            f'    udp dport {port} iifname != {{ "{wireguard.INTERFACE}", "lo" }} drop\n}}\n'
        )
    return text


# -- Published ports


def _node_addresses(host: Host, rules: str) -> frozenset[str]:
    """Return the live members' addresses; while Consul has no leader, those in `rules`."""
    known = re.findall(rf"^{_NODES_PREFIX}(.*)$", rules, re.MULTILINE)
    addresses = set(" ".join(known).split())
    with contextlib.suppress(HostError):
        members = host.consul.members()
        if any(member.server and member.alive for member in members) and host.consul.leader():
            addresses = {member.address for member in members if member.alive}
    return frozenset(filter(IPV4.fullmatch, addresses))


def _loopback_ports(spec: NodeSpec, host: Host, rules: str) -> tuple[str, ...]:
    """Return the managers' list; while Consul has no leader, that in `rules`.

    These ports stay closed if the filter is turned off later.
    """
    known = PortFilter.parse(rules).loopback or ()
    if spec.ports.public is not None or known:
        key = KvKeys(spec.key_prefix).loopback_ports
        with contextlib.suppress(HostError):
            if host.consul.leader():
                return parse_ports(host.consul.get(key).get(key, ABSENT).value)
    return known


def published_port_rules(
    ports: Ports,
    interface: str,
    nodes: Collection[str],
    other_bridges: Iterable[str],
    loopback: Sequence[str] = (),
) -> str:
    """Return the chains for published ports; data/ports/tables.sh adds the rule for docker-proxy.

    The Engine forwards published ports past the machine's own firewall (moby #22054). So separate
    nftables tables drop the unwanted packets, whatever other tables accept. They never open a port.

    The chain `published` receives outside packets for a published port. It matches the port that
    the client connected to, before DNAT.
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
    for entry in ("1-65535",) if ports.public is None else ports.public:
        public += _port_rules(entry, "accept")
    private = [rule for entry in loopback for rule in _port_rules(entry, "drop")]
    swarm_ports = (
        port_numbers.SWARM_MANAGER_PORT,
        port_numbers.VXLAN_PORT,
        port_numbers.ENGINE_GOSSIP_PORT,
    )
    accept_established = "ct state established,related accept"
    chains = {
        "trusted": trusted,
        "published": [*private, "jump trusted", *public, "drop"],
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
    lines = [" ".join((_NODES_PREFIX, *sorted(nodes))), " ".join((LOOPBACK_PREFIX, *loopback))]
    for name, chain in chains.items():
        lines += [f"chain {name} {{", *(f"    {rule}" for rule in chain), "}"]
    return "\n".join(lines) + "\n"


def _port_rules(entry: str, verdict: str) -> list[str]:
    numbers, _, protocol = entry.partition("/")
    protocols = (protocol,) if protocol else ("tcp", "udp")
    return [f"meta l4proto {each} ct original proto-dst {numbers} {verdict}" for each in protocols]


def _nft_set(elements: Iterable[str]) -> str:
    return f"{{ {', '.join(sorted(elements))} }}"


# -- The cluster's own ports


def closed_ports(cluster: Cluster) -> dict[str, tuple[int, ...]]:
    """Return the ports of Consul, the Swarm and the agent that only nodes may reach."""
    ports = port_numbers.cluster_ports(cluster.consul.port_offset)
    return {protocol: tuple(sorted(numbers)) for protocol, numbers in ports.items()}


def observe_senders(spec: NodeSpec, host: Host) -> AllowedSenders:
    """Return who may reach these ports; raises HostError if the keys or members cannot be read.

    Failed members are kept, because the Swarm has to keep working on a node where only Consul is
    down. Without a leader, Consul's list may be incomplete, so addresses are added but not removed.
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
    """Return the member addresses that the rules file admits."""
    lines = re.findall(rf"^{_MEMBERS_PREFIX}(.*)$", host.files.read(RULES) or "", re.MULTILINE)
    return set(filter(IPV4.fullmatch, " ".join(lines).split()))


def gossip_keys(spec: Spec, host: Host) -> tuple[Secret, ...]:
    """Return the gossip keys. Raises HostError; the step `secrets` reports how to fix that."""
    try:
        node_secrets = cluster_secrets.load(paths.SECRETS, spec.role, host.files, host.pki)
    except SpecError as error:
        raise HostError("read", paths.SECRETS, error.message) from error
    return cluster_secrets.derive_keys(node_secrets, host.pki).gossip


def _cluster_port_rules(spec: NodeSpec, senders: AllowedSenders) -> list[str]:
    """Return the lines for the nftables table. Nodes use IPv4, so all of IPv6 is dropped."""
    chain = ["type filter hook input priority -11"]
    chain += [_knock_rule(key, senders.address) for key in senders.keys]
    addresses = sorted(senders.members)
    chain += ["ct state established,related accept", 'iifname "lo" accept']
    if not is_public(senders.address):
        # VXLAN needs no reply, so a stranger could send it to a public address in a member's name.
        chain.append(f"udp dport {port_numbers.VXLAN_PORT} ip daddr != {senders.address} drop")
    chain += [f"ip saddr {{ {', '.join(addresses)} }} accept", ACCEPT_SENDERS]
    for protocol, ports in closed_ports(spec).items():
        chain.append(f"{protocol} dport {{ {', '.join(map(str, ports))} }} drop")
    return [
        " ".join((_MEMBERS_PREFIX, *addresses)),
        DEFINE_SET,
        "chain cluster {",
        *(f"    {rule}" for rule in chain),
        "}",
    ]


# -- Port knocking


def _knock_rule(key: Secret, own_address: str) -> str:
    """Return the rule that admits a machine for a while after it has knocked with this key.

    The kernel itself checks the knock, so new machines are admitted even while the agent is
    stopped. machine/network/firewall_knock.py builds the packet.
    """
    from nodeagent.machine.network.firewall_knock import PAYLOAD_BYTES, payload

    # The payload begins after the 64 bits of UDP's header.
    expected = f"@th,64,{PAYLOAD_BYTES * 8} 0x{payload(key.reveal(), own_address).hex()}"
    return f"udp dport {port_numbers.FILES_PORT} {expected} update @knocked {{ ip saddr }} accept"


INTERVAL_S = 3.0
# A large cluster knocks less often, though well within `OPEN_AFTER_KNOCK`.
KNOCKS_PER_S = 20


@dataclass
class PortKnocker:
    """Keeps knocking at all known nodes, if the spec has `ports.cluster: closed`.

    The other nodes then admit this node before they list it as a member: when it is new, has been
    off for a long time, or has a new address. The agent's loop sets the keys and addresses. A
    background thread knocks, because a round can spend a long time waiting for a server's port.
    """

    host: Host
    _targets: tuple[tuple[Secret, ...], tuple[str, ...]] = ((), ())  # the keys and the addresses
    _has_changed: threading.Event = field(default_factory=threading.Event)
    _thread: threading.Thread | None = None

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        self.update_targets(spec)

    def update_targets(self, spec: Spec) -> None:
        """Read the current keys and addresses; if that fails, keep using the previous ones."""
        if not spec.ports.is_cluster_closed:
            self._targets = ((), ())
            return
        try:
            targets = (gossip_keys(spec, self.host), self._known_addresses(spec))
        except HostError as error:
            log.debug("%s", error)
            return
        if targets != self._targets:
            self._targets = targets
            self._has_changed.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._knock_forever, daemon=True)
            self._thread.start()

    def _known_addresses(self, spec: Spec) -> tuple[str, ...]:
        addresses = recorded_members(self.host)
        for entry in server_names(spec.join):
            addresses.update(self.host.resolver.addresses(entry) if is_dns_name(entry) else [entry])
        if spec.is_server and spec.restore.sha256:
            addresses.update(self._surviving_workers(spec))
        return tuple(sorted(addresses))

    def _surviving_workers(self, spec: Spec) -> list[str]:
        """Return the addresses of workers missing after a restore, which know no new server."""
        key = KvKeys(spec.key_prefix).restored
        try:
            restored = RestoreRecord.parse(self.host.consul.get(key).get(key, ABSENT).value)
        except HostError:
            return []
        missing = restored.unassigned if restored else ()
        addresses = [node.address for node in missing if not node.is_server]
        return list(filter(IPV4.fullmatch, addresses))

    def _knock_forever(self) -> None:
        while True:
            self._has_changed.clear()
            keys, addresses = self._targets
            self.host.network.knock_ports(keys, addresses)
            self._has_changed.wait(max(INTERVAL_S, len(addresses) / KNOCKS_PER_S))


STEP = Step("ports", requires=("identity",), observe=observe, diff=diff, undo=undo)

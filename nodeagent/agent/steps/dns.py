"""The step `dns`: makes names in Consul's domain resolve on this machine and in its containers.

Other names resolve as before. Every node has the address 169.254.53.53 on an interface of its own.
Containers reach it through any network, and the Engine gives it to them as their first DNS server.
`nodeagent-dns.service` creates the interface and the address. This step writes the unit's
environment, and makes sure that the right program listens there:

- If the machine uses systemd-resolved, that also listens on the address, and forwards queries for
  the domain to Consul.
- Otherwise Consul listens there itself, and is the first server in /etc/resolv.conf. It refuses
  other names, so clients try the next server; from 1.17 on, it forwards them.

Other machines get no answer, because routing rules prohibit the route back to them.
docs/decisions.md#the-dns-address has the reasons. `undo` restores each of the owner's files byte
for byte.

`parse_nameservers` and `is_resolved_configured` take the texts of /etc/resolv.conf and
/etc/nsswitch.conf, and have no side effects. `diagnose` uses them too, on the files that its probes
read.
"""

from __future__ import annotations

import re
from dataclasses import field
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from nodeagent.agent.converge import units
from nodeagent.agent.converge.changes import (
    KEEP_MODE,
    Change,
    DisableUnit,
    RemoveFile,
    RestartUnit,
    WriteFile,
)
from nodeagent.agent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.core import paths, port_numbers
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Interface, Listener, Rule, Unit
from nodeagent.machine.protocols import Host
from nodeagent.shared.fixes import in_words, restarts
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec

ADDRESS = port_numbers.DNS_ADDRESS
INTERFACE = "nodeagent0"
PORT = 53
RULE_PRIORITY = 102  # of the unit's routing rules, after the metadata block's (100 and 101)

RESOLV_CONF = Path("/etc/resolv.conf")
NSSWITCH = Path("/etc/nsswitch.conf")
# Exists from systemd-resolved's first start after boot, even while it is being restarted.
STUB_RESOLV_CONF = Path("/run/systemd/resolve/stub-resolv.conf")
RESOLVED_DROP_IN = Path("/etc/systemd/resolved.conf.d/nodeagent.conf")
DROP_IN_TEXT = f"""\
# Put here by nodeagent, which overwrites it: containers ask systemd-resolved on this address.
[Resolve]
DNSStubListenerExtra={ADDRESS}
"""
RESOLVED_UNIT = "systemd-resolved.service"
RESOLVED_USER = "systemd-resolve"

NAMESERVER_LINE = f"nameserver {ADDRESS}\n"
# The servers that Docker gives containers where all of the machine's are on its loopback interface
# (moby libnetwork/resolvconf, defaultIPv4Dns).
DOCKER_DEFAULT_SERVERS = ("8.8.8.8", "8.8.4.4")

# glibc, and resolvers that imitate it, use at most this many servers (resolv.conf(5), MAXNS).
MAX_SERVERS = 3
# The addresses of systemd-resolved's stub listener (systemd-resolved.service(8)).
STUB_SERVERS = ("127.0.0.53", "127.0.0.54")
# As glibc reads it: the keyword begins the line, and the address ends at a space or a comment.
NAMESERVER = re.compile(r"^nameserver[ \t]+([^\s;#]+)", re.MULTILINE)


# Consul, in a container or not. No other program of root's listens on exactly this address.
_CONSUL_LISTENER = Listener(ADDRESS, "root")
_RESOLVED_LISTENER = Listener(ADDRESS, RESOLVED_USER)
_INTERFACE_SETTINGS = Path("/proc/sys/net/ipv4/conf")

PeerNetworks = tuple[str, ...]  # networks where other machines are, as NETWORK@INTERFACE
Listeners = tuple[Listener, ...]

DnsServers = tuple[str, ...]  # their addresses, in the order in which they are queried


@frozen_dataclass
class DnsState:
    """The machine's DNS configuration, as `observe` has read it."""

    unit: Unit  # nodeagent-dns.service
    uses_resolved: bool  # the machine's programs ask systemd-resolved
    resolv_conf: str | None = field(repr=False)  # None: missing, or a dangling link
    address_interfaces: tuple[str, ...]  # the interfaces with ADDRESS; should be only INTERFACE
    listeners: Listeners  # all on port 53, at any address
    peer_networks: PeerNetworks = ()
    unfiltered_interfaces: tuple[str, ...] = ()  # their interfaces without reverse path filtering
    rules: tuple[Rule, ...] = ()  # all routing rules of the machine
    environment: str | None = None  # of the unit
    drop_in: str | None = None  # the text of RESOLVED_DROP_IN
    # The invocation of systemd-resolved that ran when the drop-in was written, and has not read it.
    invocation_to_restart: str | None = None
    resolved: Unit = Unit("not-found", "inactive")  # read only if systemd-resolved is involved
    routed_domains: tuple[str, ...] = ()  # the domains that systemd-resolved forwards to Consul
    journal: tuple[str, ...] = ()  # the last lines of the unit, if it has failed


def observe(spec: NodeSpec, host: Host) -> DnsState:
    unit, journal = units.observe_unit(paths.DNS_UNIT, host)
    is_resolved = uses_resolved(host)
    drop_in = host.files.read(RESOLVED_DROP_IN)
    listeners = host.network.listeners(PORT)
    resolved = Unit("not-found", "inactive")
    if is_resolved or drop_in is not None or _RESOLVED_LISTENER in listeners:
        resolved = host.systemd.unit(RESOLVED_UNIT)
    routed: tuple[str, ...] = ()
    if is_resolved and resolved.is_active:
        routed = host.resolver.routing_domains(INTERFACE)
    peers = _peer_networks(spec, host)
    return DnsState(
        unit=unit,
        uses_resolved=is_resolved,
        resolv_conf=host.files.read(RESOLV_CONF),
        address_interfaces=_interfaces_with_address(host),
        listeners=listeners,
        peer_networks=peers,
        unfiltered_interfaces=_unfiltered_interfaces(peers, host),
        rules=host.network.rules(),
        environment=host.files.read(paths.DNS_ENVIRONMENT),
        drop_in=drop_in,
        invocation_to_restart=host.files.read(paths.RESOLVED_RESTART_PENDING),
        resolved=resolved,
        routed_domains=routed,
        journal=journal,
    )


def diff(spec: NodeSpec, state: DnsState) -> Plan:
    """Set up the address first, and then the program that listens there."""
    problem = _find_blocking_problem(state)
    if problem is not None:
        return problem
    environment = f'PEERS="{" ".join(state.peer_networks)}"\n'
    if state.uses_resolved:
        environment += f"DOMAIN={spec.domain}\n"
    if port_numbers.CONSUL_OFFSET:
        environment += f"PORT={port_numbers.CONSUL_DNS_PORT}\n"
    if state.environment != environment:
        return change(WriteFile(paths.DNS_ENVIRONMENT, environment, 0o600))
    start = units.ensure_running(paths.DNS_UNIT, state.unit, state.journal)
    if start is not None:
        return start
    if INTERFACE not in state.address_interfaces:
        return change(RestartUnit(paths.DNS_UNIT, f"{ADDRESS} is gone"))
    rules = {rule for rule in state.rules if rule.priority == RULE_PRIORITY}
    desired_rules = _desired_rules(state.peer_networks)
    if rules != desired_rules or state.unfiltered_interfaces:
        return change(RestartUnit(paths.DNS_UNIT, "other machines could query it"))
    if state.uses_resolved:
        return _serve_through_resolved(spec, state)
    return _serve_through_consul(spec, state)


def _find_blocking_problem(state: DnsState) -> Plan | None:
    """Return a block for a problem that only an operator can fix; None if there is none."""
    other_interfaces = [name for name in state.address_interfaces if name != INTERFACE]
    if other_interfaces:
        return block(
            f"{ADDRESS} is this machine's address on {other_interfaces[0]} already",
            fix=f"give {other_interfaces[0]} another address",
        )
    foreign_listeners = _listeners_on_address(state.listeners) - {
        _CONSUL_LISTENER,
        _RESOLVED_LISTENER,
    }
    if foreign_listeners:
        holders = []
        for listener in foreign_listeners:
            holders.append(f"{listener.address} by a program of {listener.user}")
        return block(
            f"port {PORT} of {ADDRESS} is taken: {', '.join(sorted(holders))}",
            fix="have it listen only on the addresses where it is needed; "
            f"ss -lnup 'sport = {PORT}' names it",
        )
    missing_unit = units.block_if_unavailable(paths.DNS_UNIT, state.unit)
    if missing_unit is not None:
        return missing_unit
    failed_unit = units.block_if_failed(paths.DNS_UNIT, state.unit, state.journal)
    if failed_unit is not None:
        return failed_unit
    if not state.uses_resolved and not _owners_servers(state.resolv_conf):
        problem = "names no server"
        if state.resolv_conf is None:
            problem = "is missing or leads nowhere"
        return block(
            f"{RESOLV_CONF} {problem}, so names outside the cluster do not resolve",
            fix=f"a line such as `nameserver 1.1.1.1` in {RESOLV_CONF}, as a plain file",
        )
    return None


def _serve_through_resolved(spec: NodeSpec, state: DnsState) -> Plan:
    """Make systemd-resolved listen on the address, and forward the domain to Consul.

    It reads the drop-in when it starts, so it is restarted once. Unlike a `PendingReload`, the
    marker RESOLVED_RESTART_PENDING identifies the invocation that has to end. So a kill between any
    two changes causes no second restart, and a restart that did not help is not repeated.
    """
    if not state.resolved.is_active:
        if state.resolved.active == "activating":
            return wait(f"{RESOLVED_UNIT} to start")
        return block(
            f"{RESOLVED_UNIT} does not run, although this machine's programs ask it for names",
            fix=restarts(f"systemctl restart {RESOLVED_UNIT}"),
        )
    if state.drop_in != DROP_IN_TEXT:
        return change(
            WriteFile(paths.RESOLVED_RESTART_PENDING, state.resolved.invocation, 0o600),
            WriteFile(RESOLVED_DROP_IN, DROP_IN_TEXT, 0o644),
        )
    if _RESOLVED_LISTENER not in state.listeners:
        if _CONSUL_LISTENER in state.listeners:
            return wait(f"Consul to leave port {PORT} of {ADDRESS} to {RESOLVED_UNIT}")
        if state.invocation_to_restart == state.resolved.invocation:
            return change(RestartUnit(RESOLVED_UNIT, f"{RESOLVED_DROP_IN} changed"))
        return block(
            f"{RESOLVED_UNIT} does not listen on {ADDRESS}, although {RESOLVED_DROP_IN} says so",
            fix=in_words(
                f"journalctl -u {RESOLVED_UNIT}; then systemctl restart {RESOLVED_UNIT}", "restarts"
            ),
        )
    if state.invocation_to_restart is not None:
        return change(RemoveFile(paths.RESOLVED_RESTART_PENDING))
    if spec.domain not in state.routed_domains:
        reason = f"{RESOLVED_UNIT} has no routing domain {spec.domain} that leads to Consul"
        return change(RestartUnit(paths.DNS_UNIT, reason))
    return done(
        f"names under {spec.domain} resolve through systemd-resolved, for containers on {ADDRESS}"
    )


def _serve_through_consul(spec: NodeSpec, state: DnsState) -> Plan:
    """Make Consul the first server in resolv.conf. Consul's own configuration makes it listen."""
    resolved_change = _remove_resolved_listener(state)
    if resolved_change is not None:
        return change(resolved_change)
    resolv_conf = state.resolv_conf or ""
    with_consul = with_consul_nameserver(resolv_conf)
    if resolv_conf != with_consul:
        return change(WriteFile(RESOLV_CONF, with_consul, KEEP_MODE))
    summary = f"names under {spec.domain} resolve through Consul on {ADDRESS}"
    owners_servers = _owners_servers(resolv_conf)
    unused_servers = owners_servers[MAX_SERVERS - 1 :]  # Consul is the first that is read
    if unused_servers:
        summary += f"; {', '.join(unused_servers)} is not used: the limit is {MAX_SERVERS} servers"
    if not _reachable_from_containers(owners_servers):
        summary += "; for other names containers ask Docker's default servers, "
        summary += "as they cannot reach this machine's"
    return done(summary)


def undo(_spec: NodeSpec, state: DnsState) -> Plan:
    """Revert all changes of this step, byte for byte."""
    if state.resolv_conf is not None:
        resolv_conf = without_consul_nameserver(state.resolv_conf)
        if resolv_conf != state.resolv_conf:
            return change(WriteFile(RESOLV_CONF, resolv_conf, KEEP_MODE))
    resolved_change = _remove_resolved_listener(state)
    if resolved_change is not None:
        return change(resolved_change)
    unit = state.unit
    is_in_use = unit.enabled == "enabled" or unit.active != "inactive"
    if unit.exists and is_in_use:
        return change(DisableUnit(paths.DNS_UNIT))
    if state.environment is not None:
        return change(RemoveFile(paths.DNS_ENVIRONMENT))
    if state.invocation_to_restart is not None:
        return change(RemoveFile(paths.RESOLVED_RESTART_PENDING))
    return done("names resolve as without nodeagent")


def _remove_resolved_listener(state: DnsState) -> Change | None:
    """Return the next change towards a systemd-resolved that does not listen on the address."""
    if state.drop_in is not None:
        return RemoveFile(RESOLVED_DROP_IN)
    if _RESOLVED_LISTENER in state.listeners:
        return RestartUnit(RESOLVED_UNIT, f"{RESOLVED_DROP_IN} is gone")
    return None


def uses_resolved(host: Host) -> bool:
    """Whether the machine's programs use systemd-resolved, even while that is being restarted."""
    return is_resolved_configured(
        has_stub=host.files.exists(STUB_RESOLV_CONF),
        resolv_conf=host.files.read(RESOLV_CONF),
        nsswitch=host.files.read(NSSWITCH),
    )


def should_consul_listen(host: Host) -> bool:
    """Whether Consul itself should listen on ADDRESS.

    It should not if it would then fail to start: a cluster without DNS is better than no cluster.
    """
    if uses_resolved(host) or _interfaces_with_address(host) != (INTERFACE,):
        return False
    listeners = host.network.listeners(PORT)
    return _listeners_on_address(listeners) <= {_CONSUL_LISTENER}


def servers_for_containers(host: Host) -> DnsServers:
    """Return the DNS servers for containers, which is the Engine's option `dns`."""
    is_resolved = uses_resolved(host)
    resolv_conf = host.files.read(RESOLV_CONF)
    return choose_container_servers(is_resolved, resolv_conf)


def choose_container_servers(is_resolved: bool, resolv_conf: str | None) -> DnsServers:
    """Return the DNS servers for containers, on a machine with or without systemd-resolved.

    systemd-resolved resolves all names, so ADDRESS is enough with it. Consul may refuse other
    names, so the owner's servers follow it.
    """
    if is_resolved:
        return (ADDRESS,)
    next_servers = (
        _reachable_from_containers(_owners_servers(resolv_conf)) or DOCKER_DEFAULT_SERVERS
    )
    return (ADDRESS, *next_servers[: MAX_SERVERS - 1])


def forwarders(host: Host) -> DnsServers:
    """Return the owner's DNS servers to which Consul can forward queries.

    The result is empty if one of them is this machine: that program may also read resolv.conf, and
    would forward the queries back to Consul.
    """
    resolv_conf = host.files.read(RESOLV_CONF)
    owners_servers = _owners_servers(resolv_conf)
    interfaces = host.network.interfaces()
    own_addresses = {_address_without_prefix(interface) for interface in interfaces}
    own_addresses.add("::1")
    for server in owners_servers:
        if server in own_addresses or server.startswith("127."):
            return ()
    return _reachable_from_containers(owners_servers)


def with_consul_nameserver(text: str) -> str:
    """Return resolv.conf with Consul as its first server."""
    others_text = without_consul_nameserver(text)
    return NAMESERVER.sub(lambda first: NAMESERVER_LINE + first[0], others_text, count=1)


def without_consul_nameserver(text: str) -> str:
    """Return resolv.conf without our line, byte for byte as others have written it."""
    lines = text.splitlines(keepends=True)
    return "".join(line for line in lines if line != NAMESERVER_LINE)


def _owners_servers(resolv_conf: str | None) -> DnsServers:
    """Return the servers in resolv.conf other than ADDRESS."""
    servers = parse_nameservers(resolv_conf)
    return tuple(server for server in servers if server != ADDRESS)


def _reachable_from_containers(servers: DnsServers) -> DnsServers:
    """Return the servers that a container can reach."""
    return tuple(server for server in servers if _is_reachable_from_containers(server))


def _is_reachable_from_containers(server: str) -> bool:
    """Whether it is an IPv4 address of another machine: containers have no IPv6 by default."""
    try:
        address = IPv4Address(server)
    except ValueError:
        return False
    means_local_host = address.is_loopback or address.is_unspecified
    return not means_local_host


def _peer_networks(spec: NodeSpec, host: Host) -> PeerNetworks:
    """Return the networks of the default routes' interfaces, and that of the cluster address."""
    interfaces = host.network.interfaces()
    own_address = node_address(spec, host)
    uplinks = host.network.uplinks()
    networks = set()
    for interface in interfaces:
        name = interface.name.partition(":")[0]  # without the label of a second address: eth0:1
        is_own = _address_without_prefix(interface) == own_address
        if not is_own and name not in uplinks:
            continue
        network = IPv4Network(interface.address, strict=False)
        if network.prefixlen < 32:
            networks.add((network, name))
    return tuple(f"{network}@{name}" for network, name in sorted(networks))


def _unfiltered_interfaces(peers: PeerNetworks, host: Host) -> tuple[str, ...]:
    """Return the interfaces of `peers` on which the kernel does no reverse path filtering.

    It filters if rp_filter is on for the interface or for `all` (ip-sysctl).
    """
    if not _is_rp_filter_off("all", host):
        return ()
    unfiltered: list[str] = []
    for peer in peers:
        _network, _, interface = peer.partition("@")
        if interface not in unfiltered and _is_rp_filter_off(interface, host):
            unfiltered.append(interface)
    return tuple(unfiltered)


def _is_rp_filter_off(interface: str, host: Host) -> bool:
    setting = host.files.read(_INTERFACE_SETTINGS / interface / "rp_filter") or ""
    return setting.strip() == "0"


def _desired_rules(peers: PeerNetworks) -> set[Rule]:
    """Return the routing rules that the unit makes for `peers`, as the kernel lists them."""
    rules = set()
    for peer in peers:
        network, _, _interface = peer.partition("@")
        address, _, prefix_length = network.partition("/")
        selectors = {f"src {ADDRESS}", f"dst {address}", f"dstlen {prefix_length}"}
        rules.add(Rule(RULE_PRIORITY, frozenset(selectors), "prohibit"))
    return rules


def _interfaces_with_address(host: Host) -> tuple[str, ...]:
    """Return the names of the interfaces that have ADDRESS."""
    names = []
    for interface in host.network.interfaces():
        if _address_without_prefix(interface) == ADDRESS:
            names.append(interface.name)
    return tuple(names)


def _address_without_prefix(interface: Interface) -> str:
    """Return `10.10.0.11` of `10.10.0.11/16`."""
    return interface.address.partition("/")[0]


def _listeners_on_address(listeners: Listeners) -> set[Listener]:
    """Return the listeners that receive packets for ADDRESS, including wildcard listeners."""
    addresses = (ADDRESS, "0.0.0.0", "::")
    return {listener for listener in listeners if listener.address in addresses}


# -- Parsing the resolver's files


def parse_nameservers(resolv_conf: str | None) -> DnsServers:
    """Return the servers that resolv.conf lists, which may be more than MAX_SERVERS.

    `resolv_conf` is None if the file is missing.
    """
    addresses = NAMESERVER.findall(resolv_conf or "")
    return tuple(addresses)


def is_resolved_configured(
    *, has_stub: bool, resolv_conf: str | None, nsswitch: str | None
) -> bool:
    """Whether the machine's programs resolve names through systemd-resolved.

    They do so through the address of its stub in resolv.conf, or through the module `resolve` in
    nsswitch.conf (nss-resolve(8)). `has_stub` is whether systemd-resolved has written its
    stub-resolv.conf: without that file it has not run since boot, and cannot be queried.
    """
    if not has_stub:
        return False
    hosts_line = re.search(r"^hosts:([^#\n]*)", nsswitch or "", re.MULTILINE)
    modules = hosts_line[1].split() if hosts_line else []
    if "resolve" in modules:
        return True
    servers = parse_nameservers(resolv_conf)
    return any(server in STUB_SERVERS for server in servers)


STEP = Step("dns", requires=("identity",), observe=observe, diff=diff, undo=undo)

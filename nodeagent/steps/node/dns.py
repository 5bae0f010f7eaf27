"""Names below Consul's domain resolve on this machine and in its containers, others as before.

Every node has the address 169.254.53.53 on an interface of its own, which containers reach through
any network and which the Engine gives them as their first DNS server. `nodeagent-dns.service` makes
both; this step writes its environment, and sees to it that the right program answers there:

- Where the machine's programs ask systemd-resolved, that listens on the address too, and sends the
  domain to Consul.
- Elsewhere Consul answers there itself, and is the first server in /etc/resolv.conf. It refuses
  other names, for which everybody then asks the next server; from 1.17 on, it forwards them.

Other machines get no answer: routing rules leave no way back to them. docs/decisions/0009 has the
reasons. `undo` leaves every file of the owner's as it was, to the byte.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import (
    KEEP_MODE,
    Change,
    DisableUnit,
    RemoveFile,
    RestartUnit,
    WriteFile,
)
from nodeagent.converge.plan import Plan, Step, block, change, done, wait
from nodeagent.machine.model import Interface, Listener, Rule, Unit
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.node import service_prerequisites
from nodeagent.steps.node.resolv_conf import (
    MAX_SERVERS,
    NAMESERVER,
    DnsServers,
    asks_resolved,
    servers_in,
)

ADDRESS = "169.254.53.53"  # link-local: nobody's on the network, and no router passes it on
INTERFACE = "nodeagent0"
PORT = 53
RULE = 102  # priority of the unit's routing rules, after those of the guard (100 and 101)

RESOLV_CONF = Path("/etc/resolv.conf")
NSSWITCH = Path("/etc/nsswitch.conf")
# Here from systemd-resolved's first start since boot, also while it is restarted.
STUB = Path("/run/systemd/resolve/stub-resolv.conf")
DROP_IN = Path("/etc/systemd/resolved.conf.d/nodeagent.conf")
DROP_IN_TEXT = f"""\
# Put here by nodeagent, which overwrites it: containers ask systemd-resolved on this address.
[Resolve]
DNSStubListenerExtra={ADDRESS}
"""
RESOLVED = "systemd-resolved.service"
RESOLVED_USER = "systemd-resolve"

LINE = f"nameserver {ADDRESS}\n"
# The servers that Docker gives containers where all of the machine's are on its loopback interface
# (moby libnetwork/resolvconf, defaultIPv4Dns).
DOCKERS_OWN = ("8.8.8.8", "8.8.4.4")

# Consul, in its container or not. No other program of root's listens on this very address.
_CONSUL = Listener(ADDRESS, "root")
_RESOLVED = Listener(ADDRESS, RESOLVED_USER)
_INTERFACE_SETTINGS = Path("/proc/sys/net/ipv4/conf")

Peers = tuple[str, ...]  # networks where other machines are, as NETWORK@INTERFACE
Listeners = tuple[Listener, ...]


@dataclass(frozen=True)
class DnsState:
    """What `observe` has read of the machine."""

    unit: Unit  # nodeagent-dns.service
    is_resolved: bool  # the machine's programs ask systemd-resolved
    resolv_conf: str | None = field(repr=False)  # None: missing, or a link that leads nowhere
    homes: tuple[str, ...]  # interfaces that have ADDRESS: INTERFACE alone, if all is well
    listeners: Listeners  # all on port 53, wherever
    peers: Peers = ()
    unfiltered: tuple[str, ...] = ()  # those of their interfaces that take what has no way back
    rules: tuple[Rule, ...] = ()  # all routing rules of the machine
    environment: str | None = None  # of the unit
    drop_in: str | None = None  # the text of DROP_IN
    # The invocation of systemd-resolved that ran when DROP_IN was written, and has not read it.
    restart_pending: str | None = None
    resolved: Unit = Unit("not-found", "inactive")  # read only where systemd-resolved has a part
    routed: tuple[str, ...] = ()  # domains that systemd-resolved sends to Consul
    journal: tuple[str, ...] = ()  # the last lines of the unit, if it has failed


def observe(spec: NodeSpec, host: Host) -> DnsState:
    unit, journal = service_prerequisites.look(paths.DNS_UNIT, host)
    is_resolved = uses_resolved(host)
    drop_in = host.files.read(DROP_IN)
    listeners = host.network.listeners(PORT)
    resolved = Unit("not-found", "inactive")
    if is_resolved or drop_in is not None or _RESOLVED in listeners:
        resolved = host.systemd.unit(RESOLVED)
    routed: tuple[str, ...] = ()
    if is_resolved and resolved.is_active:
        routed = host.resolver.routed(INTERFACE)
    peers = _peers(spec, host)
    return DnsState(
        unit=unit,
        is_resolved=is_resolved,
        resolv_conf=host.files.read(RESOLV_CONF),
        homes=_homes(host),
        listeners=listeners,
        peers=peers,
        unfiltered=_unfiltered(peers, host),
        rules=host.network.rules(),
        environment=host.files.read(paths.DNS_ENVIRONMENT),
        drop_in=drop_in,
        restart_pending=host.files.read(paths.RESOLVED_RESTART_PENDING),
        resolved=resolved,
        routed=routed,
        journal=journal,
    )


def diff(spec: NodeSpec, state: DnsState) -> Plan:
    """First the address, then who answers there."""
    trouble = _trouble(state)
    if trouble is not None:
        return trouble
    environment = f'PEERS="{" ".join(state.peers)}"\n'
    if state.is_resolved:
        environment += f"DOMAIN={spec.domain}\n"
    if paths.CONSUL_OFFSET:
        environment += f"PORT={paths.CONSUL_DNS_PORT}\n"
    if state.environment != environment:
        return change(WriteFile(paths.DNS_ENVIRONMENT, environment, 0o600))
    start = service_prerequisites.runs(paths.DNS_UNIT, state.unit, state.journal)
    if start is not None:
        return start
    if INTERFACE not in state.homes:
        return change(RestartUnit(paths.DNS_UNIT, f"{ADDRESS} is gone"))
    rules = {rule for rule in state.rules if rule.priority == RULE}
    wanted_rules = _rules(state.peers)
    if rules != wanted_rules or state.unfiltered:
        return change(RestartUnit(paths.DNS_UNIT, "other machines could query it"))
    if state.is_resolved:
        return _through_resolved(spec, state)
    return _through_consul(spec, state)


def _trouble(state: DnsState) -> Plan | None:
    """Return what only a human can mend; None if there is nothing."""
    other_interfaces = [name for name in state.homes if name != INTERFACE]
    if other_interfaces:
        return block(
            f"{ADDRESS} is this machine's address on {other_interfaces[0]} already",
            fix=f"give {other_interfaces[0]} another address",
        )
    foreign_listeners = _listeners_on_address(state.listeners) - {_CONSUL, _RESOLVED}
    if foreign_listeners:
        holders = []
        for listener in foreign_listeners:
            holders.append(f"{listener.address} by a program of {listener.user}")
        return block(
            f"port {PORT} of {ADDRESS} is taken: {', '.join(sorted(holders))}",
            fix="have it listen only on the addresses where it is needed; "
            f"ss -lnup 'sport = {PORT}' names it",
        )
    missing_unit = service_prerequisites.is_missing(paths.DNS_UNIT, state.unit)
    if missing_unit is not None:
        return missing_unit
    failed_unit = service_prerequisites.fails(paths.DNS_UNIT, state.unit, state.journal)
    if failed_unit is not None:
        return failed_unit
    if not state.is_resolved and not _owners_servers(state.resolv_conf):
        problem = "names no server"
        if state.resolv_conf is None:
            problem = "is missing or leads nowhere"
        return block(
            f"{RESOLV_CONF} {problem}, so names outside the cluster do not resolve",
            fix=f"a line such as `nameserver 1.1.1.1` in {RESOLV_CONF}, as a plain file",
        )
    return None


def _through_resolved(spec: NodeSpec, state: DnsState) -> Plan:
    """Have systemd-resolved listen on the address and send the domain to Consul.

    It reads the drop-in when it starts, so it is restarted once. RESOLVED_RESTART_PENDING keeps
    which invocation has still to go: a kill between any two changes costs no second restart, and a
    restart that did not help is not tried again.
    """
    if not state.resolved.is_active:
        if state.resolved.active == "activating":
            return wait(f"{RESOLVED} to start")
        return block(
            f"{RESOLVED} does not run, although this machine's programs ask it for names",
            fix=f"systemctl restart {RESOLVED}",
        )
    if state.drop_in != DROP_IN_TEXT:
        return change(
            WriteFile(paths.RESOLVED_RESTART_PENDING, state.resolved.invocation, 0o600),
            WriteFile(DROP_IN, DROP_IN_TEXT, 0o644),
        )
    if _RESOLVED not in state.listeners:
        if _CONSUL in state.listeners:
            return wait(f"Consul to leave port {PORT} of {ADDRESS} to {RESOLVED}")
        if state.restart_pending == state.resolved.invocation:
            return change(RestartUnit(RESOLVED, f"{DROP_IN} changed"))
        return block(
            f"{RESOLVED} does not listen on {ADDRESS}, although {DROP_IN} says so",
            fix=f"journalctl -u {RESOLVED}; then systemctl restart {RESOLVED}",
        )
    if state.restart_pending is not None:
        return change(RemoveFile(paths.RESOLVED_RESTART_PENDING))
    if spec.domain not in state.routed:
        return change(RestartUnit(paths.DNS_UNIT, f"{RESOLVED} was not told of {spec.domain}"))
    return done(
        f"names under {spec.domain} resolve through systemd-resolved, for containers on {ADDRESS}"
    )


def _through_consul(spec: NodeSpec, state: DnsState) -> Plan:
    """Make Consul the first server in resolv.conf; it listens by its own configuration."""
    leaving = _leave_resolved(state)
    if leaving is not None:
        return change(leaving)
    resolv_conf = state.resolv_conf or ""
    with_consul = with_line(resolv_conf)
    if resolv_conf != with_consul:
        return change(WriteFile(RESOLV_CONF, with_consul, KEEP_MODE))
    summary = f"names under {spec.domain} resolve through Consul on {ADDRESS}"
    owners_servers = _owners_servers(resolv_conf)
    unread_servers = owners_servers[MAX_SERVERS - 1 :]  # Consul is the first that is read
    if unread_servers:
        summary += f"; {', '.join(unread_servers)} is not used: the limit is {MAX_SERVERS} servers"
    if not _reachable(owners_servers):
        summary += "; for other names containers ask Docker's default servers, "
        summary += "as they cannot reach this machine's"
    return done(summary)


def undo(_spec: NodeSpec, state: DnsState) -> Plan:
    """Leave nothing of this, to the byte."""
    if state.resolv_conf is not None:
        resolv_conf = without_line(state.resolv_conf)
        if resolv_conf != state.resolv_conf:
            return change(WriteFile(RESOLV_CONF, resolv_conf, KEEP_MODE))
    leaving = _leave_resolved(state)
    if leaving is not None:
        return change(leaving)
    unit = state.unit
    is_in_use = unit.enabled == "enabled" or unit.active != "inactive"
    if unit.exists and is_in_use:
        return change(DisableUnit(paths.DNS_UNIT))
    if state.environment is not None:
        return change(RemoveFile(paths.DNS_ENVIRONMENT))
    if state.restart_pending is not None:
        return change(RemoveFile(paths.RESOLVED_RESTART_PENDING))
    return done("names resolve as without nodeagent")


def _leave_resolved(state: DnsState) -> Change | None:
    """Return the next change towards a systemd-resolved that does not listen on the address."""
    if state.drop_in is not None:
        return RemoveFile(DROP_IN)
    if _RESOLVED in state.listeners:
        return RestartUnit(RESOLVED, f"{DROP_IN} is gone")
    return None


def uses_resolved(host: Host) -> bool:
    """Whether the machine's programs ask systemd-resolved, be it on its way down and up again."""
    return asks_resolved(
        has_stub=host.files.exists(STUB),
        resolv_conf=host.files.read(RESOLV_CONF),
        nsswitch=host.files.read(NSSWITCH),
    )


def is_consuls(host: Host) -> bool:
    """Whether Consul is to answer on the address itself.

    Not where it would not start for it: a cluster without names is better than none.
    """
    if uses_resolved(host) or _homes(host) != (INTERFACE,):
        return False
    listeners = host.network.listeners(PORT)
    return _listeners_on_address(listeners) <= {_CONSUL}


def servers(host: Host) -> DnsServers:
    """Return the servers that containers ask: the Engine's option `dns`."""
    is_resolved = uses_resolved(host)
    resolv_conf = host.files.read(RESOLV_CONF)
    return container_servers(is_resolved, resolv_conf)


def container_servers(is_resolved: bool, resolv_conf: str | None) -> DnsServers:
    """Return what `servers` does, for a machine whose programs ask systemd-resolved or do not.

    Beside ADDRESS that is nothing where systemd-resolved answers there, which resolves all names.
    Consul may refuse other names, and then the owner's servers are asked.
    """
    if is_resolved:
        return (ADDRESS,)
    next_servers = _reachable(_owners_servers(resolv_conf)) or DOCKERS_OWN
    return (ADDRESS, *next_servers[: MAX_SERVERS - 1])


def forwarders(host: Host) -> DnsServers:
    """Return the owner's DNS servers, if Consul can send questions on to them.

    None where this machine is one of them: that program may read resolv.conf too, and would send
    the questions back to Consul.
    """
    resolv_conf = host.files.read(RESOLV_CONF)
    owners_servers = _owners_servers(resolv_conf)
    interfaces = host.network.interfaces()
    own_addresses = {_without_prefix(interface) for interface in interfaces}
    own_addresses.add("::1")
    for server in owners_servers:
        if server in own_addresses or server.startswith("127."):
            return ()
    return _reachable(owners_servers)


def with_line(text: str) -> str:
    """Return resolv.conf with Consul as its first server."""
    others_text = without_line(text)
    return NAMESERVER.sub(lambda first: LINE + first[0], others_text, count=1)


def without_line(text: str) -> str:
    """Return resolv.conf as others have written it, to the byte."""
    lines = text.splitlines(keepends=True)
    return "".join(line for line in lines if line != LINE)


def _owners_servers(resolv_conf: str | None) -> DnsServers:
    """Return the servers that resolv.conf names beside ours."""
    servers = servers_in(resolv_conf)
    return tuple(server for server in servers if server != ADDRESS)


def _reachable(servers: DnsServers) -> DnsServers:
    """Return those of the servers that a container reaches."""
    return tuple(server for server in servers if _is_reachable(server))


def _is_reachable(server: str) -> bool:
    """Whether it is an IPv4 address of another machine: containers have no IPv6 by default."""
    try:
        address = IPv4Address(server)
    except ValueError:
        return False
    stands_for_asker = address.is_loopback or address.is_unspecified
    return not stands_for_asker


def _peers(spec: NodeSpec, host: Host) -> Peers:
    """Return the networks of the default routes' interfaces, and that of the cluster address."""
    interfaces = host.network.interfaces()
    own_address = address_of(spec, host)
    uplinks = host.network.uplinks()
    networks = set()
    for interface in interfaces:
        name = interface.name.partition(":")[0]  # without the label of a second address: eth0:1
        network = IPv4Interface(interface.address).network
        is_own = _without_prefix(interface) == own_address
        has_peers = is_own or name in uplinks
        if has_peers and network.prefixlen < 32:
            networks.add((network, name))
    return tuple(f"{network}@{name}" for network, name in sorted(networks))


def _unfiltered(peers: Peers, host: Host) -> tuple[str, ...]:
    """Return the interfaces of `peers` where the kernel does not filter by the way back.

    It does where rp_filter is on for the interface or for all of them (ip-sysctl).
    """
    if not _is_filter_off("all", host):
        return ()
    unfiltered: list[str] = []
    for peer in peers:
        _network, _, interface = peer.partition("@")
        if interface not in unfiltered and _is_filter_off(interface, host):
            unfiltered.append(interface)
    return tuple(unfiltered)


def _is_filter_off(interface: str, host: Host) -> bool:
    setting = host.files.read(_INTERFACE_SETTINGS / interface / "rp_filter") or ""
    return setting.strip() == "0"


def _rules(peers: Peers) -> set[Rule]:
    """Return the routing rules that the unit makes for `peers`, as the kernel lists them."""
    rules = set()
    for peer in peers:
        network, _, _interface = peer.partition("@")
        address, _, prefix_length = network.partition("/")
        selectors = {f"src {ADDRESS}", f"dst {address}", f"dstlen {prefix_length}"}
        rules.add(Rule(RULE, frozenset(selectors), "prohibit"))
    return rules


def _homes(host: Host) -> tuple[str, ...]:
    """Return the names of the interfaces that have ADDRESS."""
    names = []
    for interface in host.network.interfaces():
        if _without_prefix(interface) == ADDRESS:
            names.append(interface.name)
    return tuple(names)


def _without_prefix(interface: Interface) -> str:
    """Return `10.10.0.11` of `10.10.0.11/16`."""
    return interface.address.partition("/")[0]


def _listeners_on_address(listeners: Listeners) -> set[Listener]:
    """Return the listeners that take packets for ADDRESS, by itself or with all others."""
    addresses = (ADDRESS, "0.0.0.0", "::")
    return {listener for listener in listeners if listener.address in addresses}


STEP = Step("dns", requires=("identity",), observe=observe, diff=diff, undo=undo)

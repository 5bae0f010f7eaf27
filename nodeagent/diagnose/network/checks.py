"""Checks that this machine reaches its cluster, and that its cluster reaches it.

The checks here are about this machine: its cluster address, routes, ports and firewall.
node_reachability.py checks what the other machines answer, and dns_server_checks.py the name
servers. The facts come from facts.py. CHECKS has the checks of all three, causes before
consequences.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from nodeagent.agent.steps.node import dns
from nodeagent.core import paths
from nodeagent.core.short_text import shorten
from nodeagent.diagnose.common_facts import MODE, SPEC
from nodeagent.diagnose.engine.daemon_json.read_file import (
    OPTIONS_FILE,
    daemon_json_options,
    options_in,
)
from nodeagent.diagnose.engine.findings import Commands
from nodeagent.diagnose.host.checks import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network import dns_server_checks, node_reachability
from nodeagent.diagnose.network.facts import (
    BRIDGE_NAMES,
    FIREWALL,
    INTERFACES,
    LISTENERS,
    PEERS,
    RESOLVER,
    ROUTES,
    Firewall,
    InterfaceFacts,
    PortListener,
    Route,
    interface_addresses,
)
from nodeagent.diagnose.network.firewall_trace import (
    Packet,
    Tables,
    find_dropping_rule,
    iptables_program_for,
    parse_firewall,
)
from nodeagent.diagnose.units.facts import IDENTITY
from nodeagent.shared.findings import Check, Facts, Finding, failure, post_startup_check, warning
from nodeagent.spec.daemon_json_merge import DRIVER_MTU

VXLAN_OVERHEAD_BYTES = 50  # what VXLAN adds to each packet of an overlay network
DEFAULT_UNDERLAY_MTU = 1500  # that the Engine assumes without DRIVER_MTU
INTERNAL_INTERFACES = (*BRIDGE_NAMES, "veth", "nodeagent")  # made by Docker and nodeagent
USE_OTHER_SUBNET = "that network has to be created again, with a --subnet that nothing else uses"

Programs = tuple[str, ...]  # prefixes of process names
# Which programs of ours need a port. The kernel cuts names off after 15 characters
# (proc_pid_comm(5)).
PROGRAMS_BY_PORT: dict[int, Programs] = {
    53: ("consul", "systemd-resolve"),
    2376: ("dockerd", "systemd"),  # in a classic Swarm
    2377: ("dockerd",),  # on servers of a native one
    7946: ("dockerd",),
    paths.CONSUL_RPC_PORT: ("consul",),  # on servers
    paths.CONSUL_GOSSIP_PORT: ("consul",),
    paths.CONSUL_HTTP_PORT: ("consul",),
    paths.CONSUL_DNS_PORT: ("consul",),
}
SERVER_PORTS = (paths.CONSUL_RPC_PORT, 2377)
CONSUL_PORTS = tuple(port for port, programs in PROGRAMS_BY_PORT.items() if programs == ("consul",))

Port = tuple[str, int]  # tcp | udp, and the number
# The ports that every node listens on for the others.
COMMON_INBOUND_PORTS: tuple[Port, ...] = (
    ("tcp", paths.CONSUL_GOSSIP_PORT),  # Consul's
    ("udp", paths.CONSUL_GOSSIP_PORT),
    ("tcp", 7946),  # the Engines'
    ("udp", 7946),
)
# The ports that every node connects to, above all on servers.
OUTBOUND_PORTS: tuple[Port, ...] = (
    ("tcp", paths.CONSUL_GOSSIP_PORT),
    ("udp", paths.CONSUL_GOSSIP_PORT),
    ("tcp", paths.CONSUL_RPC_PORT),
    ("tcp", 2377),
)
ANY_ADDRESS = ("0.0.0.0", "::")  # a listener on these accepts traffic for all addresses

# By a port such as `tcp 8301`: a packet that is dropped, and the rule that drops it.
DroppedPackets = dict[str, tuple[Packet, str]]


def _own_address(facts: Facts) -> str:
    """Return the cluster address: the one that the spec selects now, else the recorded one."""
    return facts[INTERFACES]["address"] or _recorded_address(facts)


def _recorded_address(facts: Facts) -> str:
    """Return the address with which this node joined its cluster; "" if it has not."""
    return str(facts[IDENTITY].get("address", ""))


def _cluster_interface(facts: Facts) -> tuple[str, InterfaceFacts | None]:
    """Return the name and facts of the interface with the cluster address, or ("", None)."""
    own_address = _own_address(facts)
    for name, interface in facts[INTERFACES]["cards"].items():
        if own_address in map(_without_prefix, interface["addresses"]):
            return name, interface
    return "", None


def _without_prefix(address: str) -> str:
    """Return `10.10.0.11` of `10.10.0.11/16`."""
    return address.partition("/")[0]


def _check_address(facts: Facts) -> Iterator[Finding]:
    """Find a cluster address that is gone, ambiguous in the spec, on a dead interface, or new."""
    problem = facts[INTERFACES]["problem"]  # why the spec's `address` selects no address here
    recorded = _recorded_address(facts)
    own_name, own_interface = _cluster_interface(facts)
    explains = (*BROKEN_WITHOUT_CLUSTER, "unit.consul", "ag.*", "host.net.*", "host.dns")

    if not own_name:
        lost = _lost_address_finding(facts, explains)
        if lost is not None:
            yield lost
            return
    if problem:  # the network is unchanged, and restarting it could remove addresses
        yield failure(
            cause=shorten(problem, 150),
            evidence=(f"{paths.IDENTITY}: {recorded or 'no address'}",),
            fix=(f"sudoedit {paths.SPEC}  # address: the one by which the others reach this node",),
            explains=explains,
        )
    elif own_interface and (not own_interface["is_up"] or own_interface["state"] == "down"):
        yield failure(
            cause=f"{own_name}, the interface of {_own_address(facts)}, is down",
            evidence=(f"/sys/class/net/{own_name}/operstate: {own_interface['state']}",),
            fix=_bring_up_commands([own_name]),
            explains=explains,
        )
    elif recorded and recorded != _own_address(facts):
        address = _own_address(facts)
        yield failure(
            cause=f"the cluster address is {address} now, and this node joined as {recorded}",
            evidence=(f"ip address: {address} on {own_name}", f"{paths.IDENTITY}: {recorded}"),
            fix=("systemctl restart nodeagent",),
            explains=BROKEN_WITHOUT_CLUSTER,
        )


def _lost_address_finding(facts: Facts, explains: tuple[str, ...]) -> Finding | None:
    """Return the failure for a cluster address that is gone, or whose network is not up yet.

    Return None if the node has no recorded address and no faulty interface explains the problem.
    """
    problem = facts[INTERFACES]["problem"]
    recorded = _recorded_address(facts)
    interfaces = {
        name: interface
        for name, interface in facts[INTERFACES]["cards"].items()
        if _is_external_interface(name)
    }
    down = [name for name in interfaces if interfaces[name]["state"] == "down"]
    without_address = [name for name in interfaces if not interfaces[name]["addresses"]]
    faulty = down or without_address

    if recorded:
        reason = f"{down[0]} is down" if down else "no interface has it"
        cause = f"this node has lost its cluster address {recorded}: {reason}"
    elif problem and faulty:
        cause = shorten(problem, 130)
    else:
        return None
    evidence = [problem] if problem else []
    evidence += [f"ip address: {name} is down" for name in down]
    evidence += [f"ip address: {name} has no IPv4 address" for name in without_address]
    evidence.append(f"{paths.IDENTITY}: {recorded or 'no address'}")
    if not faulty:
        evidence.append(
            "`networkctl reconfigure` restores the address of the interface that had it"
        )
    return failure(
        cause=cause,
        evidence=tuple(evidence),
        fix=_bring_up_commands(faulty),
        look=() if faulty else ("ip address",),
        explains=explains,
    )


def _bring_up_commands(interfaces: Sequence[str]) -> Commands:
    """Return the commands that set these interfaces up and give them their addresses again.

    No others are touched: a restart of the network would remove what was added by hand, and perhaps
    the route by which the operator is logged in.
    """
    commands = []
    for name in interfaces:
        commands.append(f"ip link set {name} up")
        commands.append(f"networkctl reconfigure {name}  # or ifup --force {name}")
    return tuple(commands)


def _is_external_interface(name: str) -> bool:
    """Whether an interface, by its name, may lead to other machines."""
    return name != "lo" and not name.startswith(INTERNAL_INTERFACES)


def check_mtu(facts: Facts) -> Iterator[Finding]:
    """Find an MTU that is too small for overlay networks, so that big responses hang."""
    name, interface = _cluster_interface(facts)
    mtu = interface["mtu"] if interface else 0
    sent_bytes = _assumed_underlay_mtu(facts)
    if mtu and name != "lo" and mtu < sent_bytes:
        yield warning(
            cause=f"{name} carries packets of {mtu} bytes, and overlay networks send {sent_bytes}",
            evidence=(
                f"/sys/class/net/{name}/mtu: {mtu}",
                f"{DRIVER_MTU}: {sent_bytes}, by default or in {paths.DAEMON_JSON}",
                overlay_mtu_advice(mtu),
            ),
            explains=("swarm.overlay",),
        )


def _assumed_underlay_mtu(facts: Facts) -> int:
    """Return the MTU that this Engine assumes for the network underneath its overlay networks."""
    engine_config = daemon_json_options(facts)
    try:
        driver_options = engine_config["default-network-opts"]["overlay"]
        return int(driver_options[DRIVER_MTU])
    except (KeyError, TypeError, ValueError):  # absent, or no number
        return DEFAULT_UNDERLAY_MTU


def overlay_mtu_advice(underlay_mtu: int) -> str:
    """Say how to create an overlay network for an underlay with this MTU."""
    return f"an overlay network fits if it is created with --opt={DRIVER_MTU}={underlay_mtu}"


def _parse_network(text: str) -> IPv4Network:
    """Return the network of `10.10.0.0/16`, and of an address in it, `10.10.0.11/16`."""
    return IPv4Network(text, strict=False)


def _route_to(facts: Facts, address: str) -> Route | None:
    """Return the route that a packet takes by the main table; None if there is none."""
    target = IPv4Address(address)
    routes = facts[ROUTES]["routes"]
    matching_routes = [route for route in routes if target in _parse_network(route["network"])]
    return min(matching_routes, key=_route_priority, default=None)


def _route_priority(route: Route) -> tuple[int, int]:
    """Sort routes as the kernel chooses them: the longest prefix, then the lowest metric."""
    network = _parse_network(route["network"])
    return -network.prefixlen, route["metric"]


def _known_peers(facts: Facts) -> list[str]:
    """Return the other machines' addresses. One that failed in Consul may only be cut off."""
    peers = facts[PEERS]
    return [*peers["asked"], *peers.get("failed", ())]


def _check_routes(facts: Facts) -> Iterator[Finding]:
    """Find machines of the cluster without a usable route, and Docker networks that hide routes."""
    own_name, _ = _cluster_interface(facts)
    asked = facts[PEERS]["asked"]
    for peer in _known_peers(facts):
        if "connected" in asked.get(peer, {}).values():
            continue
        route = _route_to(facts, peer)
        if route is None:
            evidence = "/proc/net/route: none matches"
            yield _no_route_finding(facts, peer, "this machine has no route", evidence)
            return
        interface = route["card"]
        network = route["network"]
        evidence = f"/proc/net/route: {network} by {interface}"
        if route["is_refused"]:
            yield _no_route_finding(facts, peer, "a route rejects traffic", evidence)
            return
        if interface.startswith(BRIDGE_NAMES) and interface != own_name:
            yield failure(
                cause=f"the route to {peer} leads into Docker's network {interface}, {network}",
                evidence=(evidence, USE_OTHER_SUBNET),
                look=("docker network ls",),
                explains=("host.net.peers", *BROKEN_WITHOUT_CLUSTER),
            )
            return
    yield from _check_overlaps(facts)


def _no_route_finding(facts: Facts, peer: str, problem: str, evidence: str) -> Finding:
    """Return the failure for an unroutable machine. A server takes the whole cluster with it."""
    explains: tuple[str, ...] = ("host.net.peers",)
    if peer in facts[PEERS]["servers"]:
        explains += BROKEN_WITHOUT_CLUSTER
    return failure(
        cause=f"{problem} to {peer}, a machine of the cluster",
        evidence=(evidence,),
        look=("ip route",),
        explains=explains,
    )


class DockerNetwork(NamedTuple):
    """A network of Docker's on this machine: a bridge, or an overlay network."""

    name: str
    subnet: str
    hides_routes: bool  # it shadows external routes to the addresses in its subnet


def _check_overlaps(facts: Facts) -> Iterator[Finding]:
    """Find Docker networks that overlap external addresses, which containers then cannot reach."""
    network_routes = _non_default_routes(facts)
    for name, subnet, hides_routes in _docker_networks(facts):
        docker_network = f"Docker's network {name}, {subnet}"
        hidden_route = _overlapping_route(subnet, network_routes) if hides_routes else None
        if hidden_route is not None:
            hidden = f"the route {hidden_route['network']} of {hidden_route['card']}"
            yield _overlap_finding(f"{docker_network}, overlaps {hidden}", name)
            return
        for server in facts[RESOLVER]["answers"]:
            if ":" not in server and _is_any_in([server], subnet):
                yield _overlap_finding(
                    f"the name server {server} lies within {docker_network}", name
                )
                return


def _overlapping_route(subnet: str, routes: Iterable[Route]) -> Route | None:
    """Return the first route to other machines that overlaps a subnet."""
    subnet_network = _parse_network(subnet)
    for route in routes:
        if _is_external_interface(route["card"]) and _parse_network(route["network"]).overlaps(
            subnet_network
        ):
            return route
    return None


def _non_default_routes(facts: Facts) -> list[Route]:
    """Return the routes of the main table, without the default ones."""
    routes = facts[ROUTES]["routes"]
    return [route for route in routes if not route["network"].endswith("/0")]


def _docker_networks(facts: Facts) -> list[DockerNetwork]:
    """Return Docker's networks on this machine.

    A bridge always hides routes. An overlay network hides only its own part of a wider route, so it
    counts only if a machine of the cluster is in that part.
    """
    networks = []
    for route in _non_default_routes(facts):
        interface = route["card"]
        if interface.startswith(BRIDGE_NAMES):
            bridge = DockerNetwork(interface, route["network"], hides_routes=True)
            networks.append(bridge)
    machines = [_own_address(facts), *facts[PEERS]["asked"]]
    overlays = facts[ROUTES]["overlays"]
    for subnet, name in overlays.items():
        has_machine = _is_any_in(machines, subnet)
        networks.append(DockerNetwork(name, subnet, has_machine))
    return networks


def _is_any_in(addresses: Sequence[str], subnet: str) -> bool:
    """Whether one of these IPv4 addresses is in a subnet; "" stands for one that is not known."""
    network = _parse_network(subnet)
    known_addresses = filter(None, addresses)
    return any(IPv4Address(address) in network for address in known_addresses)


def _overlap_finding(cause: str, name: str) -> Finding:
    return warning(
        cause=cause,
        evidence=("ip route", f"docker network inspect {name}", USE_OTHER_SUBNET),
    )


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Find another program on a port that one of ours needs, or a port of ours that is exposed."""
    own_address = _own_address(facts)
    programs_by_port = _needed_ports(facts)
    for listener in facts[LISTENERS]:
        port = listener["port"]
        programs = programs_by_port.get(port)
        if programs is None or not _is_port_conflict(listener, programs, own_address):
            continue
        unit = f", {listener['unit']}" if listener["unit"] else ""
        holder = f"{listener['program']} (pid {listener['pid']}{unit})"
        yield failure(
            cause=f"{holder} has port {port} of {listener['address']}, which {programs[0]} needs",
            evidence=(f"ss -ln{listener['protocol'][0]}p 'sport = {port}'",),
            fix=(_free_port_command(listener, programs),),
            explains=(*BROKEN_WITHOUT_CLUSTER, "unit.*", "eng.socket", "host.dns"),
        )
        return
    yield from _check_exposed_ports(facts)


def _is_port_conflict(listener: PortListener, programs: Programs, own_address: str) -> bool:
    """Whether another program holds the port at an address where one of `programs` needs it."""
    needed_addresses = [own_address, "127.0.0.1"]
    if listener["port"] == 53:
        needed_addresses = [dns.ADDRESS]
    if listener["address"] not in (*needed_addresses, *ANY_ADDRESS):
        return False
    return bool(listener["program"]) and not _is_our_listener(listener, programs)


def _needed_ports(facts: Facts) -> dict[int, Programs]:
    """Return the programs of ours that need a port on a node of this role and Swarm, by port."""
    programs_by_port = dict(PROGRAMS_BY_PORT)
    if facts.known_object(SPEC).get("role") != "server":
        for port in SERVER_PORTS:
            del programs_by_port[port]
    if facts.known(MODE) == "native":
        del programs_by_port[2376]
    else:
        programs_by_port.pop(2377, None)
    return programs_by_port


def _is_our_listener(listener: PortListener, programs: Programs) -> bool:
    """Whether the listener is one of these programs; for Consul, the one that the agent runs."""
    if not listener["program"].startswith(programs):
        return False
    if listener["port"] not in CONSUL_PORTS:
        return True
    our_units = ("", paths.CONSUL_UNIT, paths.SYSTEM_ENGINE_UNIT)
    return listener["unit"] in our_units


def _free_port_command(listener: PortListener, programs: Programs) -> str:
    """Return the command that frees a port for `programs`.

    Most daemons retry their port by themselves. An Engine that cannot listen for its Swarm keeps
    running without it, so it is restarted once the port is free.
    """
    if listener["program"] == "docker-proxy":
        published = shlex.quote(f"publish={listener['port']}/{listener['protocol'][:3]}")
        return f"docker ps -q --filter {published} | xargs -r docker stop  # if nobody needs it"
    # By the time this is typed, the number may be another program's.
    program = shlex.quote(listener["program"])
    pid = listener["pid"]
    stop = f"grep -qxF {program} /proc/{pid}/comm && kill {pid}"
    if listener["unit"]:
        # One that is transient or generated cannot be disabled, and is stopped all the same.
        unit = shlex.quote(listener["unit"])
        stop = f"systemctl disable {unit}; systemctl stop {unit}"
    if programs[0] == "dockerd":
        stop = f"{stop} && systemctl restart {paths.ENGINE_UNIT}"
    return f"{stop}  # if nobody needs {program}"


def _check_exposed_ports(facts: Facts) -> Iterator[Finding]:
    """Find a public port that gives the cluster away: Consul's HTTP, or an Engine without TLS."""
    public_addresses = [
        each for each in interface_addresses(facts[INTERFACES]) if IPv4Address(each).is_global
    ]
    for listener in facts[LISTENERS]:
        port = listener["port"]
        address = listener["address"]
        program = listener["program"]
        is_plain_engine = port == 2375 and program in ("dockerd", "systemd")
        if not is_plain_engine and port != paths.CONSUL_HTTP_PORT:
            continue
        if address in public_addresses:
            reached_at = address
        elif address in ANY_ADDRESS and public_addresses:
            reached_at = public_addresses[0]
        elif address in ANY_ADDRESS and is_plain_engine:
            reached_at = address
        else:
            continue
        # Close only the public address: clients on a private one may need the port.
        destination = f"-d {reached_at} " if reached_at in public_addresses else ""
        yield warning(
            cause=f"port {port} of {program or '?'} is open to everybody at {reached_at}",
            evidence=(f"ss -lntp 'sport = {port}': {address}",),
            fix=(f"iptables -I INPUT ! -i lo {destination}-p tcp --dport {port} -j DROP",),
        )
        return


def _inbound_ports(facts: Facts) -> list[Port]:
    """Return the ports by which other machines of the cluster reach this one."""
    is_native = facts.known(MODE) == "native"
    is_server = facts.known_object(SPEC).get("role") == "server"
    ports = [*COMMON_INBOUND_PORTS]
    if is_server:
        ports.append(("tcp", paths.CONSUL_RPC_PORT))
    if is_native:
        ports.append(("udp", 4789))
    else:
        ports.append(("tcp", 2376))
    if is_server and is_native:
        ports.append(("tcp", 2377))
    return ports


def _check_firewall(facts: Facts) -> Iterator[Finding]:
    """Trace each packet that the cluster needs through the local firewall, and report drops.

    If the node knows no other machine yet, the first address of its network stands in for one, and
    a drop is only a note.
    """
    firewall = facts[FIREWALL]
    own_address = _own_address(facts)
    interface, _ = _cluster_interface(facts)
    known_peers = _known_peers(facts)
    if not own_address or not interface:
        return
    network = _cluster_network(facts, interface)
    first_address = str(network[1])
    packets_in = []
    packets_out = []
    for peer in known_peers or [first_address]:
        for protocol, port in _inbound_ports(facts):
            packets_in.append(Packet(protocol, port, peer, own_address, interface))
        for protocol, port in OUTBOUND_PORTS:
            packets_out.append(
                Packet(protocol, port, own_address, peer, interface, is_inbound=False)
            )
    tables = parse_firewall(firewall)
    make_finding = partial(
        Finding,
        severity="fail" if known_peers else "info",
        explains=("host.net.peers", *BROKEN_WITHOUT_CLUSTER) if known_peers else (),
    )

    dropped_in = _dropped_packets(tables, packets_in)
    if dropped_in:
        packet, _ = next(iter(dropped_in.values()))
        yield make_finding(
            cause=f"the firewall here drops {', '.join(dropped_in)} from {packet.source}",
            evidence=_dropping_rules(dropped_in),
            fix=_allow_inbound_commands(firewall, dropped_in, network),
        )
    dropped_out = _dropped_packets(tables, packets_out)
    if dropped_out:
        packet, _ = next(iter(dropped_out.values()))
        yield make_finding(
            cause=f"the firewall here drops {', '.join(dropped_out)} to {packet.destination}",
            evidence=_dropping_rules(dropped_out),
            fix=_iptables_allow_commands("OUTPUT -d", dropped_out, network),
        )
    yield from _check_container_dns(facts, tables)


def _dropped_packets(tables: Tables, packets: Iterable[Packet]) -> DroppedPackets:
    """Return one packet for each port; of several machines' the last."""
    dropped_packets: DroppedPackets = {}
    for packet in packets:
        rule = find_dropping_rule(tables, packet)
        if rule:
            port = f"{packet.protocol} {packet.port}"
            dropped_packets[port] = (packet, rule)
    return dropped_packets


def _dropping_rules(dropped_packets: DroppedPackets) -> tuple[str, ...]:
    """Return the first three distinct rules that drop these packets."""
    rules = [rule for _, rule in dropped_packets.values()]
    different_rules = dict.fromkeys(rules)
    return tuple(different_rules)[:3]


def _cluster_network(facts: Facts, interface: str) -> IPv4Network:
    """Return the network of the cluster address, which is on this interface."""
    own_address = _own_address(facts)
    for address in facts[INTERFACES]["cards"][interface]["addresses"]:
        has_network = not address.endswith("/32")
        if has_network and _without_prefix(address) == own_address:
            return _parse_network(address)
    # The provider routes each address by itself (/32). Assume that the other machines are near.
    return _parse_network(f"{own_address}/24")


def _check_container_dns(facts: Facts, tables: Tables) -> Iterator[Finding]:
    """Find a firewall that drops containers' DNS queries to this machine as external traffic."""
    bridge = facts[INTERFACES]["cards"].get("docker0")
    if not bridge or not bridge["addresses"]:
        return
    network = _parse_network(bridge["addresses"][0])
    if network.prefixlen > 30:
        return  # it has no address for a container
    container = str(network[-2])  # the last address that one can have
    query = Packet("udp", 53, container, dns.ADDRESS, "docker0")
    rule = find_dropping_rule(tables, query)
    engine_options = options_in(facts.known(OPTIONS_FILE))
    if not rule or dns.ADDRESS not in engine_options.get("dns", ()):
        return
    allow = f"{iptables_program_for([rule])} -I INPUT -d {dns.ADDRESS} -p udp --dport 53 -j ACCEPT"
    if facts[FIREWALL]["has_ufw"]:
        allow = f"ufw allow to {dns.ADDRESS} port 53"
    yield failure(
        cause=f"the firewall here drops containers' DNS queries (to {dns.ADDRESS})",
        evidence=(rule,),
        fix=(allow,),
    )


def _allow_inbound_commands(
    firewall: Firewall, ports: DroppedPackets, network: IPv4Network
) -> Commands:
    """Return the commands that allow packets to `ports`, for the tool that manages the firewall."""
    if firewall["has_ufw"]:
        return tuple(
            f"ufw allow proto {protocol} from {network} to any port {numbers}"
            for protocol, numbers in _ports_by_protocol(ports).items()
        )
    if firewall["has_firewalld"]:
        trust = f"--zone=trusted --add-source={network}"  # a reload would flush others' rules
        return (f"firewall-cmd {trust}", f"firewall-cmd --permanent {trust}")
    return _iptables_allow_commands("INPUT -s", ports, network)


def _iptables_allow_commands(
    direction: str, ports: DroppedPackets, network: IPv4Network
) -> Commands:
    """Return iptables commands that allow `ports`; `direction` is `INPUT -s` or `OUTPUT -d`."""
    insert = f"{iptables_program_for(_dropping_rules(ports))} -I {direction} {network}"
    return tuple(
        f"{insert} -p {protocol} -m multiport --dports {numbers} -j ACCEPT"
        for protocol, numbers in _ports_by_protocol(ports).items()
    )


def _ports_by_protocol(ports: Iterable[str]) -> dict[str, str]:
    """Return `{"tcp": "8301,8300"}` for `tcp 8301` and `tcp 8300`."""
    numbers: dict[str, str] = {}
    for port in ports:
        protocol, _, number = port.partition(" ")
        if protocol in numbers:
            numbers[protocol] += f",{number}"
        else:
            numbers[protocol] = number
    return numbers


CHECKS = (
    post_startup_check(
        "host.net.address", "host", "the cluster address is on an interface", _check_address
    ),
    Check("host.net.mtu", "host", "overlay networks fit into the network's packets", check_mtu),
    post_startup_check(
        "host.net.route", "host", "routes lead to the other machines", _check_routes
    ),
    Check(
        "host.net.ports", "host", "no other program has a port that the node needs", _check_ports
    ),
    Check(
        "host.net.firewall", "host", "no local rule drops what the cluster needs", _check_firewall
    ),
    *node_reachability.CHECKS,
    *dns_server_checks.CHECKS,
)

"""Whether this machine reaches its cluster, and its cluster reaches it.

These checks judge this machine: its cluster address, its routes, who has its ports, and its
firewall. other_machines.py judges what the others answer, and names.py who is asked for names. The
facts are those of facts/network.py. CHECKS has the checks of all three in the order of blame.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from nodeagent import paths
from nodeagent.diagnose.checks import host_dns, node_reachability
from nodeagent.diagnose.checks.engine_common import Commands, config
from nodeagent.diagnose.checks.firewall_trace import Packet, Tables, dropped, parsed, program_for
from nodeagent.diagnose.checks.host import CLUSTER
from nodeagent.diagnose.facts.engine_config import OPTIONS_FILE, options_in
from nodeagent.diagnose.facts.network import (
    BRIDGE_NAMES,
    CARDS,
    FIREWALL,
    LISTENERS,
    PEERS,
    RESOLVER,
    ROUTES,
    Card,
    Firewall,
    Listener,
    Route,
    addresses_of,
)
from nodeagent.diagnose.findings import Check, Facts, Finding, settling, warning
from nodeagent.spec.engine_options import DRIVER_MTU
from nodeagent.steps.node import dns

VXLAN_BYTES = 50  # what VXLAN adds to each packet of an overlay network
DEFAULT_MTU_BELOW = 1500  # that the Engine assumes without DRIVER_MTU
DOCKERS = (*BRIDGE_NAMES, "veth", "nodeagent")  # interfaces that Docker and nodeagent make

Programs = tuple[str, ...]  # each by the beginning of its name
# Which programs of ours need a port. The kernel cuts names off after 15 characters
# (proc_pid_comm(5)).
OWNERS: dict[int, Programs] = {
    53: ("consul", "systemd-resolve"),
    2376: ("dockerd", "systemd"),  # in a classic Swarm
    2377: ("dockerd",),  # on servers of a native one
    7946: ("dockerd",),
    paths.CONSUL_RPC_PORT: ("consul",),  # on servers
    paths.CONSUL_GOSSIP_PORT: ("consul",),
    paths.CONSUL_HTTP_PORT: ("consul",),
    paths.CONSUL_DNS_PORT: ("consul",),
}
SERVERS_ONLY = (paths.CONSUL_RPC_PORT, 2377)
CONSULS = tuple(port for port, programs in OWNERS.items() if programs == ("consul",))

Port = tuple[str, int]  # tcp | udp, and the number
# By which all nodes reach one another.
PORTS_OF_ALL: tuple[Port, ...] = (
    ("tcp", paths.CONSUL_GOSSIP_PORT),  # Consul's
    ("udp", paths.CONSUL_GOSSIP_PORT),
    ("tcp", 7946),  # the Engines'
    ("udp", 7946),
)
# By which every node reaches the others, servers above all.
PORTS_OUT: tuple[Port, ...] = (
    ("tcp", paths.CONSUL_GOSSIP_PORT),
    ("udp", paths.CONSUL_GOSSIP_PORT),
    ("tcp", paths.CONSUL_RPC_PORT),
    ("tcp", 2377),
)
ANY_ADDRESS = ("0.0.0.0", "::")  # who listens there takes what comes for any of the machine's

Dropped = dict[str, tuple[Packet, str]]  # by `tcp 8301`: a packet that is dropped, and the rule


def _own_address(facts: Facts) -> str:
    """Return the cluster address: the one that the spec means now, else the recorded one."""
    return facts[CARDS]["address"] or _recorded_address(facts)


def _recorded_address(facts: Facts) -> str:
    """Return the address with which this node joined its cluster; "" if it has not."""
    return str(facts["identity"].get("address", ""))


def _cluster_card(facts: Facts) -> tuple[str, Card | None]:
    """Return the name of the cluster address's interface, and that; "" and None for none."""
    own_address = _own_address(facts)
    for name, card in facts[CARDS]["cards"].items():
        if own_address in map(_without_prefix, card["addresses"]):
            return name, card
    return "", None


def _without_prefix(address: str) -> str:
    """Return `10.10.0.11` of `10.10.0.11/16`."""
    return address.partition("/")[0]


def _address(facts: Facts) -> Iterator[Finding]:
    """The cluster address may be gone, not clear from the spec, on a dead interface, or new."""
    problem = facts[CARDS]["problem"]  # why the spec's `address` means no address here
    recorded = _recorded_address(facts)
    own_name, own_card = _cluster_card(facts)
    explains = (*CLUSTER, "unit.consul", "ag.*", "host.net.*", "host.dns")

    if not own_name:
        lost = _lost_address(facts, explains)
        if lost is not None:
            yield lost
            return
    if problem:  # the network is as it was: to restart it would take addresses away
        yield Finding(
            cause=problem[:150],
            evidence=(f"{paths.IDENTITY}: {recorded or 'no address'}",),
            fix=(f"sudoedit {paths.SPEC}  # address: the one by which the others reach this node",),
            explains=explains,
        )
    elif own_card and (not own_card["is_up"] or own_card["state"] == "down"):
        yield Finding(
            cause=f"{own_name}, the interface of {_own_address(facts)}, is down",
            evidence=(f"/sys/class/net/{own_name}/operstate: {own_card['state']}",),
            fix=_bring_up([own_name]),
            explains=explains,
        )
    elif recorded and recorded != _own_address(facts):
        address = _own_address(facts)
        yield Finding(
            cause=f"the cluster address is {address} now, and this node joined as {recorded}",
            evidence=(f"ip address: {address} on {own_name}", f"{paths.IDENTITY}: {recorded}"),
            fix=("systemctl restart nodeagent",),
            explains=CLUSTER,
        )


def _lost_address(facts: Facts, explains: tuple[str, ...]) -> Finding | None:
    """No interface has the cluster address: it has gone, or the network is not up yet."""
    problem = facts[CARDS]["problem"]
    recorded = _recorded_address(facts)
    cards = {name: card for name, card in facts[CARDS]["cards"].items() if _leads_outside(name)}
    down = [name for name in cards if cards[name]["state"] == "down"]
    without_address = [name for name in cards if not cards[name]["addresses"]]
    faulty_cards = down or without_address

    if recorded:
        reason = f"{down[0]} is down" if down else "no interface has it"
        cause = f"this node has lost its cluster address {recorded}: {reason}"
    elif problem and faulty_cards:
        cause = problem[:130]
    else:
        return None
    evidence = [problem] if problem else []
    evidence += [f"ip address: {name} is down" for name in down]
    evidence += [f"ip address: {name} has no IPv4 address" for name in without_address]
    evidence.append(f"{paths.IDENTITY}: {recorded or 'no address'}")
    return Finding(
        cause=cause, evidence=tuple(evidence), fix=_bring_up(faulty_cards), explains=explains
    )


def _bring_up(cards: Sequence[str]) -> Commands:
    """Return the commands that set these interfaces up and give them their addresses again.

    No others are touched: a restart of the network would take away what was added by hand, and
    perhaps the way by which the operator is logged in.
    """
    commands = []
    for name in cards:
        commands.append(f"ip link set {name} up")
        commands.append(f"networkctl reconfigure {name}  # or ifup --force {name}")
    if not cards:
        commands.append("ip address  # which interface had it? then: networkctl reconfigure NAME")
    return tuple(commands)


def _leads_outside(card: str) -> bool:
    """Whether an interface, by its name, may lead to other machines."""
    return card != "lo" and not card.startswith(DOCKERS)


def narrow_card(facts: Facts) -> Iterator[Finding]:
    """The interface may carry smaller packets than overlay networks send: big answers hang."""
    name, card = _cluster_card(facts)
    mtu = card["mtu"] if card else 0
    sent_bytes = _mtu_below_overlays(facts)
    if mtu and name != "lo" and mtu < sent_bytes:
        yield warning(
            cause=f"{name} carries packets of {mtu} bytes, and overlay networks send {sent_bytes}",
            evidence=(
                f"/sys/class/net/{name}/mtu: {mtu}",
                f"{DRIVER_MTU}: {sent_bytes}, by default or in {paths.DAEMON_JSON}",
            ),
            fix=(create_overlay(mtu),),
            explains=("swarm.overlay",),
        )


def _mtu_below_overlays(facts: Facts) -> int:
    """Return the MTU that overlay networks of this Engine take the network below them to have."""
    engine_config = config(facts)
    try:
        driver_options = engine_config["default-network-opts"]["overlay"]
        return int(driver_options[DRIVER_MTU])
    except (KeyError, TypeError, ValueError):  # absent, or no number
        return DEFAULT_MTU_BELOW


def create_overlay(mtu_below: int) -> str:
    """Return the command for an overlay network that suits a network with this MTU below it."""
    return f"docker network create -d overlay -o {DRIVER_MTU}={mtu_below} NAME"


def _network(text: str) -> IPv4Network:
    """Return the network of `10.10.0.0/16`, and of an address in it, `10.10.0.11/16`."""
    return IPv4Network(text, strict=False)


def _route_to(facts: Facts, address: str) -> Route | None:
    """Return the route that a packet takes by the main table; None if there is none."""
    target = IPv4Address(address)
    routes = facts[ROUTES]["routes"]
    matching_routes = [route for route in routes if target in _network(route["network"])]
    return min(matching_routes, key=_rank, default=None)


def _rank(route: Route) -> tuple[int, int]:
    """The kernel takes the narrowest network first, and of several routes the lowest metric."""
    network = _network(route["network"])
    return -network.prefixlen, route["metric"]


def _known_peers(facts: Facts) -> list[str]:
    """Return the others' addresses; one that Consul calls failed may only be out of reach."""
    peers = facts[PEERS]
    return [*peers["asked"], *peers.get("failed", ())]


def _route(facts: Facts) -> Iterator[Finding]:
    """Where the packets to the others go, and what Docker's networks hide."""
    own_name, _ = _cluster_card(facts)
    asked = facts[PEERS]["asked"]
    for peer in _known_peers(facts):
        if "connected" in asked.get(peer, {}).values():
            continue
        route = _route_to(facts, peer)
        if route is None:
            yield _no_way(facts, peer, "this machine has no route", "ip route: none")
            return
        card = route["card"]
        network = route["network"]
        evidence = f"/proc/net/route: {network} by {card}"
        if route["is_refused"]:
            yield _no_way(facts, peer, "a route forbids the way", evidence)
            return
        if card.startswith(BRIDGE_NAMES) and card != own_name:
            yield Finding(
                cause=f"the way to {peer} leads into Docker's network {card}, {network}",
                evidence=(evidence,),
                fix=(f"ip route get {peer}", "docker network ls"),
                explains=("host.net.peers", *CLUSTER),
            )
            return
    yield from _overlaps(facts)


def _no_way(facts: Facts, peer: str, problem: str, evidence: str) -> Finding:
    """No packet gets to a machine of the cluster; without a server, the whole cluster is lost."""
    explains: tuple[str, ...] = ("host.net.peers",)
    if peer in facts[PEERS]["servers"]:
        explains += CLUSTER
    return Finding(
        cause=f"{problem} to {peer}, a machine of the cluster",
        evidence=(evidence,),
        fix=(f"ip route get {peer}", "ip route"),
        explains=explains,
    )


class DockerNetwork(NamedTuple):
    """A network of Docker's on this machine: a bridge, or an overlay network."""

    name: str
    subnet: str
    hides_routes: bool  # those outside, to the addresses that it has itself


def _overlaps(facts: Facts) -> Iterator[Finding]:
    """Docker's networks with addresses that are in use outside, which containers cannot reach."""
    network_routes = _network_routes(facts)
    for name, subnet, hides_routes in _docker_networks(facts):
        docker_network = f"Docker's network {name}, {subnet}"
        hidden_route = _route_within(subnet, network_routes) if hides_routes else None
        if hidden_route is not None:
            hidden = f"the route {hidden_route['network']} of {hidden_route['card']}"
            yield _overlap(f"{docker_network}, overlaps {hidden}", name)
            return
        for server in facts[RESOLVER]["answers"]:
            if ":" not in server and _is_any_in([server], subnet):
                yield _overlap(f"the name server {server} lies within {docker_network}", name)
                return


def _route_within(subnet: str, routes: Iterable[Route]) -> Route | None:
    """Return the first route to other machines that has addresses of a subnet."""
    subnet_network = _network(subnet)
    for route in routes:
        if _leads_outside(route["card"]) and _network(route["network"]).overlaps(subnet_network):
            return route
    return None


def _network_routes(facts: Facts) -> list[Route]:
    """Return the routes of the main table, without the default ones."""
    routes = facts[ROUTES]["routes"]
    return [route for route in routes if not route["network"].endswith("/0")]


def _docker_networks(facts: Facts) -> list[DockerNetwork]:
    """Return Docker's networks on this machine.

    A bridge hides routes. A wide route around an overlay network is hidden only for what is within
    that, so it counts if a machine of the cluster is.
    """
    networks = []
    for route in _network_routes(facts):
        card = route["card"]
        if card.startswith(BRIDGE_NAMES):
            bridge = DockerNetwork(card, route["network"], hides_routes=True)
            networks.append(bridge)
    machines = [_own_address(facts), *facts[PEERS]["asked"]]
    overlays = facts[ROUTES]["overlays"]
    for subnet, name in overlays.items():
        has_machine = _is_any_in(machines, subnet)
        networks.append(DockerNetwork(name, subnet, has_machine))
    return networks


def _is_any_in(addresses: Sequence[str], subnet: str) -> bool:
    """Whether one of these IPv4 addresses is in a subnet; "" stands for one that is not known."""
    network = _network(subnet)
    known_addresses = filter(None, addresses)
    return any(IPv4Address(address) in network for address in known_addresses)


def _overlap(cause: str, name: str) -> Finding:
    return warning(
        cause=cause,
        evidence=("ip route", f"docker network inspect {name}"),
        fix=("docker network create --subnet 192.168.200.0/24 NAME  # another range",),
    )


def _ports(facts: Facts) -> Iterator[Finding]:
    """A foreign program has a port that one of ours needs; or ours has one open to everybody."""
    own_address = _own_address(facts)
    owners = _port_owners(facts)
    for listener in facts[LISTENERS]:
        port = listener["port"]
        programs = owners.get(port)
        if programs is None or not _is_in_the_way(listener, programs, own_address):
            continue
        unit = f", {listener['unit']}" if listener["unit"] else ""
        holder = f"{listener['program']} (pid {listener['pid']}{unit})"
        yield Finding(
            cause=f"{holder} has port {port} of {listener['address']}, which {programs[0]} needs",
            evidence=(f"ss -ln{listener['protocol'][0]}p 'sport = {port}'",),
            fix=(_free(listener, programs),),
            explains=(*CLUSTER, "unit.*", "eng.socket", "host.dns"),
        )
        return
    yield from _exposed(facts)


def _is_in_the_way(listener: Listener, programs: Programs, own_address: str) -> bool:
    """Whether a foreign program has the port where one of `programs` needs it."""
    needed_addresses = [own_address, "127.0.0.1"]
    if listener["port"] == 53:
        needed_addresses = [dns.ADDRESS]
    if listener["address"] not in (*needed_addresses, *ANY_ADDRESS):
        return False
    return bool(listener["program"]) and not _is_owner(listener, programs)


def _port_owners(facts: Facts) -> dict[int, Programs]:
    """Return the programs of ours that need a port on a node of this role and Swarm, by port."""
    owners = dict(OWNERS)
    if facts.maybe("spec").get("role") != "server":
        for port in SERVERS_ONLY:
            del owners[port]
    if facts.get("mode") == "native":
        del owners[2376]
    else:
        owners.pop(2377, None)
    return owners


def _is_owner(listener: Listener, programs: Programs) -> bool:
    """Whether it is one of these programs, and as Consul the agent's own, not another one."""
    if not listener["program"].startswith(programs):
        return False
    if listener["port"] not in CONSULS:
        return True
    our_units = ("", paths.CONSUL_UNIT, paths.SYSTEM_ENGINE_UNIT)
    return listener["unit"] in our_units


def _free(listener: Listener, programs: Programs) -> str:
    """Return the command that frees a port for `programs`, or that names the container to be ended.

    Most daemons try their port again by themselves. An Engine that cannot listen for its Swarm runs
    on without it, and is restarted once the port is free.
    """
    port = listener["port"]
    if listener["program"] == "docker-proxy":
        return f"docker ps --filter publish={port}  # stop this container, if nobody needs it"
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


def _exposed(facts: Facts) -> Iterator[Finding]:
    """What gives the whole cluster away to whoever reaches it: Consul's HTTP, a plain Engine."""
    public_addresses = [each for each in addresses_of(facts[CARDS]) if IPv4Address(each).is_global]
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
        # Who comes by a private address is let in as before: he may need it.
        closed = f"-d {reached_at} " if reached_at in public_addresses else ""
        yield warning(
            cause=f"port {port} of {program or '?'} is open to everybody at {reached_at}",
            evidence=(f"ss -lntp 'sport = {port}': {address}",),
            fix=(f"iptables -I INPUT ! -i lo {closed}-p tcp --dport {port} -j DROP",),
        )
        return


def _ports_in(facts: Facts) -> list[Port]:
    """Return the ports by which other machines of the cluster reach this one."""
    is_native = facts.get("mode") == "native"
    is_server = facts.maybe("spec").get("role") == "server"
    ports = [*PORTS_OF_ALL]
    if is_server:
        ports.append(("tcp", paths.CONSUL_RPC_PORT))
    if is_native:
        ports.append(("udp", 4789))
    else:
        ports.append(("tcp", 2376))
    if is_server and is_native:
        ports.append(("tcp", 2377))
    return ports


def _firewall(facts: Facts) -> Iterator[Finding]:
    """Each packet that the cluster needs, through each rule that is in force here.

    A node that knows no other machine yet is judged by the first address of its network, where one
    may come: what would be dropped is worth a note then.
    """
    firewall = facts[FIREWALL]
    own_address = _own_address(facts)
    card, _ = _cluster_card(facts)
    known_peers = _known_peers(facts)
    if not own_address or not card:
        return
    network = _cluster_network(facts, card)
    first_address = str(network[1])
    packets_in = []
    packets_out = []
    for peer in known_peers or [first_address]:
        for protocol, port in _ports_in(facts):
            packets_in.append(Packet(protocol, port, peer, own_address, card))
        for protocol, port in PORTS_OUT:
            packets_out.append(Packet(protocol, port, own_address, peer, card, is_in=False))
    tables = parsed(firewall)
    problem = partial(
        Finding,
        severity="fail" if known_peers else "info",
        explains=("host.net.peers", *CLUSTER) if known_peers else (),
    )

    dropped_in = _dropped_packets(tables, packets_in)
    if dropped_in:
        packet, _ = next(iter(dropped_in.values()))
        yield problem(
            cause=f"the firewall here drops {', '.join(dropped_in)} from {packet.source}",
            evidence=_rules_of(dropped_in),
            fix=_openings_in(firewall, dropped_in, network),
        )
    dropped_out = _dropped_packets(tables, packets_out)
    if dropped_out:
        packet, _ = next(iter(dropped_out.values()))
        yield problem(
            cause=f"the firewall here drops {', '.join(dropped_out)} to {packet.destination}",
            evidence=_rules_of(dropped_out),
            fix=_iptables_openings("OUTPUT -d", dropped_out, network),
        )
    yield from _container_names(facts, tables)


def _dropped_packets(tables: Tables, packets: Iterable[Packet]) -> Dropped:
    """Return one packet for each port; of several machines' the last."""
    dropped_packets: Dropped = {}
    for packet in packets:
        rule = dropped(tables, packet)
        if rule:
            port = f"{packet.protocol} {packet.port}"
            dropped_packets[port] = (packet, rule)
    return dropped_packets


def _rules_of(dropped_packets: Dropped) -> tuple[str, ...]:
    """Return the first three rules that drop them, each once."""
    rules = [rule for _, rule in dropped_packets.values()]
    different_rules = dict.fromkeys(rules)
    return tuple(different_rules)[:3]


def _cluster_network(facts: Facts, card: str) -> IPv4Network:
    """Return the network of the cluster address, which `card` has."""
    own_address = _own_address(facts)
    for address in facts[CARDS]["cards"][card]["addresses"]:
        has_network = not address.endswith("/32")
        if has_network and _without_prefix(address) == own_address:
            return _network(address)
    # Of a provider that routes each address; the others are near.
    return _network(f"{own_address}/24")


def _container_names(facts: Facts, tables: Tables) -> Iterator[Finding]:
    """Containers ask this machine, which other firewalls than the cluster's see as from outside."""
    bridge = facts[CARDS]["cards"].get("docker0")
    if not bridge or not bridge["addresses"]:
        return
    network = _network(bridge["addresses"][0])
    if network.prefixlen > 30:
        return  # it has no room for a container
    container = str(network[-2])  # the last address that one can have
    question = Packet("udp", 53, container, dns.ADDRESS, "docker0")
    rule = dropped(tables, question)
    engine_options = options_in(facts.known(OPTIONS_FILE))
    if not rule or dns.ADDRESS not in engine_options.get("dns", ()):
        return
    opening = f"{program_for([rule])} -I INPUT -d {dns.ADDRESS} -p udp --dport 53 -j ACCEPT"
    if facts[FIREWALL]["has_ufw"]:
        opening = f"ufw allow to {dns.ADDRESS} port 53"
    yield Finding(
        cause=f"the firewall here drops containers' DNS queries (to {dns.ADDRESS})",
        evidence=(rule,),
        fix=(opening,),
    )


def _openings_in(firewall: Firewall, ports: Dropped, network: IPv4Network) -> Commands:
    """Return the commands that let packets to `ports` in, by what manages the firewall here."""
    if firewall["has_ufw"]:
        return tuple(
            f"ufw allow proto {protocol} from {network} to any port {numbers}"
            for protocol, numbers in _by_protocol(ports).items()
        )
    if firewall["has_firewalld"]:
        trust = f"--zone=trusted --add-source={network}"  # a reload would flush others' rules
        return (f"firewall-cmd {trust}", f"firewall-cmd --permanent {trust}")
    return _iptables_openings("INPUT -s", ports, network)


def _iptables_openings(direction: str, ports: Dropped, network: IPv4Network) -> Commands:
    """Return commands with `direction`: the chain, and the option for the others' addresses."""
    insert = f"{program_for(_rules_of(ports))} -I {direction} {network}"
    return tuple(
        f"{insert} -p {protocol} -m multiport --dports {numbers} -j ACCEPT"
        for protocol, numbers in _by_protocol(ports).items()
    )


def _by_protocol(ports: Iterable[str]) -> dict[str, str]:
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
    settling("host.net.address", "host", "the cluster address is on an interface", _address),
    Check("host.net.mtu", "host", "overlay networks fit into the network's packets", narrow_card),
    settling("host.net.route", "host", "routes lead to the other machines", _route),
    Check("host.net.ports", "host", "no other program has a port that the node needs", _ports),
    Check("host.net.firewall", "host", "no local rule drops what the cluster needs", _firewall),
    *node_reachability.CHECKS,
    *host_dns.CHECKS,
)

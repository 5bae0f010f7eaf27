"""Checks that no other program holds a port that the node needs, and that no API is public."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address
from typing import TypedDict, cast

from nodeagent.agent.steps import dns
from nodeagent.core import paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import MODE, SPEC, Context, FactSource
from nodeagent.diagnose.consul.agent import CONSUL_INGRESS
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import INTERFACES, cluster_address_of, interface_addresses
from nodeagent.machine.linux import proc
from nodeagent.shared.findings import Check, Facts, Finding, failure, warning
from nodeagent.shared.fixes import Fix, stops

# The ports whose listeners are reported; docs/security.md has more on the cluster's own ports.
PORTS = (
    53,  # DNS
    123,  # NTP: a time service
    2375,  # the Engine, without TLS
    2376,  # the Engine, with TLS
    2377,  # the Swarm's managers
    4000,  # the managers of a classic Swarm
    4789,  # VXLAN
    7946,  # the gossip of the Engines
    port_numbers.CONSUL_RPC_PORT,  # Consul's servers
    port_numbers.CONSUL_GOSSIP_PORT,  # Consul's gossip
    port_numbers.CONSUL_HTTP_PORT,  # Consul's HTTP
    port_numbers.CONSUL_DNS_PORT,  # Consul's DNS
)

Programs = tuple[str, ...]  # prefixes of process names
# The programs of ours that need each port. The kernel truncates process names to 15 characters
# (proc_pid_comm(5)).
PROGRAMS_BY_PORT: dict[int, Programs] = {
    53: ("consul", "systemd-resolve"),
    2376: ("dockerd", "systemd"),  # in a classic Swarm
    2377: ("dockerd",),  # on servers of a native one
    7946: ("dockerd",),
    port_numbers.CONSUL_RPC_PORT: ("consul",),  # on servers
    port_numbers.CONSUL_GOSSIP_PORT: ("consul",),
    port_numbers.CONSUL_HTTP_PORT: ("consul",),
    port_numbers.CONSUL_DNS_PORT: ("consul",),
}
SERVER_PORTS = (port_numbers.CONSUL_RPC_PORT, 2377)
CONSUL_PORTS = tuple(port for port, programs in PROGRAMS_BY_PORT.items() if programs == ("consul",))
ANY_ADDRESS = ("0.0.0.0", "::")  # a listener on these accepts traffic for all addresses


class PortListener(TypedDict):
    protocol: str
    address: str
    port: int
    program: str
    pid: int  # 0 if that is not known
    unit: str


def _port_listeners(context: Context) -> list[PortListener]:
    """Return the listeners on the ports that this node needs, each with its unit."""
    listeners = []
    for listener in context.probes.listeners():
        if listener["port"] in PORTS:
            unit = proc.own_service(context.read_text(f"/proc/{listener['pid']}/cgroup"))
            listeners.append(cast(PortListener, {**listener, "unit": unit}))
    return listeners


LISTENERS = FactSource("net.ports", _port_listeners)


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Find another program on a port that one of ours needs, or a port of ours that is exposed."""
    own_address = cluster_address_of(facts)
    programs_by_port = _needed_ports(facts)
    ingress_ports = facts.known(CONSUL_INGRESS) or {}
    for listener in facts[LISTENERS]:
        port = listener["port"]
        if str(port) in ingress_ports:
            continue  # the Engine holds it for a service, which consul.bind names
        programs = programs_by_port.get(port)
        if programs is None or not _is_port_conflict(listener, programs, own_address):
            continue
        unit = f", {listener['unit']}" if listener["unit"] else ""
        holder = f"{listener['program']} (pid {listener['pid']}{unit})"
        yield failure(
            cause=f"{holder} has port {port} of {listener['address']}, which {programs[0]} needs",
            evidence=(shell_command("ss", f"-ln{listener['protocol'][0]}p", f"sport = {port}"),),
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


def _free_port_command(listener: PortListener, programs: Programs) -> Fix:
    """Return the command that frees a port for `programs`.

    Most daemons retry their port automatically. An Engine that cannot listen for its Swarm keeps
    running without the port, so it is restarted once the port is free.
    """
    if listener["program"] == "docker-proxy":
        published = f"publish={listener['port']}/{listener['protocol'][:3]}"
        stop = (
            shell_command("docker", "ps", "-q", "--filter", published) + " | xargs -r docker stop"
        )
        return stops(stop, comment="if nobody needs it")
    # By the time this is typed, the pid may belong to another program.
    program, pid = listener["program"], listener["pid"]
    is_same = shell_command("grep", "-qxF", program, f"/proc/{pid}/comm")
    stop = f"{is_same} && {shell_command('kill', pid)}"
    if listener["unit"]:
        # A transient or generated unit cannot be disabled, but is stopped anyway.
        unit = listener["unit"]
        stop = "; ".join(shell_command("systemctl", each, unit) for each in ("disable", "stop"))
    fix = stops(stop, comment=f"if nobody needs {shell_command(program)}")
    if programs[0] != "dockerd":
        return fix
    command = f"{stop} && systemctl restart {paths.ENGINE_UNIT}"
    return replace(fix, command=command, stops_engine=True)


def _check_exposed_ports(facts: Facts) -> Iterator[Finding]:
    """Find a public port that exposes the cluster: Consul's HTTP, or an Engine without TLS."""
    public_addresses = [
        each for each in interface_addresses(facts[INTERFACES]) if IPv4Address(each).is_global
    ]
    for listener in facts[LISTENERS]:
        port = listener["port"]
        address = listener["address"]
        program = listener["program"]
        is_plain_engine = port == 2375 and program in ("dockerd", "systemd")
        if not is_plain_engine and port != port_numbers.CONSUL_HTTP_PORT:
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
        destination = ["-d", reached_at] if reached_at in public_addresses else []
        rule = ["-i", "lo", *destination, "-p", "tcp", "--dport", str(port), "-j", "DROP"]
        yield warning(
            cause=f"port {port} of {program or '?'} is open to everybody at {reached_at}",
            evidence=(f"ss -lntp 'sport = {port}': {address}",),
            fix=(stops(f"iptables -I INPUT ! {shell_command(*rule)}"),),
        )
        return


CHECKS = (
    Check(
        "host.net.ports", "host", "no other program holds a port that the node needs", _check_ports
    ),
)

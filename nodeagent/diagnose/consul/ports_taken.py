"""Checks for ports of Consul that another program holds, or that a Swarm service publishes."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from nodeagent.core import port_numbers
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.consul.findings import (
    BROKEN_WITHOUT_CONSUL,
    evidence_lines,
    restart_consul_command,
)
from nodeagent.diagnose.consul.read_api import is_consul_down
from nodeagent.diagnose.consul.read_container_or_unit import CONSUL_STATUS
from nodeagent.diagnose.consul.recent_log_messages import log_evidence, recent_log_messages
from nodeagent.diagnose.engine.ingress_sandbox import ingress_addresses
from nodeagent.diagnose.engine.query import try_engine_query
from nodeagent.diagnose.network.firewall import read_rules
from nodeagent.machine.consul import responses
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.findings import Check, Facts, Finding, failure

PORTS = (
    port_numbers.CONSUL_RPC_PORT,
    port_numbers.CONSUL_GOSSIP_PORT,
    port_numbers.CONSUL_HTTP_PORT,
    port_numbers.CONSUL_GRPC_TLS_PORT,
    port_numbers.CONSUL_DNS_PORT,
)

# A port that the Engine publishes, and the address to which it is forwarded.
_DNAT_RULE = re.compile(r"(?m)^-A DOCKER\S* .*--dport (\d+) .*-j DNAT --to-destination ([\d.]+)")


def _read_ingress(context: Context) -> dict[str, str]:
    """Return those of Consul's ports that a Swarm service publishes, each with the service's name.

    The kernel forwards connections for them to that service, whatever listens here. Only managers
    know the names.
    """
    try:
        rules = "\n".join(read_rules.iptables_tables(context).get("nat", ()))
    except HostError:
        return {}
    names: dict[str, str] = {}
    for port, address in _DNAT_RULE.findall(rules):
        if int(port) in PORTS and address in context.cached(ingress_addresses):
            names[port] = ""
    if not names:
        return {}
    for service in map(SwarmService, try_engine_query(context, "/services") or ()):
        for allocated in service.allocated_ports:
            if str(allocated.published) in names:
                names[str(allocated.published)] = service.name
    return names


CONSUL_INGRESS = FactSource("consul.ingress", _read_ingress)


def conflicting_ports(facts: Facts) -> list[int]:
    """Return the ports that Consul needs and another program holds, in ascending order."""
    ports: set[int] = set()
    for message in port_conflict_messages(facts):
        numbers = re.findall(rf":(\d+): bind: {responses.ADDRESS_IN_USE}", message)
        ports.update(map(int, numbers))
    return sorted(ports)


def port_conflict_finding(facts: Facts, port: int) -> Finding:
    """Return the failure for one of the `conflicting_ports`.

    The check host.net.ports names the program that holds it, and explains this finding.
    """
    last_message = port_conflict_messages(facts)[-1]
    return failure(
        cause=f"port {port}, which Consul needs, is taken by another program",
        evidence=evidence_lines(log_evidence(facts, last_message)),
        fix=(f"{restart_consul_command(facts)}  # once that program has freed the port",),
        look=(f"ss -lnp 'sport = :{port}'",),
        explains=BROKEN_WITHOUT_CONSUL,
    )


def port_conflict_messages(facts: Facts) -> list[str]:
    """Return Consul's log messages about ports that are in use; [] if it is healthy by now."""
    status = facts.known(CONSUL_STATUS) or {}
    is_running = status.get("status") in ("running", None)
    has_restarted = bool(status.get("restarts"))
    if is_running and not has_restarted and not is_consul_down(facts):
        return []
    return recent_log_messages(facts, responses.ADDRESS_IN_USE)


def _check_ports(facts: Facts) -> Iterator[Finding]:
    """Find ports of Consul that another program holds, or that a Swarm service publishes.

    Ports 8500 and 8600 have checks of their own: consul.http and consul.dns.
    """
    published_ports = facts.known(CONSUL_INGRESS) or {}
    for port, name in published_ports.items():
        service = f"the Swarm's service {name}" if name else "a service of the Swarm"
        look = f"docker service ls | grep ':{port}->'"
        if name:
            look = f"docker service inspect --pretty {shlex.quote(name)}"
        yield failure(
            cause=f"{service} publishes port {port} and receives the traffic for Consul",
            evidence=(
                f"iptables -t nat -S: --dport {port} -j DNAT",
                "the service has to publish another port",
            ),
            look=(f"{look}  # on a server",),
            explains=BROKEN_WITHOUT_CONSUL,
        )
    for taken_port in conflicting_ports(facts):
        if taken_port not in (port_numbers.CONSUL_HTTP_PORT, port_numbers.CONSUL_DNS_PORT):
            yield port_conflict_finding(facts, taken_port)


CHECKS = (
    Check("consul.bind", "consul", "Consul has its ports", _check_ports, ("host.net.address",)),
)

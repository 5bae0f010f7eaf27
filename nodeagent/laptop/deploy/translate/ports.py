"""Translates the ports that services publish."""

from __future__ import annotations

import re

from nodeagent.core import port_numbers
from nodeagent.laptop.deploy.read.short_syntax import MANY_PORTS_HINT, MAX_PORTS
from nodeagent.laptop.deploy.translate import networks
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.machine.model import JsonObject
from nodeagent.shared.port_filter import LOOPBACK_LABEL

LOOPBACK = "127.0.0.1"
MAX_PORT = 65535
SSH_PORT = 22
DNS_PORT = 53  # of port_numbers.DNS_ADDRESS, and of systemd-resolved
SMTP_PORTS = ("25", "465", "587")


class PublishedPorts:
    """The ports of one stack."""

    def __init__(self, services: Entry) -> None:
        #: By published port and protocol: the service, and its spec of the port.
        self._taken: dict[tuple[int, str], tuple[str, JsonObject]] = {}
        self._on_host = [each.key for each in services if networks.is_on_host(each)]

    def endpoint_spec(self, service: Entry) -> JsonObject:
        """Return a service's `EndpointSpec`, and claim its published ports."""
        mode = service["deploy"]["endpoint_mode"].choice(("vip", "dnsrr"))
        specs = []
        for port in _ports_to_publish(service):
            if is_bound(port) and not is_on_loopback(port):
                self._refuse_address(port)
            elif (spec := _port_spec(port, mode)) and self._take(port, spec):
                specs.append(spec)
        specs.sort(
            key=lambda spec: (spec.get("PublishedPort", 0), spec["TargetPort"], spec["Protocol"])
        )
        return fields(Mode=mode, Ports=specs)

    def _refuse_address(self, port: Entry) -> None:
        address, service = port["host_ip"].value, port.keys[1]
        message = f"a Swarm cannot bind a port to {address}, and would publish it to everyone"
        public = f'write `- "{short_port(port)}"`'
        if port["mode"].value == "host":
            public = "remove host_ip"
        private = (
            f"remove the port: other services reach {service} without it, and you do with "
            "nodeagent tunnel"
        )
        if self._on_host:
            clients, inner = " or ".join(self._on_host[:3]), f"{service}:{port['target'].value}"
            private = (
                f"remove the port; if {clients} connects to it from the node's network, also "
                f"remove that service's network_mode, and let it connect to {inner}"
            )
        if address == LOOPBACK and not port.project.has_port_filter:
            message = f"a port can be bound to {address} only in a cluster with ports.public"
        port.refuse(
            message, f"{private}; or, to publish it, {public}", is_fixable=not self._on_host
        )

    def _take(self, port: Entry, spec: JsonObject) -> bool:
        """Claim a published port. Several services may have it only if all use `mode: host`."""
        if "PublishedPort" not in spec:
            return True
        key, service = (spec["PublishedPort"], spec["Protocol"]), str(port.keys[1])
        other, others_spec = self._taken.get(key, ("", {}))
        self._taken[key] = (service, spec)
        if (other, others_spec) == (service, spec):  # listed for IPv4 and for IPv6
            return False
        are_on_host = spec["PublishMode"] == others_spec.get("PublishMode") == "host"
        if other and (other == service or not are_on_host):
            message = f"port {key[0]}/{key[1]} is already published by service {other}"
            port.refuse(message, "publish another port")
        return True


def node_port_user(number: int, protocol: str, consul_offset: int = 0) -> str:
    """Return what a node needs a port for, or else "".

    Ingress redirects a published port on all of a node's addresses, including 127.0.0.1. In host
    mode, either the task or the node's own program fails to listen.
    """
    if (number, protocol) == (SSH_PORT, "tcp"):
        return "SSH"
    if number in port_numbers.cluster_ports(consul_offset).get(protocol, ()):
        return "the cluster's own traffic"
    unshifted = number - consul_offset + port_numbers.CONSUL_OFFSET
    if (unshifted, protocol) == (port_numbers.CONSUL_HTTP_PORT, "tcp"):
        return "Consul's API"
    if protocol != "sctp" and (number == DNS_PORT or unshifted == port_numbers.CONSUL_DNS_PORT):
        return "their own DNS"
    return ""


def is_bound(port: Entry) -> bool:
    """Whether a port is published on only one address."""
    return port["host_ip"].value not in (None, "", "0.0.0.0", "::")


def is_on_loopback(port: Entry) -> bool:
    """Whether it is bound to 127.0.0.1, and the nodes' filter can keep it there."""
    service = port.root["services"][str(port.keys[1])]
    is_fixed = bool(port["published"]) and str(port["protocol"].value).lower() != "sctp"
    is_possible = port.project.has_port_filter and is_fixed and not networks.is_cut_off(service)
    return is_possible and port["host_ip"].value == LOOPBACK


def loopback_label(service: Entry) -> dict[str, str]:
    """Return the service's label that lists these ports, if it has any."""
    listed = [] if networks.is_on_host(service) else list(service["ports"])
    public = {_name(port) for port in listed if not is_bound(port)}
    names = {_name(port) for port in listed if is_on_loopback(port)} - public
    return {LOOPBACK_LABEL: ",".join(sorted(names))} if names else {}


def _name(port: Entry) -> str:
    return f"{_published_number(port)}/{port['protocol'].value or 'tcp'}".lower()


def is_mail_through_ingress(port: Entry) -> bool:
    numbers = {str(port[key].value) for key in ("published", "target")}
    is_tcp = str(port["protocol"].value).lower() == "tcp"
    is_ingress = str(port["mode"].value).lower() == "ingress"
    return is_tcp and is_ingress and not numbers.isdisjoint(SMTP_PORTS)


def short_port(port: Entry) -> str:
    """Return a port in the short syntax, without its address."""
    numbers = ":".join(str(port[key].value) for key in ("published", "target") if port[key])
    return f"{numbers}/{port['protocol'].value or 'tcp'}".removesuffix("/tcp")


def _ports_to_publish(service: Entry) -> list[Entry]:
    ports = service["ports"]
    if not ports:
        return []
    if networks.is_on_host(service):
        note = f"Service {service.key} is on its node's network, so its ports are not published."
        service.findings.notes.append(note)
    elif len(ports.value) > MAX_PORTS:
        ports.refuse(f"has more than {MAX_PORTS} ports", MANY_PORTS_HINT)
    elif networks.is_cut_off(service) and not all(map(is_bound, ports)):
        message = "its networks are all internal, but a Swarm would open its ports to everyone"
        ports.refuse(
            message, "remove ports; or, to publish them, add a network that is not internal"
        )
    else:
        return list(ports)
    return []


def _port_spec(port: Entry, endpoint_mode: str | None) -> JsonObject | None:
    published = _published_number(port)
    if published is None:
        return None
    spec = fields(
        Name=port["name"].value,
        Protocol=port["protocol"].choice(("tcp", "udp", "sctp")) or "tcp",
        TargetPort=port["target"].number(most=MAX_PORT) or 0,
        PublishMode=port["mode"].choice(("ingress", "host")) or "ingress",
        PublishedPort=published or None,
    )
    if user := node_port_user(published, spec["Protocol"]):
        message = f"the nodes need port {published}/{spec['Protocol']} for {user}"
        hint = f"publish another port, such as {published + 10000}"
        if published == DNS_PORT:
            hint += "; or use `network_mode: host`, and listen only on the node's own IP address"
        port.refuse(message, hint)
    elif is_mail_through_ingress(port) and not is_bound(port):
        message = (
            "ingress gives every client an internal address, for which a mail server may relay mail"
        )
        numbers = f"target: {spec['TargetPort']}, published: {published}"
        port.refuse(message, f"write `- {{{numbers}, mode: host}}`", is_fixable=True)
    elif endpoint_mode == "dnsrr" and spec["PublishMode"] == "ingress":
        message = "a service with `endpoint_mode: dnsrr` cannot publish an ingress port"
        port.refuse(message, "give the port `mode: host`, or remove endpoint_mode")
    return spec


def _published_number(port: Entry) -> int | None:
    """Return 0 if the Swarm may choose the port, and None if it is refused."""
    found = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", str(port["published"].value or 0))
    first, last = (int(found[1]), int(found[2] or found[1])) if found else (1, 0)
    if not first <= last <= MAX_PORT:
        port.refuse(f"a published port must be a number up to {MAX_PORT}")
    elif first < last:
        message = f"a Swarm cannot choose a free port from {first}-{last}"
        port.refuse(message, f"publish one port, such as {first}, which serves all replicas")
    else:
        return first
    return None

"""Translates a stack's networks, and each service's attachments and published ports."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Iterator

from nodeagent.laptop.deploy.specs import NetworkSpec
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.machine.model import JsonObject

MAX_PORT = 65535
ENGINE_NETWORKS = ("host", "bridge", "none", "default")  # they have no aliases
_LOCAL_DRIVERS = ("host", "none", "null", "macvlan", "ipvlan")
_BRIDGE_OPTIONS = "com.docker.network.bridge."

#: By published port and protocol: the service, and its spec of the port.
TakenPorts = dict[tuple[int, str], tuple[str, JsonObject]]

# -- Networks


def attachments(service: Entry) -> list[JsonObject]:
    """Return the `Networks` of a service's tasks."""
    mode = service["network_mode"]
    if _is_on_host(service):
        return [{"Target": "host"}]
    if mode and service["networks"]:
        mode.warn("network_mode has no effect beside networks", "remove one of them")
    elif mode and mode.value not in ("bridge", "default"):
        message = "network_mode has no effect: the service is on the stack's default network"
        mode.warn(message, "a task cannot share another container's network, or have none")
    specs = []
    for key, network in _networks_of(service).items():
        own = service["networks"][key]
        aliases = [each.value for each in own["aliases"]]
        if network.scoped_name not in ENGINE_NETWORKS:
            aliases.append(service.key)
            aliases += [name for name in _other_names(service, key) if name not in aliases]
        options = own["driver_opts"].value or None
        specs.append(fields(Target=network.scoped_name, Aliases=aliases, DriverOpts=options))
    return sorted(specs, key=lambda spec: spec["Target"])


def network_specs(services: Iterable[Entry]) -> list[NetworkSpec]:
    """Return the networks that the services use."""
    used = [network for service in services for network in _networks_of(service).values()]
    specs = {}
    for network in dict.fromkeys(used):
        name = network.scoped_name
        spec = None if network["external"] else _network_spec(network)
        if name not in ENGINE_NETWORKS:
            specs[name] = NetworkSpec(network.key, network.place, name, spec)
    return [specs[name] for name in sorted(specs)]


def _is_on_host(service: Entry) -> bool:
    return service["network_mode"].value == "host" and not service["networks"]


def _network_keys(service: Entry) -> list[str]:
    return [] if _is_on_host(service) else list(service["networks"].value or ["default"])


def _networks_of(service: Entry) -> dict[str, Entry]:
    networks = {}
    for key in _network_keys(service):
        if key == "default":
            networks[key] = service.root["networks"][key]
        elif (network := service["networks"][key].resource("networks", key)) is not None:
            networks[key] = network
    return networks


def _other_names(service: Entry, network: str) -> list[str]:
    """Return a service's `container_name`, and the aliases in the links to it on a network."""
    names = [service["container_name"].value]
    for other in service.root["services"]:
        for link in other["links"]:
            target, _, alias = link.value.partition(":")
            if target == service.key and network in _network_keys(other):
                names.append(alias)
    full_name = f"{service.project.name}_{service.key}"
    return [name for name in dict.fromkeys(names) if name and name != full_name]


def _network_spec(network: Entry) -> JsonObject:
    name, driver = network.scoped_name, network["driver"].value or "overlay"
    options = network["driver_opts"].value or {}
    network.check_dns_name(name)
    if name in (*ENGINE_NETWORKS, "ingress"):
        network["name"].refuse(f"{name} is a network of the Engine", "add `external: true`")
    if driver in _LOCAL_DRIVERS:
        hint = "remove driver; or create a network with `--scope swarm`, and write `external: true`"
        network["driver"].refuse(f"a stack cannot create a network with the driver {driver}", hint)
    if driver == "bridge":
        driver = "overlay"
        network.findings.notes.append(f"The bridge network {network.key} becomes an overlay.")
        for option in [key for key in options if key.startswith(_BRIDGE_OPTIONS)]:
            network["driver_opts"][option].warn(f"{option} has no effect on an overlay network")
        options = {key: options[key] for key in options if not key.startswith(_BRIDGE_OPTIONS)}
    return fields(
        Name=name,
        Driver=driver,
        Labels=network["labels"].stack_labels(),
        Options=options or None,
        Internal=network["internal"].value or None,
        Attachable=network["attachable"].value or None,
        IPAM=_ipam(network["ipam"]),
    )


def _ipam(ipam: Entry) -> JsonObject | None:
    pools = [_address_pool(each) for each in ipam["config"]]
    options = ipam["options"].value or None
    return fields(Driver=ipam["driver"].value, Config=pools, Options=options) or None


def _address_pool(pool: Entry) -> JsonObject:
    subnet, ip_range, gateway = (pool[key].value for key in ("subnet", "ip_range", "gateway"))
    try:
        addresses = ipaddress.ip_network(subnet or "", strict=False)
        inner = [ipaddress.ip_interface(ip_range).ip] if ip_range else []
        inner += [ipaddress.ip_address(gateway)] if gateway else []
        if not all(address in addresses for address in inner):
            pool.refuse("its gateway and ip_range must be inside its subnet")
    except ValueError:
        pool.refuse("ipam.config has an invalid address", "write a subnet such as 10.5.0.0/24")
    return fields(Subnet=subnet, IPRange=ip_range, Gateway=gateway)


# -- Ports


def endpoint_spec(service: Entry, taken: TakenPorts) -> JsonObject:
    """Return a service's `EndpointSpec`, and add its published ports to `taken`."""
    mode = service["deploy"]["endpoint_mode"].choice(("vip", "dnsrr"))
    if _is_on_host(service) and service["ports"]:
        note = f"Service {service.key} is on its node's network, so its ports are not published."
        service.findings.notes.append(note)
    specs: list[JsonObject] = []
    for port in () if _is_on_host(service) else service["ports"]:
        if is_bound(port):
            _refuse_address(port)
            continue
        for spec in _port_specs(port):
            if mode == "dnsrr" and spec["PublishMode"] == "ingress":
                message = "a service with `endpoint_mode: dnsrr` cannot publish an ingress port"
                port.refuse(message, "give the port `mode: host`, or remove endpoint_mode")
            if "PublishedPort" not in spec or _take(port, spec, taken):
                specs.append(spec)
    specs.sort(
        key=lambda spec: (spec.get("PublishedPort", 0), spec["TargetPort"], spec["Protocol"])
    )
    return fields(Mode=mode, Ports=specs)


def is_bound(port: Entry) -> bool:
    """Whether a port is published on only one address."""
    return port["host_ip"].value not in (None, "", "0.0.0.0", "::")


def short_port(port: Entry) -> str:
    """Return a port in the short syntax, without its address."""
    numbers = ":".join(str(port[key].value) for key in ("published", "target") if port[key])
    return f"{numbers}/{port['protocol'].value or 'tcp'}".removesuffix("/tcp")


def _refuse_address(port: Entry) -> None:
    address, service = port["host_ip"].value, port.keys[1]
    message = f"a Swarm cannot bind a port to {address}, and would publish it to everyone"
    public = f'write `- "{short_port(port)}"`'
    if port["mode"].value == "host":
        public = "remove host_ip"
    hint = (
        f"remove the port: other services reach {service} without it, and you do with "
        f"nodeagent tunnel; or, to publish it, {public}"
    )
    port.refuse(message, hint, is_fixable=True)


def _port_specs(port: Entry) -> Iterator[JsonObject]:
    """Yield a spec for each published port of a range."""
    found = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", str(port["published"].value or 0))
    first, last = (int(found[1]), int(found[2] or found[1])) if found else (1, 0)
    if not first <= last <= MAX_PORT:
        port.refuse(f"a published port must be a number up to {MAX_PORT}, or a range of them")
        return
    spec = fields(
        Name=port["name"].value,
        Protocol=port["protocol"].choice(("tcp", "udp", "sctp"), is_lenient=True) or "tcp",
        TargetPort=port["target"].number(most=MAX_PORT) or 0,
        PublishMode=port["mode"].choice(("ingress", "host"), is_lenient=True) or "ingress",
    )
    for number in range(first, last + 1):
        yield spec | fields(PublishedPort=number or None)


def _take(port: Entry, spec: JsonObject, taken: TakenPorts) -> bool:
    """Claim a published port. Several services may have it only if all use `mode: host`."""
    key, service = (spec["PublishedPort"], spec["Protocol"]), str(port.keys[1])
    other, others_spec = taken.get(key, ("", {}))
    taken[key] = (service, spec)
    if (other, others_spec) == (service, spec):  # listed for IPv4 and for IPv6
        return False
    are_on_host = spec["PublishMode"] == others_spec.get("PublishMode") == "host"
    if other and (other == service or not are_on_host):
        message = f"port {key[0]}/{key[1]} is already published by service {other}"
        port.refuse(message, "publish another port")
    return True

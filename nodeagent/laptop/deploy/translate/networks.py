"""Translates a stack's networks, and each service's attachments."""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections.abc import Iterable, Mapping, Sequence

from nodeagent.laptop.deploy.specs import NetworkSpec
from nodeagent.laptop.deploy.translate.entries import MAX_NAME_LENGTH, Entry, dns_name_fault, fields
from nodeagent.machine.model import JsonObject

ENGINE_NETWORKS = ("host", "bridge", "none", "default")  # they have no aliases
_LOCAL_DRIVERS = ("host", "none", "null", "macvlan", "ipvlan")
_BRIDGE_OPTIONS = "com.docker.network.bridge."
_BRIDGE_MODES = ("bridge", "default")
#: The values of a bridge's options that ask for what an overlay network does anyway.
_BRIDGE_DEFAULTS = {
    **dict.fromkeys(("enable_icc", "enable_ip_masquerade"), ("true", "1")),
    **dict.fromkeys(("default_bridge", "inhibit_ipv4"), ("false", "0")),
    **dict.fromkeys(("gateway_mode_ipv4", "gateway_mode_ipv6"), ("nat",)),
    "host_binding_ipv4": ("0.0.0.0",),
}
_BRIDGE_FIXES = {
    "enable_icc": "remove it, and give each service a network of its own",
    "enable_ip_masquerade": "remove it; to cut the network off, write `internal: true`",
    "host_binding_ipv4": "remove it, and remove the ports that must not be public",
    "name": "remove it; firewall rules for that interface will not apply to the stack",
}

#: By a service and one of its networks: the names that the links of other services give it.
LinkAliases = Mapping[tuple[str, str], Sequence[str]]


def attachments(service: Entry, links: LinkAliases) -> list[JsonObject]:
    """Return the `Networks` of a service's tasks. Without any, they are on the default bridge."""
    _check_mode(service)
    _check_links(service)
    if is_on_host(service):
        return [{"Target": "host"}]
    specs = []
    for key, network in _networks_of(service).items():
        own = service["networks"][key]
        aliases = [each.value for each in own["aliases"]]
        if network.scoped_name not in ENGINE_NETWORKS:
            aliases.append(service.key)
            aliases += [name for name in _other_names(service, key, links) if name not in aliases]
        options = own["driver_opts"].value or None
        specs.append(fields(Target=network.scoped_name, Aliases=aliases, DriverOpts=options))
    return sorted(specs, key=lambda spec: spec["Target"])


def names_in(attached: Iterable[JsonObject]) -> set[str]:
    return {alias for network in attached for alias in network.get("Aliases", ())}


def link_aliases(services: Entry) -> LinkAliases:
    aliases: dict[tuple[str, str], list[str]] = {}
    for service in services:
        for link in service["links"]:
            target, _, alias = link.value.partition(":")
            for network in _network_keys(service):
                aliases.setdefault((target, network), []).append(alias)
    return aliases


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


def is_on_host(service: Entry) -> bool:
    return bool(service["network_mode"].value == "host")


def is_cut_off(service: Entry) -> bool:
    """Whether all networks of a service are internal, so that it has no connection outside."""
    defined, keys = service.root["networks"], _network_keys(service)
    return bool(keys) and all(defined[key]["internal"] for key in keys)


def _check_mode(service: Entry) -> None:
    mode = service["network_mode"]
    if not mode:
        return
    if service["networks"]:
        mode.refuse("network_mode cannot be combined with networks", "remove one of them")
    elif mode.value == "none":
        key = f"{service.key}-only"
        hint = (
            f"to keep it cut off, replace network_mode with `networks: [{key}]`, and write "
            f"`networks: {{{key}: {{internal: true}}}}` at the top level"
        )
        mode.refuse("a Swarm cannot run a task without a network", hint)
    elif mode.value.startswith(("service:", "container:")):
        message = "a task cannot share another container's network, so its traffic would bypass it"
        hint = "run both programs in one container, or run both services with Compose on a node"
        mode.refuse(message, hint)
    elif mode.value not in ("host", *_BRIDGE_MODES):
        hint = "list the network in networks instead, and define it with `external: true`"
        mode.refuse("network_mode must be host or bridge", hint)


def _check_links(service: Entry) -> None:
    if service["links"] and service["network_mode"].value in _BRIDGE_MODES:
        hint = "remove network_mode from both services, so that they share the stack's network"
        service["links"].refuse("a Swarm has no links on the default bridge", hint)
    for link in service["external_links"]:
        name, _, alias = link.value.partition(":")
        if alias not in ("", name) or service["network_mode"]:
            hint = "remove it, attach both to one external network, and use the container's name"
            link.refuse("a Swarm cannot link to a container outside the stack", hint)


def _network_keys(service: Entry) -> list[str]:
    return list(service["networks"].value or ([] if service["network_mode"] else ["default"]))


def _networks_of(service: Entry) -> dict[str, Entry]:
    networks = {}
    for key in _network_keys(service):
        if key == "default":
            networks[key] = service.root["networks"][key]
        elif (network := service["networks"][key].resource("networks", key)) is not None:
            networks[key] = network
    return networks


def _other_names(service: Entry, network: str, links: LinkAliases) -> list[str]:
    """Return a service's `container_name`, and the aliases in the links to it on a network."""
    names = [service["container_name"].value, *links.get((service.key, network), ())]
    full_name = f"{service.project.name}_{service.key}"
    return [name for name in dict.fromkeys(names) if name and name != full_name]


def _network_spec(network: Entry) -> JsonObject:
    name, driver = network.scoped_name, network["driver"].value or "overlay"
    options = network["driver_opts"].value or {}
    if fault := dns_name_fault(name):
        at_fault = network["name"] if network["name"] else network
        at_fault.refuse(fault, f"write `name: {valid_name(network)}` in it", is_fixable=True)
    _check_bridge_options(network["driver_opts"])
    if name in (*ENGINE_NETWORKS, "ingress"):
        network["name"].refuse(f"{name} is a network of the Engine", "add `external: true`")
    if driver in _LOCAL_DRIVERS:
        hint = "remove driver; or create a network with `--scope swarm`, and write `external: true`"
        network["driver"].refuse(f"a stack cannot create a network with the driver {driver}", hint)
    if driver == "bridge":
        driver = "overlay"
        network.findings.notes.append(f"The bridge network {network.key} becomes an overlay.")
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


def valid_name(network: Entry) -> str:
    """Return a name that a Swarm accepts. Its digest keeps `a.b` apart from `a-b`."""
    name = network.scoped_name
    digest = hashlib.sha256(name.encode(errors="replace")).hexdigest()[:6]
    stem = re.sub(r"[^A-Za-z0-9_]+", "-", name)[: MAX_NAME_LENGTH - len(digest) - 1]
    return f"{stem}-{digest}".lstrip("-_")


def _check_bridge_options(options: Entry) -> None:
    """An overlay network would accept them, and ignore them."""
    for option in options:
        name = option.key.removeprefix(_BRIDGE_OPTIONS)
        is_for_bridge = name != option.key or name.startswith("com.docker.network.host_ipv")
        if is_for_bridge and str(option.value).lower() not in _BRIDGE_DEFAULTS.get(name, ()):
            message = f"an overlay network cannot apply {option.key}"
            option.refuse(message, _BRIDGE_FIXES.get(name, "remove it"))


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

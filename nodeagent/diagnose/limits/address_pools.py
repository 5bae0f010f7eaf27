"""Measures the Engine's address pools, and the addresses of its bridge networks.

Each such network has a route and a bridge, so the Engine is asked only if those show a shortage.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from ipaddress import IPv4Network

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.containers import container_title, read_containers
from nodeagent.diagnose.engine.daemon_json.read_file import daemon_options
from nodeagent.diagnose.engine.query import try_engine_query
from nodeagent.diagnose.limits import proc_counters
from nodeagent.diagnose.limits.kinds_and_thresholds import Usage, is_near
from nodeagent.diagnose.limits.log_errors import find_error
from nodeagent.machine.linux.proc_net import ROUTE_TABLE, Route, parse_routes

# The Engine's libnetwork/ipamutils/utils.go
DEFAULT_POOLS = (
    *({"base": f"172.{second}.0.0/16", "size": 16} for second in range(17, 32)),
    {"base": "192.168.0.0/16", "size": 20},
)
MAX_SUBNETS = 1 << 16  # of one pool; more do not run out
MAX_BRIDGE_PORTS = 1023  # BR_MAX_PORTS of the kernel's net/bridge/br_private.h, without port 0
RESERVED_ADDRESSES = 3  # the network's, the gateway's, and that for broadcasts


def address_usages(context: Context) -> Iterator[Usage]:
    routes = _link_routes(context)
    yield from _subnets(context, routes)
    yield from _bridge_addresses(context, routes)


def _link_routes(context: Context) -> list[Route]:
    """Return the routes without a gateway. The Engine takes no subnet that overlaps one."""
    routes = parse_routes(proc_counters.read(context, ROUTE_TABLE))
    return [route for route in routes if route.network.prefixlen and not route.has_gateway]


def _subnets(context: Context, routes: list[Route]) -> Iterator[Usage]:
    given = daemon_options(context).get("default-address-pools")
    limit = 0
    takers: dict[int, str] = {}  # interfaces, by the first address of a subnet
    for pool in given if given and isinstance(given, list) else DEFAULT_POOLS:
        with contextlib.suppress(ValueError, TypeError, LookupError):  # IPv6, or see eng.cfg.value
            base = IPv4Network(pool["base"], strict=False)
            step = min(1 << (32 - int(str(pool["size"]))), base.num_addresses)
            if base.num_addresses // step > MAX_SUBNETS:
                return
            limit += base.num_addresses // step
            for route in routes:
                first = max(int(base.network_address), int(route.network.network_address))
                last = min(int(base.broadcast_address), int(route.network.broadcast_address))
                if first <= last:
                    subnets = range(first - first % step, last + 1, step)
                    takers.update(dict.fromkeys(subnets, route.interface))
    if not is_near(len(takers), limit):
        return
    holders = Counter(
        "bridge networks" if name.startswith(("br-", "docker")) else f"the route of {name}"
        for name in takers.values()
    )
    yield Usage(
        kind="subnets",
        limit=limit,
        used=len(takers),
        source=f"default-address-pools in {paths.DAEMON_JSON}" if given else "the default pools",
        holders=proc_counters.describe_biggest(holders),
        error=find_error(context, "subnets"),
    )


def _bridge_addresses(context: Context, routes: list[Route]) -> Iterator[Usage]:
    error = find_error(context, "addresses")
    containers = [each for each in context.cached(read_containers) if each["pid"]]
    for route in routes:
        interface, subnet = route.interface, route.network
        limit = min(subnet.num_addresses - RESERVED_ADDRESSES, MAX_BRIDGE_PORTS)
        if not error and not is_near(len(containers) + 1, limit):  # one is the ingress sandbox
            continue
        used = len(context.probes.glob(f"/sys/class/net/{interface}/brif/*"))
        if not used or not (error or is_near(used, limit)):
            continue
        name, ip_range = _network_of(context, subnet)
        if ip_range is not None and ip_range != subnet:
            has_gateway = ip_range.network_address == subnet.network_address
            limit = min(limit, ip_range.num_addresses - (2 if has_gateway else 0))
        if name and is_near(used, limit):
            members = [each for each in containers if name in each["networks"]]
            yield Usage(
                kind="addresses",
                limit=limit,
                used=used,
                source=f"{ip_range or subnet} on {interface}",
                subject=name,
                holders=proc_counters.describe_biggest(Counter(map(container_title, members))),
                error=error,
            )


def _network_of(context: Context, subnet: IPv4Network) -> tuple[str, IPv4Network | None]:
    """Return the name of the network with this subnet, or "", and its `--ip-range`."""
    for network in try_engine_query(context, "/networks", driver=["bridge"]) or ():
        with contextlib.suppress(ValueError, TypeError, LookupError, AttributeError):
            for config in network["IPAM"]["Config"]:
                if config["Subnet"] == str(subnet):
                    text = config.get("IPRange")
                    return str(network["Name"]), IPv4Network(text, strict=False) if text else None
    return "", None

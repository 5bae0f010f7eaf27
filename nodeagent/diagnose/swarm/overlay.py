"""Finds out whether containers reach those on other nodes, by pings over the overlay networks.

The Engine keeps a network namespace for each overlay network, whose FDB and neighbour tables say
which address is on which node. The source takes an address on each other node from these, and pings
it from a local namespace in the same network. It creates no container and no network.

Only real traffic reveals a firewall that drops VXLAN (UDP 4789), or a network whose MTU is too
small for VXLAN's packets: in both cases all nodes stay ready.

The check swarm.names is also here. It finds tasks that are missing from an overlay network's DNS.
"""

from __future__ import annotations

import json
import urllib.parse
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from ipaddress import IPv4Interface, IPv4Network, ip_address
from typing import NamedTuple, TypedDict

from nodeagent.core import json_text, paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.core.quantities import version_numbers
from nodeagent.diagnose.collect import DEEP_TIMEOUT_S, Context, FactSource, map_concurrently
from nodeagent.diagnose.consul.facts import CONSUL_AGENT
from nodeagent.diagnose.engine.facts import (
    REQUIRES_ENGINE,
    query_engine,
    query_engine_if_up,
    try_engine_query,
)
from nodeagent.diagnose.network.firewall import read_sending_tunnel
from nodeagent.diagnose.network.peers import PEERS, Peers
from nodeagent.diagnose.network.routes import VXLAN_OVERHEAD_BYTES, check_mtu, overlay_mtu_advice
from nodeagent.diagnose.swarm.nodes import MAX_NAMES, SWARM_NODES
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import Probes
from nodeagent.machine.swarm.overlay import NAMESPACES, OVERLAY_PATTERNS, parse_endpoints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import (
    Facts,
    Finding,
    failure,
    join_first,
    not_checked,
    note,
    post_startup_check,
)
from nodeagent.shared.fixes import restarts

MAX_TARGETS = 30  # that are probed: each is one node in one network
MAX_DEEP_TARGETS = 200
MAX_ENDPOINTS = 3  # that are tried for each target
MAX_INSPECTED = 5  # networks, if no endpoint is found
COMMAND_TIMEOUT_S = 4.0
MIN_PACKET_BYTES = 500  # a size that every network carries
PACKET_SIZES = (1410, 1400, 1350, 1230)  # common MTUs of clouds and tunnels, less VXLAN's overhead
HEADER_BYTES = 28  # of IP and ICMP
NOT_EXECUTED = (126, 127)  # the exit statuses of nsenter if it cannot start the program
_OPEN_PORT = "the provider's firewall has to let {} through between all nodes"
_ALLOW_ESP = "a network on this node has --opt encrypted, which needs IP protocol 50 (ESP)"
_COMPARE_ADDRESSES = "check whether two nodes have the same address in that network"


class LocalAttachment(NamedTuple):
    """A local interface in an overlay network, from which pings are sent."""

    namespace: str  # a namespace of this node that is in the network
    mtu: int  # of the interface there


class RemoteEndpoint(NamedTuple):
    """A container's address on another node, and the local interface to ping it from."""

    node: str
    address: str
    attachment: LocalAttachment


def _probe_overlays(context: Context) -> JsonObject:
    """Return, for each node in each network, an address, the MTU and the largest packet answered.

    That size is 0 if no ping is answered.
    """
    probes = context.probes
    # `exists` raises unless run as root.
    endpoints = _remote_endpoints(context) if context.exists(NAMESPACES) else {}
    if not endpoints:
        _require_no_peers(context)
    targets = sorted(endpoints)[: MAX_DEEP_TARGETS if context.is_deep else MAX_TARGETS]
    errors: list[HostError] = []

    def probe_target(name: str) -> JsonObject:
        try:
            return _probe_node(probes, endpoints[name][:MAX_ENDPOINTS])
        except HostError as error:
            errors.append(error)
            return {}

    results = map_concurrently(probe_target, targets, DEEP_TIMEOUT_S)
    if errors and context.is_deep:
        raise errors[0]
    if errors:
        return {}  # ping is not installed, for example
    if len(results) < len(targets):
        raise HostError("ping", "the containers on other nodes", "no answer in time")
    pinged = [name for name in targets if results[name]]
    networks: list[JsonObject] = []
    if any(results[name]["most"] < results[name]["mtu"] for name in pinged):
        networks = try_engine_query(context, "/networks") or []
        # A job's container may have ended meanwhile, and its network may have left either node.
        remaining = _remote_endpoints(context)
        pinged = [name for name in pinged if endpoints[name][0] in remaining.get(name, ())]
    return {
        "nodes": [results[name] for name in pinged],
        "left_out": len(endpoints) - len(targets),
        "is_encrypted": read_sending_tunnel(context) is not None,
        "has_ipsec": any("encrypted" in (each.get("Options") or ()) for each in networks),
    }


def _require_no_peers(context: Context) -> None:
    """Raise HostError if the Engine shares an overlay network with another node.

    Then there are endpoints to ping, and they were not found where this module looks for them.
    """
    networks = query_engine_if_up(context, "/networks", driver=["overlay"]) or []
    networks.sort(key=lambda network: not network.get("Ingress"))  # every node is in that one
    for network in networks[:MAX_INSPECTED]:
        # The network may have been removed meanwhile.
        details = try_engine_query(context, f"/networks/{network['Id']}") or {}
        if len(details.get("Peers") or ()) > 1:
            target = f"the other nodes of network {network['Name']}"
            raise HostError("find", target, f"no namespace in {NAMESPACES} lists them")


def _overlay_namespaces(probes: Probes) -> list[str]:
    return [path for each in OVERLAY_PATTERNS for path in probes.glob(f"{NAMESPACES}/{each}")]


def _remote_endpoints(context: Context) -> dict[str, list[RemoteEndpoint]]:
    """Return the endpoints on other nodes by `NODE NETWORK`, from the Engine's tables."""
    probes = context.probes
    overlays = _overlay_namespaces(probes)
    sandboxes = [path for path in probes.glob(f"{NAMESPACES}/*") if path not in overlays]
    if not context.is_deep and context.mode != "classic":
        sandboxes = [namespace for namespace in sandboxes if "_" in namespace]  # ingress_sbox, lb_…
    attachments = _local_attachments(probes, sandboxes) if overlays else {}
    endpoints: dict[str, list[RemoteEndpoint]] = {}
    for overlay in overlays:
        nodes = _nodes_by_mac(probes, overlay)
        for neighbour in _query_namespace(probes, overlay, "ip -j neighbour") if nodes else ():
            node = nodes.get(neighbour.get("lladdr", ""))
            for network, attachment in attachments.items():
                if node and ip_address(neighbour["dst"]) in network:
                    endpoint = RemoteEndpoint(node, neighbour["dst"], attachment)
                    endpoints.setdefault(f"{node} {network}", []).append(endpoint)
    return endpoints


def _nodes_by_mac(probes: Probes, overlay: str) -> dict[str, str]:
    """Return the other nodes of an overlay network by the MAC addresses of their containers."""
    nodes = {}
    for entry in _query_namespace(probes, overlay, "bridge -j fdb"):
        if "dst" in entry:
            nodes[entry["mac"]] = entry["dst"]
    return nodes


def _local_attachments(probes: Probes, namespaces: list[str]) -> dict[IPv4Network, LocalAttachment]:
    """Return a local interface in each network.

    The last namespace wins: ingress_sbox or lb_…, which are the Engine's own and have no firewall.
    """
    attachments = {}
    for namespace in namespaces:
        if namespace.endswith(("/default", "/overlay")):  # the machine's own, and a directory
            continue
        for link in _query_namespace(probes, namespace, "ip -j -4 address"):
            attachment = LocalAttachment(namespace, link["mtu"])
            for address in link["addr_info"]:
                interface = IPv4Interface(f"{address['local']}/{address['prefixlen']}")
                attachments[interface.network] = attachment
    return attachments


def _query_namespace(probes: Probes, namespace: str, command: str) -> list[JsonObject]:
    """Run an iproute2 command in a namespace, and return its JSON output.

    Returns [] if the namespace is gone; its file stays for a while. Raises HostError if a program
    is missing or does not answer.
    """
    words = ("nsenter", f"--net={namespace}", *command.split())
    try:
        output = probes.run(*words, timeout_s=COMMAND_TIMEOUT_S)
    except CommandFailed as error:
        if error.exit_status in NOT_EXECUTED:
            raise
        return []
    return list(json_text.parse(output or "[]"))


def _probe_node(probes: Probes, endpoints: list[RemoteEndpoint]) -> JsonObject:
    """Ping a node's endpoints, and return the result; {} if the node itself is down.

    Several endpoints are tried, because a container may be gone, or may not answer pings.
    """
    if _is_ping_answered(probes, endpoints[0], endpoints[0].attachment.mtu):
        return _ping_result(endpoints[0], endpoints[0].attachment.mtu)
    if probes.connect(endpoints[0].node, port_numbers.ENGINE_GOSSIP_PORT, 1.0) != "connected":
        return {}
    for endpoint in endpoints:
        if _is_ping_answered(probes, endpoint, MIN_PACKET_BYTES):
            return _ping_result(endpoint, _largest_answered_size(probes, endpoint))
    return _ping_result(endpoints[0], 0)


def _largest_answered_size(probes: Probes, endpoint: RemoteEndpoint) -> int:
    """Return the size of the largest ping that a reachable endpoint answers."""
    for size in (
        endpoint.attachment.mtu,
        *(size for size in PACKET_SIZES if size < endpoint.attachment.mtu),
    ):
        if _is_ping_answered(probes, endpoint, size):
            return size
    return MIN_PACKET_BYTES


def _ping_result(endpoint: RemoteEndpoint, size: int) -> JsonObject:
    return {
        "node": endpoint.node,
        "address": endpoint.address,
        "mtu": endpoint.attachment.mtu,
        "most": size,
    }


def _is_ping_answered(probes: Probes, endpoint: RemoteEndpoint, size: int) -> bool:
    """Whether a ping of `size` bytes is answered; a lost one is sent again.

    If the kernel knows of a smaller path MTU, it fragments the packet, as it would for any program.
    """
    data_bytes = size - HEADER_BYTES
    ping = f"ping -nq -c 1 -i 0.3 -w 1 -M want -s {data_bytes} {endpoint.address} || [ $? = 1 ]"
    net_option = f"--net={endpoint.attachment.namespace}"
    report = probes.run("nsenter", net_option, "sh", "-c", ping, timeout_s=COMMAND_TIMEOUT_S)
    return ", 0 received" not in report


OVERLAY = FactSource("swarm.overlay", _probe_overlays, is_slow=True)


def _check_overlay(facts: Facts) -> Iterator[Finding]:
    """Find blocked overlay traffic (ports 7946 and 4789), with which all nodes still look ready."""
    blocked = _nodes_without_gossip(facts[PEERS])
    if blocked:
        effect = "do not find each other: TCP 7946 is dropped on the way"
        yield _overlay_failure(facts, blocked, effect, _OPEN_PORT.format("TCP and UDP 7946"))
        return
    overlay = facts[OVERLAY]
    if not overlay:
        yield not_checked(
            cause="not checked: whether containers reach those on other nodes",
            look=("nodeagent diagnose --deep",),
        )
        return
    if overlay["left_out"]:
        yield note(
            cause=f"not checked: whether containers reach those on {overlay['left_out']} more "
            "nodes",
        )
    pings_by_size: dict[int, dict[str, str]] = {}
    for node in overlay.get("nodes", ()):
        max_bytes = node["most"]  # of a packet that reaches it; 0: none does
        if max_bytes < node["mtu"]:
            name = node["node"]
            pings = pings_by_size.setdefault(max_bytes, {})
            pings[name] = f"ping {node['address']}, on {name}"
    reached = {node["node"] for node in overlay.get("nodes", ()) if node["most"]}
    for max_bytes, pings in sorted(pings_by_size.items()):
        if max_bytes:
            effect = f"lose packets of more than {max_bytes} bytes"
            finding = _overlay_failure(
                facts, pings, effect, overlay_mtu_advice(max_bytes + VXLAN_OVERHEAD_BYTES)
            )
            is_known_mtu_problem = any(check_mtu(facts))  # host.net.mtu reports it
            yield replace(finding, severity="warn") if is_known_mtu_problem else finding
        elif reached.issuperset(pings):
            effect = "do not reach each other in one network, though they do in another"
            advice = _ALLOW_ESP if overlay.get("has_ipsec") else _COMPARE_ADDRESSES
            yield _overlay_failure(facts, pings, effect, advice)
        elif overlay.get("is_encrypted"):  # the provider sees only WireGuard's packets
            effect = "do not reach each other through WireGuard's tunnel"
            yield _overlay_failure(facts, pings, effect, "run nodeagent diagnose there too")
        else:
            effect = "do not reach each other: VXLAN (UDP 4789) is dropped on the way"
            yield _overlay_failure(facts, pings, effect, _OPEN_PORT.format("UDP 4789"))


def _nodes_without_gossip(peers: Peers) -> dict[str, str]:
    """Return the nodes that answer on Consul's port and not on the overlay networks' (7946)."""
    blocked = {}
    engines = peers.get("engines", {})
    for node, answer in engines.items():
        if answer != "timeout":
            continue
        consul_answer = peers["asked"][node].get(str(port_numbers.CONSUL_GOSSIP_PORT))
        if consul_answer == "connected":
            blocked[node] = (
                f"connect {node}: 7946 timeout, {port_numbers.CONSUL_GOSSIP_PORT} connected"
            )
    return blocked


def _overlay_failure(facts: Facts, evidence: dict[str, str], effect: str, advice: str) -> Finding:
    """Return the failure for containers that are cut off from those on other nodes.

    `evidence` has a line for each node, by address. `effect` follows "containers here and on X".
    """
    members = facts.known_object(CONSUL_AGENT).get("members") or ()
    titles = {each["address"]: f"{each['name']} ({each['address']})" for each in members}
    names = join_first([titles.get(address, address) for address in evidence], 3)
    return failure(
        cause=f"containers here and on {names} {effect}",
        evidence=(*list(evidence.values())[:MAX_NAMES], advice),
        confidence="likely",
    )


# -- Forgotten task names

KNOWN_AFTER_S = 60.0  # a new task's name takes time to spread; Engines sync every 30 s
_DESIRED_RUNNING = urllib.parse.quote(json.dumps({"desired-state": ["running"]}))
_query_engine = partial(query_engine, timeout_s=3.0)


class UnknownTask(TypedDict):
    service: str
    node: str
    network: str


def _unknown_tasks(context: Context) -> list[UnknownTask]:
    if context.mode != "native" or not context.is_active(paths.ENGINE_UNIT):
        return []
    if not (29,) <= version_numbers(query_engine(context, "/version")["Version"]) < (29, 8):
        return []
    nodes = SWARM_NODES.read(context)
    ready = {node["id"]: node["name"] for node in nodes if node["state"] == "ready"}
    if not ready:  # this is a worker, or there is no leader
        return []
    began_before = context.probes.clock()["now"] - KNOWN_AFTER_S
    names = {each.id: each.name for each in map(SwarmService, _query_engine(context, "/services"))}
    # The name of each namespace ends with the beginning of a network's id.
    ids_here = tuple(path.rpartition("-")[2] for path in _overlay_namespaces(context.probes))
    known_addresses = cache(partial(_known_addresses, context))
    unknown = []
    for task in map(SwarmTask, _query_engine(context, f"/tasks?filters={_DESIRED_RUNNING}")):
        has_run_long_enough = task.state == "running" and task.state_since < began_before
        if not has_run_long_enough or task.service_id not in names or task.node_id not in ready:
            continue
        for attachment in task.attachments:
            if attachment.is_ingress or not attachment.network_id.startswith(ids_here):
                continue
            known = known_addresses(attachment.network_id)
            addresses = {each.partition("/")[0] for each in attachment.addresses}
            if known and addresses and known.isdisjoint(addresses):
                service, node = names[task.service_id], ready[task.node_id]
                unknown.append(
                    UnknownTask(service=service, node=node, network=attachment.network_name)
                )
    return unknown


def _known_addresses(context: Context, network_id: str) -> set[str]:
    """Return the addresses that this node knows in a network.

    The set is empty only if the node has left the network; otherwise it has at least a load
    balancer.
    """
    network = _query_engine(context, f"/networks/{network_id}?verbose=true")
    return set(parse_endpoints(network).nodes)


UNKNOWN_TASKS = FactSource("swarm.names", _unknown_tasks, is_slow=True)


def _check_service_names(facts: Facts) -> Iterator[Finding]:
    """Find running tasks that are missing from the Engine's DNS records.

    Engines 29.0 to 29.7 may reject the names from a node that has failed and come back
    (https://github.com/moby/moby/issues/53141). Only a manager knows which tasks should exist.
    """
    tasks = facts.if_collected(UNKNOWN_TASKS, [])
    if not tasks:
        return
    services = sorted({task["service"] for task in tasks})
    descriptions = {f"{task['service']} on {task['node']}, in {task['network']}" for task in tasks}
    yield failure(
        cause=f"the Engine has forgotten the names of running tasks of {join_first(services, 1)}",
        evidence=tuple(
            f"not in `network inspect -v`: {description}"
            for description in sorted(descriptions)[:5]
        ),
        fix=tuple(
            restarts(shell_command("docker", "service", "update", "--force", name))
            for name in services
        ),
    )


CHECKS = (
    post_startup_check(
        "swarm.overlay", "swarm", "containers reach other nodes", _check_overlay, REQUIRES_ENGINE
    ),
)


NAME_CHECKS = (
    post_startup_check(
        "swarm.names",
        "swarm",
        "services' names are known",
        _check_service_names,
        (*REQUIRES_ENGINE, "swarm.overlay"),
    ),
)

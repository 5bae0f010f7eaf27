"""Checks that the Swarm's nodes are ready, reachable over WireGuard, and spread across zones."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypedDict

from nodeagent.agent.features import wireguard
from nodeagent.core import paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import majority
from nodeagent.diagnose.collect import HOST_NAME, SPEC, Context, FactSource
from nodeagent.diagnose.consul.cluster import alive_members
from nodeagent.diagnose.consul.facts import CONSUL_AGENT
from nodeagent.diagnose.engine.facts import REQUIRES_ENGINE, query_engine
from nodeagent.diagnose.steps import find_step
from nodeagent.diagnose.swarm.membership import SWARM_ENGINE, read_swarm_view
from nodeagent.diagnose.use.aside import finishing_fixes
from nodeagent.machine.docker.responses import parse_swarm_node
from nodeagent.machine.model import short_hostname
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.findings import (
    Check,
    Facts,
    Finding,
    join_first,
    note,
    post_startup_check,
    warning,
)
from nodeagent.shared.fixes import A_SERVER, LAPTOP, Fix, loses_data, safe
from nodeagent.shared.records.drain_records import LEAVE, MANUAL, Cordon
from nodeagent.shared.records.encryption_records import SENDING_PHASES, TunnelSettings

# -- Node readiness

MAX_NAMES = 4  # of nodes that one finding lists


class SwarmNodeFacts(TypedDict):
    id: str
    name: str
    address: str
    role: str
    availability: str
    state: str
    # Bundles of release 0.1.0 lack these two keys.
    zone: str  # its label of that name; "" without one
    held_for: str  # why the servers have cordoned (drained or paused) it; "" if they have not


def _list_nodes(context: Context) -> list[SwarmNodeFacts]:
    """Return the Swarm's nodes; [] on a worker, or without a leader.

    Without a leader the manager is not queried, because it would wait 20 s for one.
    """
    engine = read_swarm_view(context)
    has_leader = engine["state"] == "active" and not engine["error"]
    if not engine["is_manager"] or not has_leader:
        return []
    return [_node_facts(parse_swarm_node(node)) for node in query_engine(context, "/nodes")]


def _node_facts(node: SwarmNode) -> SwarmNodeFacts:
    hold = Cordon.from_node(node)
    return {
        "id": node.id,
        "name": node.hostname,
        "address": node.seen_address,
        "role": node.role,
        "availability": node.availability,
        "state": node.state,
        "zone": node.labels.get("zone", ""),
        "held_for": hold.reason
        if hold and hold.availability == node.availability != hold.original_availability
        else "",
    }


SWARM_NODES = FactSource("swarm.nodes", _list_nodes)


def _check_nodes(facts: Facts) -> Iterator[Finding]:
    """Find that this node takes no tasks, that others are down, or an even number of managers."""
    nodes = facts[SWARM_NODES]
    own_id = facts[SWARM_ENGINE]["node_id"]
    is_being_updated = find_step(facts, "updates").get("state") == "waiting"
    by_command = finishing_fixes(facts)
    for node in nodes:
        if short_hostname(node["name"]) in by_command:  # which use.aside reports
            continue
        is_drained_or_paused = node["id"] == own_id and node["availability"] != "active"
        held_for = node.get("held_for", "")
        if is_drained_or_paused and not is_being_updated and held_for in ("", MANUAL, LEAVE):
            command = shell_command("docker", "node", "update", "--availability", "active", own_id)
            if held_for:
                command = "nodeagent drain --back"
            # Docker's manual recommends draining managers; a drain of ours is meant to end.
            yield (warning if held_for else note)(
                cause=f"this node takes no new tasks: its availability is {node['availability']}",
                evidence=("docker node ls",),
                fix=(safe(command, comment="if it should run tasks"),),
                nodes=(short_hostname(node["name"]),),
            )
    down = [node for node in nodes if swarm_nodes.is_missing(node["state"])]
    if down:
        named = down[:MAX_NAMES]
        names = ", ".join(f"{node['name']} ({node['state']})" for node in named)
        evidence = [f"docker node ls: {node['name']} {node['state']}" for node in named]
        members = find_step(facts, "members")
        if members.get("code") == "node-kept":
            evidence.insert(0, members.get("notice", ""))
        yield warning(
            cause=f"{len(down)} of {len(nodes)} nodes of the Swarm are not ready: {names}",
            evidence=tuple(evidence),
            fix=tuple(_removals(facts, named)),
        )
    yield from _promoted_workers(facts, nodes)
    roles = [node["role"] for node in nodes]
    managers = roles.count("manager")
    if managers > 1 and managers % 2 == 0:
        yield note(
            cause=f"the Swarm has {managers} managers: {managers - 1} are as safe, "
            f"{managers + 1} are safer",
        )


def _promoted_workers(facts: Facts, nodes: list[SwarmNodeFacts]) -> Iterator[Finding]:
    """Yield a warning for each manager that is a worker of the cluster.

    The worker knows this fix too, but your computer shows no worker's commands for a server. A
    node that changes its role is a server of Consul for as long as it is a manager (agent/role.py).
    """
    members = facts.known_object(CONSUL_AGENT).get("members") or ()
    workers = {member["name"] for member in members if not member["is_server"]}
    for node in nodes:
        name = short_hostname(node["name"])
        if node["role"] == "manager" and node["state"] == "ready" and name in workers:
            demote = shell_command("docker", "node", "demote", node["id"])
            yield warning(
                cause=f"{name} is a manager of the Swarm, and a worker of the cluster",
                evidence=(f"docker node ls: {node['id']}",),
                fix=(safe(demote, place=A_SERVER),),
                nodes=(name,),
                is_persistent=True,  # no agent demotes it
            )


def _removals(facts: Facts, nodes: list[SwarmNodeFacts]) -> Iterator[Fix]:
    """Yield a removal command for each node that Consul does not list, as after a restore."""
    members = {member["name"] for member in facts.known_object(CONSUL_AGENT).get("members") or ()}
    cluster = facts.known_object(SPEC).get("cluster", "CLUSTER")
    for node in nodes:
        if members and node["name"].lower() not in members:
            command = shell_command("nodeagent", "remove", cluster, node["name"], "--destroyed")
            yield loses_data(command, place=LAPTOP, comment="if it is permanently lost")


# -- WireGuard sessions

FIRST_HANDSHAKE_S = 20  # after the peers have changed; WireGuard tries every 5 s


class Handshakes(TypedDict, total=False):
    """Empty on a node without a tunnel."""

    is_sending: bool
    silent_peers: list[str]
    are_peers_new: bool
    dropped: list[str]  # senders whose packets come out of the tunnel, and do not reach VXLAN


def _read_handshakes(context: Context) -> Handshakes:
    settings = TunnelSettings.parse(context.read_text(paths.WIREGUARD_SETTINGS))
    peers_file = context.probes.stat(str(paths.WIREGUARD_PEERS))
    if settings is None or peers_file is None:
        return {}
    if not context.exists(f"/sys/class/net/{wireguard.INTERFACE}"):  # the step says why
        return {}
    now = context.probes.clock()["now"]
    printed = context.output("wg", "show", wireguard.INTERFACE, "latest-handshakes")
    peers = context.read_text(paths.WIREGUARD_PEERS)
    return {
        "is_sending": settings.phase in SENDING_PHASES,
        "silent_peers": wireguard.silent_peers(peers, printed, now),
        "are_peers_new": now - peers_file.mtime_s < FIRST_HANDSHAKE_S,
        "dropped": _dropped_senders(context),
    }


def _dropped_senders(context: Context) -> list[str]:
    """Return the senders whose packets are dropped; [] on an error, which `ports` reports."""

    def senders(name: str) -> frozenset[str]:
        return wireguard.addresses_in(context.output(*wireguard.list_set_command(name)))

    try:
        return sorted(senders(wireguard.ARRIVED) - senders(wireguard.PASSED))
    except HostError:
        return []


HANDSHAKES = FactSource("swarm.encryption", _read_handshakes)


def _check_handshakes(facts: Facts) -> Iterator[Finding]:
    handshakes = facts.if_collected(HANDSHAKES, Handshakes())
    if handshakes.get("dropped"):
        yield _dropped_finding(facts, handshakes)
    if not handshakes.get("silent_peers"):
        return
    alive = {member["name"] for member in alive_members(facts)}
    silent = sorted(alive.intersection(handshakes["silent_peers"]))
    if not silent:
        return
    effect = "do not reach each other" if handshakes["is_sending"] else "still talk in the clear"
    yield Finding(
        severity="fail" if handshakes["is_sending"] else "warn",
        cause=f"{facts[HOST_NAME]} has no WireGuard handshake with {join_first(silent, 3)}",
        evidence=(
            f"their containers {effect}",
            f"firewalls have to let UDP {port_numbers.WIREGUARD_PORT} through between all nodes",
        ),
        look=(f"wg show {wireguard.INTERFACE}",),
        explains=("swarm.overlay",),
        is_transient=handshakes["are_peers_new"],
    )


def _dropped_finding(facts: Facts, handshakes: Handshakes) -> Finding:
    senders = join_first(handshakes["dropped"], 3)
    return Finding(
        severity="fail" if handshakes["is_sending"] else "warn",
        cause=f"{facts[HOST_NAME]} drops the packets that come out of WireGuard's tunnel",
        evidence=(
            f"those of {senders} arrived in the last minute, and none passed its firewall",
            wireguard.FIREWALL_ADVICE,
        ),
        look=("nft list ruleset",),
        explains=("swarm.overlay",),
    )


# -- Zones


def _check_zones(facts: Facts) -> Iterator[Finding]:
    """Find a zone, by the label `zone`, whose loss would end the quorum.

    That is only a note if the cluster is in a single zone, or has fewer than three managers.
    """
    nodes = facts[SWARM_NODES]
    zones = {node.get("zone", "") for node in nodes} - {""}
    managers = [node for node in nodes if node["role"] == "manager"]
    for zone in sorted(zones):
        inside = [node["name"] for node in managers if node.get("zone") == zone]
        if len(managers) - len(inside) >= majority(len(managers)):
            continue
        is_avoidable = len(zones) > 1 and len(managers) >= 3
        yield Finding(
            cause=f"the loss of zone {zone} would end the quorum: it has {len(inside)} of "
            f"{len(managers)} servers",
            evidence=(f"zone={zone}: {', '.join(inside)}",),
            severity="warn" if is_avoidable else "info",
        )


CHECKS = (
    post_startup_check(
        "swarm.nodes", "swarm", "all nodes are ready", _check_nodes, REQUIRES_ENGINE
    ),
    post_startup_check(
        "swarm.encryption", "swarm", "WireGuard reaches all other nodes", _check_handshakes
    ),
    Check("swarm.zones", "swarm", "the quorum survives the loss of a zone", _check_zones),
)

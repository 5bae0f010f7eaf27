"""Finds out whether a container reaches a peer now, and why not.

Only names of the cluster and names without a dot are resolved, and only the addresses of the
cluster's tasks, containers and nodes are connected to.
"""

from __future__ import annotations

import difflib
import re

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services.connections import tries
from nodeagent.diagnose.services.connections.facts import Trouble
from nodeagent.diagnose.services.connections.hints import Endpoint
from nodeagent.diagnose.services.connections.inventory import Instance, Inventory, Workload
from nodeagent.diagnose.use.listeners_facts import STARTUP_S, read_listeners

LOCALHOST = ("localhost", "127.0.0.1", "0.0.0.0")
MAX_TARGETS = 3  # ports of a peer on another node that are tried


@frozen_dataclass
class Client:
    """A running task or container whose log shows trouble."""

    context: Context
    inventory: Inventory
    workload: Workload
    instance: Instance

    @property
    def others(self) -> list[Workload]:
        return [each for each in self.inventory.workloads.values() if each is not self.workload]

    def shared_networks(self, peer: Workload) -> list[str]:
        return [name for name in self.workload.networks if name in peer.networks]

    def find_peer(self, host: str) -> Workload | None:
        """Return what it most likely means: a peer in its networks, else one in its stack."""
        peers = [each for each in self.inventory.workloads.values() if each.is_called(host)]
        peers.sort(key=lambda p: (not self.shared_networks(p), p.stack != self.workload.stack))
        return peers[0] if peers else None


def explain(client: Client, endpoint: Endpoint, *, is_refused_now: bool) -> Trouble | None:
    """Return why the endpoint is not reached; None if it is, or if nothing is certain.

    `is_refused_now`: the log keeps saying so. That stands in for a try on another node.
    """
    host, port = endpoint.host, endpoint.port
    if host in LOCALHOST:
        return _explain_localhost(client, port, is_refused_now=is_refused_now)
    if host in client.inventory.node_addresses:
        return _explain_node(client, host, port)
    if client.find_peer(host) is None and ("." in host or not endpoint.is_surely_host):
        return None
    return _explain_peer(client, host, port, is_refused_now=is_refused_now)


def _explain_peer(client: Client, host: str, port: int, *, is_refused_now: bool) -> Trouble | None:
    peer = client.find_peer(host)
    if not re.fullmatch(r"[\d.]+", host):
        addresses = tries.resolve(client.context, client.instance, host)
        if addresses:
            peer = client.find_peer(addresses[0])
        elif addresses is None and not _are_names_known(client):
            return None
        elif peer is None:
            return _explain_unknown_name(client, host)
        elif trouble := _explain_name(client, peer, host, is_tried=addresses is not None):
            return trouble
    elif peer and not set(peer.aliases) & set(client.workload.aliases):
        return None  # the addresses of bridge networks repeat on each node
    if peer is None or not port:
        return None
    return _explain_port(client, peer, port, is_refused_now=is_refused_now)


def _are_names_known(client: Client) -> bool:
    has_own_names = client.workload.has_own_names or "host" in client.workload.aliases
    return client.inventory.is_complete and not has_own_names


def _about(client: Client, peer: Workload, kind: str) -> Trouble:
    started_after = client.context.probes.clock()["now"] - STARTUP_S
    return {
        "kind": kind,
        "peer": peer.name,
        "is_peer_service": peer.is_service,
        "peer_networks": peer.networks,
        "peer_nodes": sorted({each.node for each in peer.instances}),
        "is_new": any(each.began_at > started_after for each in peer.instances),
    }


def _explain_unknown_name(client: Client, host: str) -> Trouble | None:
    if not client.inventory.is_complete:
        return {"kind": "unresolved"}
    by_name = {each.short_name: each for each in client.others if client.shared_networks(each)}
    by_name |= {each.name: each for each in client.others}
    for peer in client.others:
        for network in client.shared_networks(peer):
            by_name |= dict.fromkeys(peer.aliases[network], peer)
    nearest = difflib.get_close_matches(host, by_name, n=1, cutoff=0.7)
    nearest += [name for name in by_name if name in re.split(r"[-_]", host)]
    if nearest:
        return {**_about(client, by_name[nearest[0]], "similar-name"), "is_new": False}
    neighbours = [each.name for each in client.others if client.shared_networks(each)]
    # A container that is no task may have this name on the client's node.
    is_inferred = not client.instance.pid
    return {"kind": "unknown-name", "detail": ", ".join(neighbours[:8]), "is_inferred": is_inferred}


def _explain_name(client: Client, peer: Workload, host: str, *, is_tried: bool) -> Trouble | None:
    """Return why a known peer's name does not resolve; None if, untried, it should."""
    shared = client.shared_networks(peer)
    names = [peer.name, *(alias for network in shared for alias in peer.aliases[network])]
    if not shared:
        if not client.inventory.is_complete and peer.short_name != host and peer.name != host:
            return {"kind": "unresolved"}
        networks = [client.inventory.networks.get(name, {}) for name in peer.networks]
        usable = [
            each["Name"]
            for each in networks
            if each.get("Driver") == "overlay"
            and (client.workload.is_service or each.get("Attachable"))
        ]
        trouble = _about(client, peer, "no-shared-network")
        return {**trouble, "is_new": False, "detail": "".join(usable[:1])}
    if not client.inventory.is_complete:
        return {"kind": "unresolved"}
    if host.lower().removeprefix("tasks.") not in map(str.lower, names):
        return {**_about(client, peer, "similar-name"), "is_new": False}
    if not peer.instances:
        return _without_tasks(client, peer)
    is_remote = not any(each.pid for each in peer.instances)
    return _about(client, peer, "name-not-spread") if is_tried and is_remote else None


def _without_tasks(client: Client, peer: Workload) -> Trouble:
    return _about(client, peer, "scaled-to-zero" if peer.desired == 0 else "no-task")


def _explain_port(
    client: Client, peer: Workload, port: int, *, is_refused_now: bool
) -> Trouble | None:
    if not peer.instances:
        return _without_tasks(client, peer)
    target = max(peer.instances, key=lambda each: each.pid)
    networks = [name for name in client.instance.addresses if name in target.addresses]
    network = min(networks, key=lambda name: name == "ingress", default="")
    if not network:
        return None
    namespace, address = _namespace_in(client, network), target.addresses[network]
    answer = tries.connect(client.context, namespace, address, port) if namespace else ""
    if answer == "connected":
        return None
    published: Trouble = {"detail": "published" if port in peer.targets else ""}
    if target.pid:
        listeners = read_listeners(client.context, target.pid, "tcp")
        ports = sorted({each.port for each in listeners if not each.is_loopback})
        if port not in ports:
            is_loopback = any(each.port == port for each in listeners)
            kind = "loopback" if is_loopback else "other-port"
            return {**_about(client, peer, kind), **published, "ports": ports}
    if answer == "unreachable" and not target.pid:
        return {**_about(client, peer, "overlay"), "detail": network}
    if target.pid or not (answer == "refused" or is_refused_now):
        return None
    ports = sorted(set(peer.targets.values()) - {port})[:MAX_TARGETS]
    if namespace:
        context = client.context
        ports = [n for n in ports if tries.connect(context, namespace, address, n) == "connected"]
    trouble = _about(client, peer, "other-port" if ports else "refused")
    return {**trouble, **published, "ports": ports, "is_inferred": not answer}


def _namespace_in(client: Client, network: str) -> str:
    """Return the client's network namespace, or else one on this node in the same network."""
    instances = [client.instance]
    for workload in client.inventory.workloads.values():
        instances += workload.instances
    pids = [each.pid for each in instances if each.pid and network in each.addresses]
    return f"/proc/{pids[0]}/ns/net" if pids else ""


def _listens(client: Client, workload: Workload, port: int) -> bool:
    for instance in [each for each in workload.instances if each.pid][:1]:
        listeners = read_listeners(client.context, instance.pid, "tcp")
        if any(each.port == port and not each.is_loopback for each in listeners):
            return True
    return port in workload.targets or port in workload.targets.values()


def _explain_localhost(client: Client, port: int, *, is_refused_now: bool) -> Trouble | None:
    pid = client.instance.pid
    if pid and any(each.port == port for each in read_listeners(client.context, pid, "tcp")):
        return None
    if not port or not (pid or is_refused_now) or port in client.workload.targets.values():
        return None
    stack = client.workload.stack
    for peer in sorted(client.others, key=lambda each: not client.shared_networks(each)):
        is_related = client.shared_networks(peer) or (stack and peer.stack == stack)
        if (is_related or port in peer.targets) and _listens(client, peer, port):
            ports = [peer.targets.get(port, port)]
            return {**_about(client, peer, "localhost"), "ports": ports, "is_inferred": not pid}
    return None


def _explain_node(client: Client, address: str, port: int) -> Trouble | None:
    """A container whose networks are all internal has no route to any node."""
    networks = [client.inventory.networks.get(name, {}) for name in client.workload.aliases]
    if not networks or client.workload.targets or not all(n.get("Internal") for n in networks):
        return None
    if client.instance.pid and port:
        namespace = f"/proc/{client.instance.pid}/ns/net"
        if tries.connect(client.context, namespace, address, port) != "unreachable":
            return None
    return {"kind": "internal"}

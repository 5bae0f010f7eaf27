"""Tests whether a running container can reach a peer now, and finds out why not.

It resolves only the cluster's names and names without a dot, and connects only to the addresses of
the cluster's tasks and containers.
"""

from __future__ import annotations

import contextlib
import sys

from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.network.dns import resolve_in_container
from nodeagent.diagnose.services.inventory import Inventory, KnownContainer
from nodeagent.diagnose.services.logs import Endpoint
from nodeagent.diagnose.services.names import PeerResolver
from nodeagent.diagnose.services.trouble import Trouble
from nodeagent.diagnose.use.listeners import STARTUP_S, read_listeners
from nodeagent.machine.linux.proc_net import FIRST_EPHEMERAL_PORT
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.volumes.mounts import local_mounts

LOCALHOST = ("localhost", "127.0.0.1", "0.0.0.0")
NETWORKS_WITHOUT_NAMES = ("ingress", "bridge", "host", "none")
NEW_S = 15.0  # a stack's services are created one after another
MAX_TESTED_PEERS = 4


class Client:
    """A running container, and its peers, which go by their names."""

    def __init__(self, context: Context, inventory: Inventory, container: KnownContainer) -> None:
        self.context = context
        self.inventory = inventory
        self.container = container
        self.networks = self.networks_of(container.name)
        self.resolver = PeerResolver(
            services=inventory.services,
            network_ids={each.id for each in inventory.networks if each.name in self.networks},
            own=self.service(container.name),
        )

    def service(self, name: str) -> SwarmService:
        """Return the service of this name; an empty one on a worker, or for a container's name."""
        return next((each for each in self.inventory.services if each.name == name), SwarmService())

    def containers_of(self, name: str) -> list[KnownContainer]:
        """Return the containers of a peer, those on this node first."""
        named = [each for each in self.inventory.containers if each.name == name]
        return sorted(named, key=lambda each: not each.pid)

    def networks_of(self, name: str) -> list[str]:
        """Return the names of a peer's networks in which names resolve."""
        ids = {network.network_id for network in self.service(name).networks}
        names = {network.name for network in self.inventory.networks if network.id in ids}
        if not ids:
            names = names.union(*(each.addresses for each in self.containers_of(name)))
        return sorted(names.difference(NETWORKS_WITHOUT_NAMES))

    def shares_network(self, peer: str) -> bool:
        return not set(self.networks).isdisjoint(self.networks_of(peer))

    def find_peer(self, host: str) -> str:
        """Return the peer that a name or an address means; "" for none."""
        if service := self.resolver.find(host):
            return service.name
        peers = []
        for each in self.inventory.containers:
            # Only in the client's own networks: the addresses of bridges repeat on each node.
            addresses = [each.addresses.get(network) for network in self.container.addresses]
            if host in (each.name, *each.aliases, *addresses):
                peers.append(each.name)
        return max(peers, key=self.shares_network, default="")

    def network_of(self, host: str) -> str:
        """Return the client's overlay network in whose subnet an address is; "" for none."""
        for network in self.inventory.networks:
            if network.name in self.networks and network.is_overlay_with(host):
                return network.name
        return ""

    def owner_elsewhere(self, host: str) -> tuple[str, str] | None:
        """Return who has an address, and in which overlay network, unless the client is in that."""
        if self.network_of(host) or "host" in self.container.addresses:
            return None
        for network in self.inventory.networks:
            if network.name in NETWORKS_WITHOUT_NAMES or not network.is_overlay_with(host):
                continue
            for each in self.inventory.containers:
                if each.addresses.get(network.name) == host:
                    return each.name, network.name
            if service := self.resolver.find(host):
                return service.name, network.name
        return None

    def complete(self, trouble: Trouble) -> Trouble:
        """Return the trouble with what is known about the client."""
        age_s = self.context.probes.clock()["now"] - self.container.began_at
        return {
            **trouble,
            "client": self.container.name,
            "is_service": self.container.is_task,
            "node": self.container.node,
            "is_elsewhere": not self.container.pid,
            "networks": self.networks,
            "is_new": age_s < NEW_S or trouble.get("is_new", False),
        }

    def may_try(self, endpoint: Endpoint) -> bool:
        """Whether it is the cluster's own, or a name without a dot, which is meant to be."""
        host = endpoint.host
        is_known = self.find_peer(host) or self.network_of(host) or self.owner_elsewhere(host)
        return bool(is_known) or host in LOCALHOST or (endpoint.is_surely_host and "." not in host)


def explain(client: Client, endpoint: Endpoint, *, is_ongoing: bool) -> Trouble | None:
    """Return why the endpoint is not reached; None if it is, or if nothing is certain.

    `is_ongoing`: the log keeps saying so, which it does not after the moment of an update.
    """
    host, port = endpoint.host, endpoint.port
    if not client.may_try(endpoint):
        return None
    if host in LOCALHOST:
        return explain_localhost(client, port) if client.container.pid or is_ongoing else None
    if owner := client.owner_elsewhere(host):
        return _explain_other_network(client, *owner, port) if is_ongoing else None
    if endpoint.is_address and not client.find_peer(host):
        return _explain_old_address(client, endpoint) if is_ongoing else None
    if not endpoint.is_address:
        addresses = _resolve_as_container(client.context, client.container, host)
        if addresses:
            host = addresses[0]
        elif addresses is None and not _do_specs_have_all_names(client):
            return None
        elif trouble := _explain_name(client, host, is_tested=addresses is not None):
            return trouble
    peer = client.find_peer(host)
    if not peer or not port:
        return None
    return _explain_port(client, peer, port)


def explain_setting(client: Client, endpoint: Endpoint) -> Trouble | None:
    """Return by the specs why an endpoint that a service's own spec names cannot be reached."""
    host, port = endpoint.host, endpoint.port
    if endpoint.is_address:
        return None if client.find_peer(host) else _explain_old_address(client, endpoint)
    is_node_name = any(host.lower() == node.name for node in client.inventory.nodes)
    if is_node_name or not _do_specs_have_all_names(client):
        return None
    outcome, peer, _ = client.resolver.look_up(host)
    if outcome == "resolves" and peer is not None:
        ports = [target_ports(peer)[port]] if port in target_ports(peer) else []
        return {**_trouble(client, "other-port", peer.name), "ports": ports, "detail": "published"}
    if outcome not in ("no-shared-network", "similar-name"):
        return None
    if _resolve_as_container(client.context, client.container, host):
        return None  # a container that is not a task, or a machine in the search domain
    return _explain_name(client, host, is_tested=False)


def _explain_other_network(client: Client, peer: str, network: str, port: int) -> Trouble | None:
    """It is not tested: the packet would leave the node, and may reach a stranger's machine."""
    if port >= FIRST_EPHEMERAL_PORT:
        return None
    return {**_trouble(client, "other-network", peer), "detail": network, "is_inferred": True}


def _explain_old_address(client: Client, endpoint: Endpoint) -> Trouble | None:
    """Return that an address in one of the client's networks belongs to no task and no service."""
    host, port, network = endpoint.host, endpoint.port, client.network_of(endpoint.host)
    if not network or port >= FIRST_EPHEMERAL_PORT:  # that is the far end of a client's connection
        return None
    answer = _connect_as_container(client.context, client.container, host, port or 1)
    if answer in ("connected", "refused"):  # a container that is not a task
        return None
    own = client.resolver.own.template
    is_fixed = any(host in each for each in (*client.container.environment, *own.arguments))
    kind = "fixed-address" if is_fixed else "old-address"
    is_unpinned = bool(local_mounts(client.resolver.own)) and not own.constraints
    has_data = is_unpinned if own else bool(client.container.written)
    return {"kind": kind, "detail": network, "is_inferred": not answer, "has_data": has_data}


def hiding_network(client: Client, address: str, port: int) -> str:
    """Return the client's overlay network that has the address, if no container there does."""
    if not client.network_of(address) or client.find_peer(address):
        return ""
    is_gateway = any(address in each.gateways for each in client.inventory.networks)
    answer = _connect_as_container(client.context, client.container, address, port)
    return client.network_of(address) if is_gateway or answer == "unreachable" else ""


def _do_specs_have_all_names(client: Client) -> bool:
    own = client.resolver.own
    has_own_names = own.template.extra_hosts or own.template.has_dns_settings
    # The Swarm has its own id for the network `host`, which the Engine does not list.
    is_in_host_network = own.networks and not client.networks
    return bool(own) and not has_own_names and not is_in_host_network


def _trouble(client: Client, kind: str, peer: str) -> Trouble:
    containers = client.containers_of(peer)
    started_after = client.context.probes.clock()["now"] - STARTUP_S
    return {
        "kind": kind,
        "peer": peer,
        "is_peer_service": all(each.is_task for each in containers),
        "peer_networks": client.networks_of(peer),
        "peer_nodes": sorted({each.node for each in containers}),
        "is_new": any(each.began_at > started_after for each in containers),
    }


def _explain_name(client: Client, host: str, *, is_tested: bool) -> Trouble | None:
    """Return why a name does not resolve; None if it should, and was not tested."""
    outcome, service, _ = client.resolver.look_up(host)
    peer = client.find_peer(host)
    if peer and peer != client.container.name and not client.shares_network(peer):
        network = _network_to_join(client, peer)
        return {**_trouble(client, "no-shared-network", peer), "is_new": False, "detail": network}
    if not client.inventory.nodes:
        return {"kind": "unresolved"}
    if service is None:
        others = [each.name for each in client.inventory.services if each != client.resolver.own]
        neighbours = ", ".join(list(filter(client.shares_network, others))[:8])
        # A container that is not a task may have this name on the client's node.
        return {"kind": outcome, "detail": neighbours, "is_inferred": not client.container.pid}
    if outcome != "resolves":
        return {**_trouble(client, outcome, service.name), "is_new": False}
    is_remote = not any(each.pid for each in client.containers_of(peer))
    return _trouble(client, "name-not-spread", peer) if is_tested and is_remote else None


def _network_to_join(client: Client, peer: str) -> str:
    """Return a network of the peer to which the client can be attached; "" for none."""
    for network in sorted(client.inventory.networks, key=lambda each: each.name):
        is_open = client.container.is_task or network.is_attachable
        if network.name in client.networks_of(peer) and network.driver == "overlay" and is_open:
            return network.name
    return ""


def _explain_port(client: Client, peer: str, port: int) -> Trouble | None:
    targets = client.containers_of(peer)
    if not targets:
        kind = "no-task" if client.service(peer).desired_tasks else "scaled-to-zero"
        return _trouble(client, kind, peer)
    target = targets[0]
    network, answer = _connect(client, target, port)
    if answer == "connected" or not network:
        return None
    if target.pid:
        return _explain_listeners(client, target, port)
    if answer == "unreachable":
        return {**_trouble(client, "overlay", peer), "detail": network}
    return _trouble(client, "refused", peer) if answer == "refused" else None


def _connect(client: Client, target: KnownContainer, port: int) -> tuple[str, str]:
    """Return a network that both are in, and the outcome of a connection there; "" for none."""
    for network in client.container.addresses:
        if network != "ingress" and (address := target.addresses.get(network)):
            return network, _connect_as_container(client.context, client.container, address, port)
    return "", ""


def _explain_listeners(client: Client, target: KnownContainer, port: int) -> Trouble | None:
    """Return where a container on this node listens, unless it does so on this port."""
    listeners = read_listeners(client.context, target.pid, "tcp")
    ports = sorted({each.port for each in listeners if not each.address.is_loopback})
    if port in ports:
        return None
    kind = "loopback" if any(each.port == port for each in listeners) else "other-port"
    detail = "published" if port in target_ports(client.service(target.name)) else ""
    return {**_trouble(client, kind, target.name), "ports": ports, "detail": detail}


def target_ports(service: SwarmService) -> dict[int, int]:
    """Return the TCP ports of its containers, by their published ports."""
    return {
        each.published: each.target for each in service.allocated_ports if each.protocol == "tcp"
    }


def listens(context: Context, container: KnownContainer, port: int) -> bool:
    """Whether a container on this node listens on a port, with TCP or UDP, at any address."""
    sockets = [read_listeners(context, container.pid, protocol) for protocol in ("tcp", "udp")]
    return any(each.port == port for each in (*sockets[0], *sockets[1]))


def explain_localhost(client: Client, port: int) -> Trouble | None:
    """Return the peer that has the port which the client seeks in its own container."""
    pid = client.container.pid
    if pid and listens(client.context, client.container, port):
        return None
    if port in target_ports(client.resolver.own).values():
        return None
    others = [each for each in client.inventory.containers if each.name != client.container.name]
    others.sort(key=lambda each: not client.shares_network(each.name))
    for position, peer in enumerate(others):
        targets = target_ports(client.service(peer.name))
        has_port = bool(peer.pid) and _explain_listeners(client, peer, port) is None
        if not peer.pid and position < MAX_TESTED_PEERS:
            has_port = _connect(client, peer, port)[1] == "connected"
        if port in targets or (
            client.shares_network(peer.name) and (has_port or port in targets.values())
        ):
            trouble = _trouble(client, "localhost", peer.name)
            return {**trouble, "ports": [targets.get(port, port)], "is_inferred": not pid}
    return None


def has_no_route_out(client: Client) -> bool:
    """Whether all of a container's networks are internal, and it publishes no port."""
    own = [each for each in client.inventory.networks if each.name in client.container.addresses]
    is_internal = bool(own) and all(network.is_internal for network in own)
    return is_internal and not client.resolver.own.allocated_ports


# -- Tests in the container's network namespace

TIMEOUT_S = 3.0
NOT_FOUND = 2  # getent(1)
# The time allows for one lost SYN.
_CONNECT_SCRIPT = """
import _socket, sys
connection = _socket.socket()
connection.settimeout(1.3)
try:
    connection.connect((sys.argv[1], int(sys.argv[2])))
    print("connected")
except ConnectionRefusedError:
    print("refused")
except OSError:
    print("unreachable")
"""


def _resolve_as_container(
    context: Context, container: KnownContainer, name: str
) -> list[str] | None:
    """Return a name's addresses in a container on this node; None if that cannot be tested."""
    if not container.pid:
        return None
    try:
        addresses = resolve_in_container(
            context, container.container_id, container.pid, name, services="files dns", attempts=1
        )
    except CommandFailed as error:
        return [] if error.exit_status == NOT_FOUND else None
    except HostError:
        return None
    return addresses or None


def _connect_as_container(
    context: Context, container: KnownContainer, address: str, port: int
) -> str:
    """Return connected, refused or unreachable; "" if it cannot be tested."""
    if not container.pid:
        return ""
    python = (sys.executable, "-I", "-S", "-c", _CONNECT_SCRIPT, address, str(port))
    with contextlib.suppress(HostError):
        command = ("nsenter", f"--net=/proc/{container.pid}/ns/net", *python)
        return context.probes.run(*command, timeout_s=TIMEOUT_S).strip()
    return ""

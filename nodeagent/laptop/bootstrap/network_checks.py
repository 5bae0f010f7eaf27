"""Checks the network of new machines: they must reach each other, and outsiders must not.

`bootstrap` runs these checks before it changes anything, and reports open ports at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from nodeagent.core import port_numbers
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, MachineFacts
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.probe import Probe, agent_ports, swarm_ports
from nodeagent.machine.protocols import Clock, RemoteShell
from nodeagent.shared.reports import port_access
from nodeagent.spec.address import IPV4, is_public
from nodeagent.spec.keys import Cluster, server_names

PROBED_PORT = port_numbers.SWARM_MANAGER_PORT  # nothing listens on it before there is a Swarm
MAX_PARALLEL_PROBES = 32  # connections


def check_ports(
    shell: RemoteShell,
    directory: ClusterDirectory,
    request: BootstrapRequest,
    cluster: Cluster,
    targets: Sequence[Target],
    facts: FactsByName,
) -> Iterator[str]:
    """Raise RefusedError if new machines cannot encrypt or close ports, or would expose them.

    Yields any warnings.
    """
    cluster_yaml = directory.cluster_yaml().path
    spec_location = str(cluster_yaml)
    running = [server for server in request.servers if facts[server.name].is_node]
    if running:
        spec_location += f" and run `{directory.command('push')}`"
    for target in targets:
        ports = facts[target.name].ports
        preflight.check_consul_ports(target.name, ports, cluster, str(cluster_yaml))
    preflight.check_wireguard(cluster, targets, facts, spec_location)
    if cluster.ports.is_cluster_closed:
        preflight.check_nftables(targets, facts, spec_location)
    elif request.is_replacement and are_exposed(shell, running, facts):
        yield "Like the running servers, the new machine may have no firewall."
    elif not request.may_be_open:
        yield from check_firewall(shell, cluster, targets, facts, spec_location)


def probe_ports(
    shell: RemoteShell,
    clock: Clock,
    request: BootstrapRequest,
    cluster: Cluster,
    targets: Sequence[Target],
    servers: Sequence[Target],
    facts: FactsByName,
) -> list[str]:
    """Raise RefusedError unless the new machines and the running servers can reach each other.

    Returns lines that describe the result.
    """
    requested = {target.login: facts[target.name] for target in request.targets}
    vxlan_ports = [requested[server.login].docker.vxlan_port for server in servers]
    if not servers and request.source is None:  # a restored Swarm has that of its backup
        vxlan_ports = [port_numbers.VXLAN_PORT]
    ports = [*agent_ports(cluster), *swarm_ports(cluster, max(vxlan_ports, default=0))]
    nodes = [server.name for server in servers]
    # A server may not serve files yet, or may admit only machines that have port-knocked.
    filtered = [
        server.name
        for server in servers
        if cluster.ports.is_cluster_closed
        or port_numbers.FILES_PORT not in requested[server.login].ports
    ]
    filtered += [target.name for target in targets if facts[target.name].has_ufw]
    probe = Probe(shell, clock, [*servers, *targets], ports, nodes, filtered)
    return probe.run()


def can_close(cluster: Cluster) -> bool:
    """Whether the spec would allow `ports.cluster: closed`."""
    return cluster.is_secured and bool(server_names(cluster.join))


def check_firewall(
    shell: RemoteShell,
    cluster: Cluster,
    targets: Sequence[Target],
    facts: FactsByName,
    spec_location: str,
) -> Iterator[str]:
    """Raise RefusedError if open ports would be reachable from outside the cluster's network.

    For a new cluster, yields a warning if this computer is inside that network and can reach them.
    `spec_location` tells the user where to edit the cluster's spec.
    """
    outside = {target: _outside_addresses(target, facts[target.name]) for target in targets}
    exposed = _reachable_names(shell, targets, outside.__getitem__)
    if exposed:
        closing = (
            f", or set ports.cluster to closed in {spec_location}" if can_close(cluster) else ""
        )
        raise RefusedError(
            f"{exposed} can be reached from here on port {PROBED_PORT}: first create a firewall "
            f"that lets only the cluster's machines reach each other{closing} (or add --open, if "
            "they need none)"
        )
    if any(machine.is_node for machine in facts.values()):
        return
    reached = _reachable_names(
        shell, [target for target in targets if target.ssh not in outside[target]]
    )
    if reached:
        yield (
            f"{reached}: the cluster's ports are open to this computer, and so probably to all of "
            f"that private network. To close them, set ports.cluster to closed in {spec_location}"
        )


def are_exposed(shell: RemoteShell, servers: Sequence[Target], facts: FactsByName) -> bool:
    """Whether these running servers have no firewall, as in a cluster created with --open."""
    outside = {server: _outside_addresses(server, facts[server.name]) for server in servers}
    return bool(servers) and all(_reachable_names(shell, [s], outside.__getitem__) for s in servers)


def _outside_addresses(target: Target, facts: MachineFacts) -> list[str]:
    """Return a machine's addresses that are outside the cluster's private network."""
    public = [address for address in facts.addresses if is_public(address)]
    if target.has_separate_address or target.login_address in public:
        return [target.ssh, *(address for address in public if address != target.login_address)]
    return public


def _reachable_names(
    shell: RemoteShell,
    targets: Sequence[Target],
    addresses: Callable[[Target], list[str]] = lambda target: [target.ssh],
) -> str:
    """Return the names of the machines whose probed port answers at one of their addresses."""

    def is_reached(target: Target) -> bool:
        return any(shell.is_port_reachable(address, PROBED_PORT) for address in addresses(target))

    with ThreadPoolExecutor(MAX_PARALLEL_PROBES) as pool:
        answers = zip(targets, pool.map(is_reached, targets), strict=True)
        return ", ".join(target.name for target, has_answered in answers if has_answered)


def report_reachable_ports(
    shell: RemoteShell, cluster: Cluster, targets: Sequence[Target], new_addresses: Sequence[str]
) -> Iterator[str]:
    """Yield the lines about open ports and unencrypted traffic, once all nodes are ready.

    `new_addresses` are the cluster addresses of the nodes that were just installed. The line
    about encryption is not repeated for a cluster whose servers had public addresses before.
    """
    if cluster.ports.is_cluster_closed:
        reached = _reachable_names(shell, targets)
        if reached:
            yield f"ports: {reached} can still be reached from here on port {PROBED_PORT}"
        else:
            yield f"ports: {port_access.CLOSED_MESSAGE}"
    earlier_addresses = [address for address in cluster.join if address not in new_addresses]
    is_new_on_internet = _has_public(new_addresses) and not _has_public(earlier_addresses)
    if is_new_on_internet and not cluster.network.is_encrypted:
        consul = "" if cluster.is_secured else "Consul's traffic, "
        yield (
            f"not encrypted between these public addresses: {consul}ingress, and overlay networks "
            "without --opt encrypted"
        )


def _has_public(addresses: Sequence[str]) -> bool:
    return any(map(is_public, filter(IPV4.fullmatch, addresses)))

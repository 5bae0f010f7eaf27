"""Checks the network of new machines, before anything changes."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.machine_facts import FactsByName
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.probe import Probe, agent_ports, swarm_ports
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.protocols import Clock
from nodeagent.spec.keys import Cluster


def check_isolation(targets: Sequence[Target], facts: FactsByName) -> None:
    """Raise RefusedError if a new machine of a rehearsal cannot confine its containers."""
    major, minor = preflight.MIN_LINUX_FOR_CLOSED_PORTS
    for target in targets:
        if facts[target.name].linux < (major, minor):
            lack, fix = f"Linux {major}.{minor} or newer", "create it from a newer image"
        elif not facts[target.name].can_have_nft:
            lack, fix = str(paths.NFT), "install the package nftables there"
        else:
            continue
        raise RefusedError(f"{target.name} needs {lack} to isolate the rehearsal: {fix}")


def probe_ports(
    shell: CheckedShell,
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

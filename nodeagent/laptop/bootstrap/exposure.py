"""Refuses new machines that would expose the cluster's ports or its traffic.

A new cluster has both settings by now (laptop/protection.py). A running or restored cluster may
have neither, and then the user has to choose before it gets a machine with a public address.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent.core import port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.laptop import protection
from nodeagent.laptop.bootstrap import preflight
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, MachineFacts
from nodeagent.laptop.bootstrap.request import BootstrapRequest
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.protocols import RemoteShell
from nodeagent.spec.address import IPV4, is_public
from nodeagent.spec.keys import Cluster
from nodeagent.spec.spec import why_cannot_close_ports


def check_exposure(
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
    location = str(directory.cluster_yaml().path)
    running = [server for server in request.servers if facts[server.name].is_node]
    if running:
        location += f" and run `{shell_command('nodeagent', 'push', directory.path)}`"
    preflight.check_wireguard(cluster, targets, facts, location)
    addresses = [*cluster.join, *(target.address for target in targets)]
    if cluster.network.encryption is None and _public_among(addresses):
        raise protection.plain_text_error(cluster, _names(targets), location)
    if cluster.ports.is_cluster_closed:
        preflight.check_nftables(targets, facts, location)
    if cluster.ports.cluster is not None or request.may_be_open:
        return
    exposed = [target for target in targets if _public_addresses(target, facts[target.name])]
    if not exposed:
        return
    if request.is_replacement and _are_unprotected(shell, running, facts):
        yield "Like the running servers, the new machine may have no firewall."
        return
    advice = f"set ports.cluster to closed in {location}, or create a firewall and add --open"
    if why_cannot_close_ports(cluster):
        advice = "create a firewall and add --open"
    raise RefusedError(
        f"this cluster does not close its own ports, so they would be open on the public address "
        f"of {_names(exposed)}: {advice}"
    )


def _are_unprotected(shell: RemoteShell, servers: Sequence[Target], facts: FactsByName) -> bool:
    """Whether all these servers answer from outside, as in a cluster that was created with --open.

    Silence proves nothing: the firewall may be that of the user's own network.
    """

    def answers(server: Target) -> bool:
        addresses = _public_addresses(server, facts[server.name])
        port = port_numbers.SWARM_MANAGER_PORT
        return any(shell.is_port_reachable(address, port) for address in addresses)

    return bool(servers) and all(map(answers, servers))


def _public_addresses(target: Target, facts: MachineFacts) -> list[str]:
    """Return a machine's public addresses, including a login address that is translated to it."""
    return _public_among([*facts.addresses, target.login_address])


def _public_among(entries: Sequence[str]) -> list[str]:
    return [entry for entry in dict.fromkeys(entries) if IPV4.fullmatch(entry) and is_public(entry)]


def _names(targets: Sequence[Target]) -> str:
    return ", ".join(target.name for target in targets)

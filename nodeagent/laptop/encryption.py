"""The owner's side of encryption: whether a new cluster gets it, and the wait for its switch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.bootstrap.machine_facts import FactsByName, MachineFacts
from nodeagent.laptop.bootstrap.preflight import MIN_LINUX_FOR_CLOSED_PORTS
from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
from nodeagent.laptop.fetch_status import find_server
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh.remote_cluster import RemoteCluster
from nodeagent.laptop.ssh.remote_verbs import relay_verb
from nodeagent.spec.address import is_public
from nodeagent.spec.keys_and_defaults.top_level import Cluster


def for_new_cluster(
    cluster: Cluster,
    written_keys: Sequence[str],
    targets: Sequence[Target],
    facts: FactsByName,
    say: Callable[[str], None],
) -> Cluster:
    """Turn it on for public addresses, and make the MTU fit, unless the owner has decided."""
    network = cluster.network
    is_possible = cluster.is_secured and cluster.swarm.mode != "classic"
    is_needed = any(is_public(target.address) for target in targets)
    if network.encryption is None and is_needed and is_possible:
        if lack := _first_lack(targets, facts):
            say(f"{lack}, so the containers' traffic between the nodes will not be encrypted.")
        else:
            network = replace(network, encryption="wireguard")
    if network.is_encrypted and "network.fit_mtu" not in written_keys:
        network = replace(network, fit_mtu=True)
    return replace(cluster, network=network)


def check_machines(
    cluster: Cluster, targets: Sequence[Target], facts: FactsByName, spec_location: str
) -> None:
    """Refuse a machine that cannot encrypt as the cluster does; the fix names `spec_location`."""
    if cluster.network.is_encrypted and (lack := _first_lack(targets, facts)):
        raise RefusedError(
            f"{lack}: create it from another image, or set network.encryption to off in "
            f"{spec_location}"
        )


def _first_lack(targets: Sequence[Target], facts: FactsByName) -> str:
    lacks = (f"{each.name} {lack}" for each in targets if (lack := _lack(facts[each.name])))
    return next(lacks, "")


def _lack(machine: MachineFacts) -> str:
    if not machine.has_wireguard:
        return "has no WireGuard in its kernel"
    if machine.linux < MIN_LINUX_FOR_CLOSED_PORTS:
        return "has a Linux before {}.{}".format(*MIN_LINUX_FOR_CLOSED_PORTS)
    return "" if machine.can_have_nft else "has neither nftables nor apt"


def is_in_settings(directory: ClusterDirectory) -> bool:
    section = (directory.cluster_yaml().content or {}).get("network")
    return isinstance(section, dict) and section.get("encryption") == "wireguard"


def is_on(cluster: RemoteCluster) -> bool:
    """Whether the switch to encryption has ended, as a server sees it."""
    return find_server(cluster)[1].encryption == "on"


def check_is_off(directory: ClusterDirectory) -> None:
    """Refuse to take the tunnel from the nodes of a Swarm that stays, one after the other."""
    if is_in_settings(directory):
        raise RefusedError(
            "the Swarm's nodes would not reach each other meanwhile: first set network.encryption "
            f"to off in {directory.cluster_yaml().path}, and run nodeagent push {directory.path}"
        )


def wait_until_switched(cluster: RemoteCluster) -> int:
    """Print how the switch has ended, and return the exit code for that."""
    return relay_verb(cluster, find_server(cluster)[0], "wait-for-encryption")

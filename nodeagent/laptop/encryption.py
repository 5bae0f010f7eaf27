"""Tells whether a cluster's traffic is to be encrypted, and waits until it has switched."""

from __future__ import annotations

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.ssh.cluster import RemoteCluster, relay_command
from nodeagent.laptop.status import find_server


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
            f"to off in {directory.cluster_yaml().path}, and run {directory.command('push')}"
        )


def wait_until_switched(cluster: RemoteCluster) -> int:
    """Print how the switch has ended, and return the exit code for that."""
    return relay_command(cluster, find_server(cluster)[0], "wait-for-encryption")

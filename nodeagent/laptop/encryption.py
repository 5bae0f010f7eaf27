"""Reads whether a cluster's traffic should be encrypted, and waits for a change to take effect."""

from __future__ import annotations

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.laptop.ssh.cluster import RemoteCluster, relay_command
from nodeagent.laptop.status import find_server


def is_in_settings(directory: ClusterDirectory) -> bool:
    section = (directory.cluster_yaml().content or {}).get("network")
    return isinstance(section, dict) and section.get("encryption") == "wireguard"


def is_on(cluster: RemoteCluster) -> bool:
    """Whether encryption is fully enabled, according to a server."""
    return find_server(cluster)[1].encryption == "on"


def check_is_off(directory: ClusterDirectory) -> None:
    """Refuse if encryption is on: removing the tunnel node by node would partition the Swarm."""
    if is_in_settings(directory):
        push = shell_command("nodeagent", "push", directory.path)
        raise RefusedError(
            "the Swarm's nodes would not reach each other meanwhile: first set network.encryption "
            f"to off in {directory.cluster_yaml().path}, and run",
            push,
        )


def wait_until_switched(cluster: RemoteCluster) -> int:
    """Wait until encryption is turned on or off, print the result, and return the exit code."""
    return relay_command(cluster, find_server(cluster)[0], "wait-for-encryption")

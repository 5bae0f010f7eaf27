"""The packages that a new machine installs with apt if it lacks them, such as Docker's."""

from __future__ import annotations

from nodeagent.spec.keys import Cluster

ENGINE_PACKAGE = "docker.io"  # Debian's and Ubuntu's, for a machine that has no Engine


def for_cluster(cluster: Cluster) -> dict[str, str]:
    """Return the packages by their keys in bootstrap.json (data/cloud-init/bootstrap.py)."""
    packages = {"engine": ENGINE_PACKAGE}
    if cluster.updates.window is not None:
        packages["with_engine"] = "needrestart"  # which restarts what uses an updated library
    # These two are for a machine that has no program with the name of their key.
    is_filtered = cluster.ports.public is not None or cluster.ports.is_cluster_closed
    if is_filtered or cluster.network.is_encrypted:
        packages["nft"] = "nftables"
    if cluster.network.is_encrypted:
        packages["wg"] = "wireguard-tools"
    return packages

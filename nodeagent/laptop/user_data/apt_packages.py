"""The packages that a new machine installs with apt if it lacks them, such as Docker's."""

from __future__ import annotations

from nodeagent.spec.keys_and_defaults.top_level import Cluster

ENGINE_PACKAGE = "docker.io"  # Debian's and Ubuntu's, for a machine that has no Engine


def for_cluster(cluster: Cluster) -> dict[str, str]:
    """Return the packages by their keys in bootstrap.json (data/cloud-init/bootstrap.py)."""
    packages = {"engine": ENGINE_PACKAGE}
    if cluster.updates.window is not None:
        packages["with_engine"] = "needrestart"  # which restarts what uses an updated library
    if cluster.ports.public is not None or cluster.ports.is_cluster_closed:
        packages["nft"] = "nftables"  # for a machine that has no such program
    return packages

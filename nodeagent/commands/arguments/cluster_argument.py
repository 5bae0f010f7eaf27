"""The argument CLUSTER: a cluster's directory, with which a verb works over SSH."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from nodeagent.core.errors import UsageError

if TYPE_CHECKING:
    from nodeagent.laptop.ssh.cluster import RemoteCluster


def add_cluster_argument(parser: argparse.ArgumentParser, *, is_optional: bool = False) -> None:
    """Add CLUSTER, as `directory`. A verb for which it is optional works on this node otherwise."""
    about = "the directory that bootstrap or adopt has made"
    if is_optional:
        about = "a cluster's directory, to do this over SSH; left out, on this node"
    nargs = "?" if is_optional else None
    parser.add_argument("directory", type=Path, metavar="CLUSTER", nargs=nargs, help=about)


def open_cluster(path: Path) -> RemoteCluster:
    """Return the cluster of this directory; raises UsageError if it lists no machines."""
    from nodeagent.commands.messages import say, say_on_stderr
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.laptop.ssh.cluster import RemoteCluster
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.ssh.client import SshClient

    if not path.is_dir():
        raise UsageError(f"there is no directory {path}: name the one that bootstrap has made")
    directory = ClusterDirectory(path, LocalFiles())
    machines = directory.machines()
    if not machines:
        raise UsageError(
            f"{path} has no list of machines; this adds it, and changes no node that runs: "
            f"nodeagent bootstrap {path} MACHINES"
        )
    client = SshClient(directory.known_hosts_file)
    return RemoteCluster(directory, machines, client, SystemClock(), say, say_on_stderr)

"""Drains a node, or ends its drain, through one of the servers."""

from __future__ import annotations

import re

from nodeagent.core.errors import RefusedError
from nodeagent.laptop import disruption
from nodeagent.laptop.ssh.cluster import RemoteCluster, follow_command
from nodeagent.laptop.status import ClusterStatus, find_server
from nodeagent.machine.model import short_hostname
from nodeagent.spec.value_types import NODE_NAME_PATTERN

ON_SERVER = "sudo nodeagent drain"  # how a server's advice begins, in all releases


def drain_node(
    cluster: RemoteCluster,
    name: str,
    *,
    is_back: bool,
    is_forced: bool,
    timeout_s: float,
) -> int:
    """Run `drain` on a server, show its progress, and return its exit code.

    The node need not be in the list, and need not answer over SSH.
    """
    server, state = find_server(cluster)
    listed = [machine for machine in cluster.machines if machine.name.lower() == name.lower()]
    if listed and not (is_back or is_forced):  # a server of an earlier release would not check
        disruption.check(cluster, [(listed[0], "drain")], is_forced=False)
    options = ["--back"] if is_back else [f"--timeout={timeout_s:g}"]
    if is_forced:
        options.append("--force")
    words = ["drain", *options, _node_name(cluster, state, name, may_be_gone=is_back or is_forced)]

    here = cluster.directory.command("drain")
    return follow_command(
        cluster, server, *words, reword=lambda line: line.replace(ON_SERVER, here)
    )


def _node_name(
    cluster: RemoteCluster, state: ClusterStatus, name: str, *, may_be_gone: bool
) -> str:
    """Return a machine's name in the cluster, which may differ from its name in machines.txt."""
    node_name = short_hostname(name)
    for machine in cluster.machines:
        node = state.node_of(machine)
        if machine.name.lower() == name.lower() and node is not None:
            node_name = node.name
    is_known = may_be_gone or any(node.name == node_name for node in state.nodes)
    if not is_known or not re.fullmatch(NODE_NAME_PATTERN, node_name):  # it could be an option
        raise RefusedError(f"no node is called {name!r}: see {cluster.directory.command('status')}")
    return node_name

"""Drains a node, or ends its drain, through one of the servers."""

from __future__ import annotations

import re

from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.laptop import disruption
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.maintenance import NodeUses
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster, follow_command
from nodeagent.laptop.ssh.consul import RemoteConsul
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
    cluster.shell.refuse_unconfirmed_cluster()
    server, state = find_server(cluster)
    listed = [machine for machine in cluster.machines if machine.name.lower() == name.lower()]
    node = _node_name(cluster, state, name, may_be_gone=is_back or is_forced)
    if not is_back:
        NodeUses(RemoteConsul(cluster, [server]), is_forced).wait(node, timeout_s)
    if listed and not (is_back or is_forced):  # 0.7.0 overlooks the data of stopped tasks
        _check_data(cluster, server, listed[0])
    options = ["--back"] if is_back else [f"--timeout={timeout_s:g}"]
    if is_forced:
        options.append("--force")
    words = ["drain", *options, node]

    here = shell_command("nodeagent", "drain", cluster.directory.path)
    return follow_command(
        cluster, server, *words, reword=lambda line: line.replace(ON_SERVER, here)
    )


def _check_data(cluster: RemoteCluster, server: Target, machine: Target) -> None:
    """Raise RefusedError if a service would leave its data behind, or if that is unknown."""
    if disruption.check(cluster, [(machine, "drain")], is_forced=False):
        return
    state = node_state.answered(node_state.read_states(cluster, [server])).get(server)
    if state is None or not state.is_classic:  # a server of a classic Swarm gives its own reason
        diagnose = shell_command("nodeagent", "diagnose", cluster.directory.path)
        raise RefusedError(
            f"{machine.name} was not drained, because no manager of the Swarm can say which "
            f"services have data on it: see",
            diagnose,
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
        command = shell_command("nodeagent", "status", cluster.directory.path)
        raise RefusedError(f"no node is called {name!r}: see", command)
    return node_name

"""Runs `leave` and `reset` on machines, for `remove` and `uninstall`.

`reset` deletes a machine's keys, so they are first saved in the cluster directory.
"""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.progress import Progress
from nodeagent.laptop import maintenance_on_node
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.messages import failure_cause
from nodeagent.laptop.ssh.parallel import SCRIPT_TIMEOUT_S, in_parallel
from nodeagent.machine.protocols import Pki
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.remote_node import RemoteNode


def save_keys(cluster: RemoteCluster, machines: Sequence[Target], pki: Pki) -> None:
    """Save these machines' keys in the cluster directory; raises RefusedError if that fails."""
    for notice in renewal.save_before_reset(cluster.directory, cluster.shell, machines, pki):
        cluster.say(notice)


def leave_and_reset(cluster: RemoteCluster, machine: Target, pki: Pki) -> None:
    save_keys(cluster, [machine], pki)
    cluster.say(Progress.of(machine.name, "leave the cluster"))
    node = _node(cluster, machine)
    _check(machine, node.call(maintenance_on_node.leave_cluster))
    cluster.say(Progress.of(machine.name, "remove nodeagent"))
    _check(machine, node.call(maintenance_on_node.remove_nodeagent, is_forced=False))


def reset_all(cluster: RemoteCluster, machines: Sequence[Target]) -> None:
    def stop(machine: Target) -> None:
        _check(machine, _node(cluster, machine).call(maintenance_on_node.disable_agent))

    def reset(machine: Target) -> None:
        node = _node(cluster, machine)
        _check(machine, node.call(maintenance_on_node.remove_nodeagent, is_forced=True))
        cluster.say(Progress.of(machine.name, "nodeagent is removed"))

    in_parallel(stop, machines)  # first, or the last agents would try to repair the cluster
    in_parallel(reset, machines)


def _node(cluster: RemoteCluster, machine: Target) -> RemoteNode:
    return cluster.shell.node(machine, timeout_s=SCRIPT_TIMEOUT_S, operation="continue on")


def _check(machine: Target, result: RemoteResult) -> None:
    """Raise RefusedError if the user must act there, and HostError for any other failure."""
    cause = failure_cause(result)
    if result.exit_code == Exit.BLOCKED:
        raise RefusedError(f"on {machine.name} ({machine.login.command_line()}): {cause}")
    if result.exit_code != 0:
        raise HostError("continue on", machine.name, cause, "run this again")

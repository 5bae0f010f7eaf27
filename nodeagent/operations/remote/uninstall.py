"""Takes nodeagent off the machines of a cluster (`nodeagent uninstall`).

Each machine runs `nodeagent leave` and `nodeagent reset` itself. Both commands continue after an
interruption, so this does too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from nodeagent import paths
from nodeagent.errors import Exit, HostError, RefusedError
from nodeagent.machine.protocols import Pki
from nodeagent.operations.provision import cluster_key
from nodeagent.operations.provision.machine_list import Target
from nodeagent.operations.provision.ssh_installer import failure_cause
from nodeagent.operations.remote import node_state
from nodeagent.operations.remote.cluster import RemoteCluster
from nodeagent.operations.remote.node_state import NodeState

SCRIPT_TIMEOUT_S = 900.0  # longer than `nodeagent leave` waits by itself
LEAVE_SCRIPT = f"[ ! -e {paths.IDENTITY} ] || nodeagent leave --timeout 600"
STOP_SCRIPT = (
    f"[ ! -e {paths.UNITS / paths.AGENT_UNIT} ] || systemctl disable --now {paths.AGENT_UNIT}"
)
# The arguments are those of `reset`. The launcher is the last file that it removes.
RESET_SCRIPT = f"""{STOP_SCRIPT} || exit
[ ! -x {paths.LAUNCHER} ] || exec {paths.LAUNCHER} reset --drop-secrets "$@"
"""


def save_keys(cluster: RemoteCluster, machines: Sequence[Target], pki: Pki) -> None:
    """Raise RefusedError unless the directory has, or now gets, the keys of these machines."""
    for notice in cluster_key.save_before_reset(cluster.directory, cluster.shell, machines, pki):
        cluster.say(notice)


def leave_and_reset(cluster: RemoteCluster, machine: Target, pki: Pki) -> None:
    save_keys(cluster, [machine], pki)
    cluster.say(f"{machine.name}: leave the cluster")
    _run(cluster, machine, LEAVE_SCRIPT)
    cluster.say(f"{machine.name}: remove nodeagent")
    _run(cluster, machine, RESET_SCRIPT)


def _run(cluster: RemoteCluster, machine: Target, script: str, *arguments: str) -> None:
    """Run a script; raises RefusedError if the owner has to act there, and else HostError."""
    result = cluster.shell.call(machine.ssh, script, *arguments, timeout_s=SCRIPT_TIMEOUT_S)
    cause = failure_cause(result)
    if result.exit_code == Exit.BLOCKED:
        raise RefusedError(f"on {machine.name} ({machine.login.command_line()}): {cause}")
    if result.exit_code != 0:
        raise HostError("go on with", machine.name, cause, "run this again")


def describe_uninstall(cluster: RemoteCluster, states: Mapping[Target, NodeState]) -> list[str]:
    """Return the paragraphs that say what `uninstall` removes from these nodes, and what stays."""
    names = ", ".join(machine.name for machine in states)
    paragraphs = [f"nodeagent and Consul are removed from {names}."]
    if any(state.adoption_json for state in states.values()):
        paragraphs.append(
            "The adopted Swarm keeps running, and its Engines get their original options back. "
            "Nodes that joined later leave it."
        )
    else:
        paragraphs.append(
            "The Swarm is removed with all its services, secrets, configs and networks. Docker "
            "stays, with its original options, its images and its volumes."
        )
    paragraphs.append(
        "The backups on the nodes are deleted. To keep the newest one, first run: "
        f"nodeagent backup {cluster.directory.path} --download ."
    )
    server = next((machine for machine in states if machine.role == "server"), None)
    unlisted = node_state.find_unlisted_nodes(cluster, server) if server else []
    if unlisted:
        paragraphs.append(
            f"These nodes are not in {cluster.directory.machines_file}, and keep nodeagent: "
            f"{', '.join(unlisted)}."
        )
    return paragraphs


def uninstall(
    cluster: RemoteCluster,
    states: Mapping[Target, NodeState],
    pki: Pki,
    undo_adoption: Callable[[Sequence[Target]], None],
) -> None:
    """Take nodeagent off these nodes; the directory keeps the cluster's newest keys."""
    for machine, state in states.items():
        if state.is_paused:
            resume = machine.login.command_line("nodeagent resume")
            raise RefusedError(f"{machine.name} is paused: run {resume}")
    save_keys(cluster, list(states), pki)
    adopted = [machine for machine, state in states.items() if state.adoption_json]
    if adopted:
        joined_later = [machine for machine in states if machine not in adopted]
        for machine in sorted(joined_later, key=lambda machine: machine.role == "server"):
            leave_and_reset(cluster, machine, pki)
        undo_adoption(adopted)
        return
    # All agents stop first, or the last ones would try to repair the cluster.
    cluster.installer.in_parallel(lambda each: _run(cluster, each, STOP_SCRIPT), list(states))

    def reset(machine: Target) -> None:
        _run(cluster, machine, RESET_SCRIPT, "--force")
        cluster.say(f"{machine.name}: nodeagent is removed")

    cluster.installer.in_parallel(reset, list(states))

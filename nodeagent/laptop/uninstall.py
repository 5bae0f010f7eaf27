"""Takes nodeagent off the machines of a cluster (`nodeagent uninstall`).

Each machine runs `nodeagent leave` and `nodeagent reset` itself. Both commands continue after an
interruption, so this does too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence

from nodeagent.core import paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.progress import Progress
from nodeagent.laptop import disruption, encryption
from nodeagent.laptop.directory import renew_secrets_json
from nodeagent.laptop.machine_lists.machine_list import Target
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.install_and_wait import failure_cause
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.ssh.parallel import in_parallel
from nodeagent.laptop.ssh.remote_cluster import RemoteCluster
from nodeagent.machine.protocols import Pki
from nodeagent.shared.disruption.quorum_and_data_rules import Disruption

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
    for notice in renew_secrets_json.save_before_reset(
        cluster.directory, cluster.shell, machines, pki
    ):
        cluster.say(notice)


def leave_and_reset(cluster: RemoteCluster, machine: Target, pki: Pki) -> None:
    save_keys(cluster, [machine], pki)
    cluster.say(Progress.of(machine.name, "leave the cluster"))
    _run(cluster, machine, LEAVE_SCRIPT)
    cluster.say(Progress.of(machine.name, "remove nodeagent"))
    _run(cluster, machine, RESET_SCRIPT)


def _run(cluster: RemoteCluster, machine: Target, script: str, *arguments: str) -> None:
    """Run a script; raises RefusedError if the owner has to act there, and else HostError."""
    result = cluster.shell.call(machine.ssh, script, *arguments, timeout_s=SCRIPT_TIMEOUT_S)
    cause = failure_cause(result)
    if result.exit_code == Exit.BLOCKED:
        raise RefusedError(f"on {machine.name} ({machine.login.command_line()}): {cause}")
    if result.exit_code != 0:
        raise HostError("go on with", machine.name, cause, "run this again")


def describe_uninstall(
    cluster: RemoteCluster, states: Mapping[Target, NodeState], *, is_confirmed: bool
) -> list[str]:
    """Return the paragraphs that say what `uninstall` removes from these nodes, and what stays.

    `is_confirmed`: it begins at once, so it is too late for advice.
    """
    names = ", ".join(machine.name for machine in states)
    name = cluster.directory.cluster_name()
    paragraphs = [f"nodeagent and Consul are removed from these nodes of cluster {name}: {names}."]
    if _adopted(states):
        paragraphs.append(
            "The adopted Swarm keeps running, and its Engines get their original options back. "
            "Nodes that joined later leave it."
        )
    else:
        paragraphs.append(
            "The Swarm is removed with all its services, secrets, configs and networks. Docker "
            "stays, with its original options, its images and its volumes."
        )
    paragraphs.append(_describe_services(cluster, states))
    download = f"nodeagent backup {cluster.directory.path} --download ."
    advice = "" if is_confirmed else f" To keep the newest one, first run: {download}"
    paragraphs.append(f"The backups on the nodes are deleted.{advice}")
    server = next((machine for machine in states if machine.role == "server"), None)
    unlisted = node_state.find_unlisted_nodes(cluster, server) if server else []
    if unlisted:
        paragraphs.append(
            f"These nodes are not in {cluster.directory.machines_file}, and keep nodeagent: "
            f"{', '.join(unlisted)}."
        )
    return paragraphs


def _describe_services(cluster: RemoteCluster, states: Mapping[Target, NodeState]) -> str:
    for machine, state in states.items():
        # A request to its socket would start an Engine that is stopped.
        if machine.role == "server" and state.engine_version and not state.is_classic:
            with contextlib.suppress(HostError):
                services = node_state.read_services(cluster, machine).values()
                names = sorted(one_line(service.name[:64]) for service in services)
                return f"Its services: {', '.join(names) or 'none'}."
    return "Its services could not be listed."


def _adopted(states: Mapping[Target, NodeState]) -> list[Target]:
    return [machine for machine, state in states.items() if state.adoption_json]


def _joined_later(states: Mapping[Target, NodeState]) -> list[Target]:
    """Return the nodes that have to leave an adopted Swarm, workers first; none if it is not."""
    adopted = _adopted(states)
    later = [machine for machine in states if adopted and machine not in adopted]
    return sorted(later, key=lambda machine: machine.role == "server")


def check(cluster: RemoteCluster, states: Mapping[Target, NodeState], *, is_forced: bool) -> None:
    """Raise RefusedError for what would stop `uninstall` halfway, or harm a Swarm that stays."""
    directory = cluster.directory
    if directory.has_other_key():
        raise directory.other_key_error()
    for machine, state in states.items():
        if state.is_paused:
            resume = machine.login.command_line("nodeagent resume")
            raise RefusedError(f"{machine.name} is paused: run {resume}")
    adopted = _adopted(states)
    if adopted:
        encryption.check_is_off(directory)
    if adopted and not any(machine.role == "server" for machine in adopted):
        raise RefusedError(
            "the adopted Swarm is to keep running, and none of these adopted nodes is a manager: "
            f"{', '.join(machine.name for machine in adopted)}. Give one the role server in "
            f"{directory.machines_file}, and run nodeagent push {directory.path}"
        )
    # A machine on which an interrupted run has stopped the agent has left already.
    running = [machine for machine, state in states.items() if state.status.is_running]
    planned: list[tuple[Target, Disruption]] = [
        (machine, "leave") for machine in _joined_later(states) if machine in running
    ]
    planned += [
        (machine, "drain")
        for machine in adopted
        if machine in running and not states[machine].is_as_found
    ]
    disruption.check(cluster, planned, is_forced=is_forced)


def uninstall(
    cluster: RemoteCluster,
    states: Mapping[Target, NodeState],
    pki: Pki,
    *,
    remove_node: Callable[[Target], None],
    undo_adoption: Callable[[Sequence[Target]], None],
) -> None:
    """Take nodeagent off these nodes, after `check`; the directory keeps the newest keys.

    In an adopted Swarm, `remove_node` does what `nodeagent remove` does, which lowers `servers`.
    """
    save_keys(cluster, list(states), pki)
    if _adopted(states):
        for machine in _joined_later(states):
            remove_node(machine)
        undo_adoption(_adopted(states))
        return
    # All agents stop first, or the last ones would try to repair the cluster.
    in_parallel(lambda each: _run(cluster, each, STOP_SCRIPT), list(states))

    def reset(machine: Target) -> None:
        _run(cluster, machine, RESET_SCRIPT, "--force")
        cluster.say(Progress.of(machine.name, "nodeagent is removed"))

    in_parallel(reset, list(states))

"""Uninstalls nodeagent from the machines of a cluster (`nodeagent uninstall`).

Each machine runs `nodeagent leave` and `nodeagent reset` itself. Both can be resumed after an
interruption, so `uninstall` can be resumed too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core.advice import Line, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.progress import Done
from nodeagent.laptop import disruption, encryption, last_backup, remove
from nodeagent.laptop.adopt.adopt import Adopter, refuse_services_in_store
from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
from nodeagent.laptop.directory import renewal
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.push.lock import PushLock, hold_lock
from nodeagent.laptop.push.push import Pusher
from nodeagent.laptop.services import RemoteServices
from nodeagent.laptop.ssh import node_state
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.node_state import NodeState
from nodeagent.laptop.status import find_unlisted_nodes
from nodeagent.laptop.teardown import reset_all, save_keys
from nodeagent.machine.image_store.references import stored_digests
from nodeagent.machine.network.http_download import WebFetcher
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.machine.terminal import confirm
from nodeagent.shared.disruption import Disruption


@frozen_dataclass
class UninstallRequest:
    """The arguments of one `nodeagent uninstall`."""

    left_out: Sequence[str] = ()  # names of nodes
    is_plan: bool = False
    is_confirmed: bool = False  # --yes
    is_forced: bool = False  # continue even if a node has data
    is_keyless: bool = False  # --without-keys: trust machines.txt without any fingerprints


def run(pusher: Pusher, request: UninstallRequest) -> Exit:
    """Print the plan, ask for confirmation, and uninstall."""
    cluster = pusher.cluster
    directory = cluster.directory
    left_out = [cluster.machine(name) for name in request.left_out]
    with hold_lock(cluster, left_out, is_plan=request.is_plan) as lock:
        states = node_state.read_required_states(cluster, request.left_out)
        nodes = {machine: state for machine, state in states.items() if state.is_installed}
        if not nodes:
            cluster.say(f"No machine in {directory.machines_file} has nodeagent.")
            return Exit.OK
        for paragraph in describe_uninstall(cluster, nodes):
            cluster.say(paragraph)
        check(cluster, nodes, request)
        if request.is_plan:
            cluster.say(
                advise("Nothing was changed. To do it:", _command_to_do_it(cluster, request))
            )
            return Exit.OK

        question = f"Uninstall cluster {directory.cluster_name()}? This cannot be undone."
        confirm(question, is_confirmed=request.is_confirmed)
        save_keys(cluster, list(nodes), pusher.pki)
        if not directory.is_rehearsal():  # which has only a copy of the real cluster's backup
            saved = last_backup.save(cluster, nodes, pusher.pki)
            cluster.say(_describe_backup(cluster, saved, is_adopted=bool(_adopted(nodes))))
        if _adopted(nodes):
            _undo_adoption(pusher, nodes, lock, is_forced=request.is_forced)
        else:
            reset_all(cluster, list(nodes))
    key = ", with the cluster's key" if renewal.are_secrets_saved(directory, pusher.pki) else ""
    cluster.say(Done(f"nodeagent is removed from all these machines. {directory.path} stays{key}."))
    return Exit.OK


def _describe_backup(cluster: RemoteCluster, saved: Path | None, *, is_adopted: bool) -> Line:
    if saved is None:
        return "The nodes have no backup to save."
    directory = cluster.directory
    machines = "FILE" if is_adopted else directory.machines_file  # those stay in their Swarm
    restore = shell_command(
        "nodeagent", "restore", directory.path, "--machines", machines, "--file", saved
    )
    return advise(f"The last backup is saved as {saved}. To restore the cluster:", restore)


def _command_to_do_it(cluster: RemoteCluster, request: UninstallRequest) -> str:
    words = ["--without-keys"] if request.is_keyless else []
    for name in request.left_out:
        words += ["--without", name]
    if request.is_forced:
        words.append("--force")
    return shell_command("nodeagent", "uninstall", cluster.directory.path, *words)


def describe_uninstall(cluster: RemoteCluster, states: Mapping[Target, NodeState]) -> list[str]:
    """Return paragraphs that describe what `uninstall` removes from these nodes, and what stays."""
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
            "restarts with its original options, and keeps its images and its volumes."
        )
    paragraphs.append(_describe_services(cluster, states))
    if not cluster.directory.is_rehearsal():
        paragraphs.append(
            f"A last backup of the cluster is saved in {last_backup.folder(cluster.directory)}, "
            "without the data of volumes, and without the images and directories that `deploy` has "
            "sent. Then those images and directories, and the backups on the nodes, are deleted."
        )
    if unlisted := find_unlisted_nodes(cluster, node_state.servers_in(states)):
        paragraphs.append(
            f"These nodes are not in {cluster.directory.machines_file}, and keep nodeagent: "
            f"{', '.join(unlisted)}."
        )
    return paragraphs


def _describe_services(cluster: RemoteCluster, states: Mapping[Target, NodeState]) -> str:
    services = _list_services(cluster, states)
    if services is None:
        return "Its services could not be listed."
    names = sorted(one_line(service.name[:64]) for service in services)
    return f"Its services: {', '.join(names) or 'none'}."


def _list_services(
    cluster: RemoteCluster, states: Mapping[Target, NodeState]
) -> Sequence[SwarmService] | None:
    for machine, state in states.items():
        # A request to its socket would start an Engine that is stopped.
        if machine.role == "server" and state.engine_version and not state.is_classic:
            with contextlib.suppress(HostError):
                return RemoteServices(cluster, [machine]).read(timeout_s=0)[0].services
    return None


def _adopted(states: Mapping[Target, NodeState]) -> list[Target]:
    return [machine for machine, state in states.items() if state.adoption_json]


def _joined_later(states: Mapping[Target, NodeState]) -> list[Target]:
    """Return the nodes that must leave an adopted Swarm, workers first; [] for other Swarms."""
    adopted = _adopted(states)
    later = [machine for machine in states if adopted and machine not in adopted]
    return sorted(later, key=lambda machine: machine.role == "server")


def check(
    cluster: RemoteCluster, states: Mapping[Target, NodeState], request: UninstallRequest
) -> None:
    """Raise RefusedError if `uninstall` would stop halfway, or harm a Swarm that keeps running."""
    directory = cluster.directory
    if directory.has_other_key():
        raise directory.other_key_error()
    adopted = _adopted(states)
    if not (directory.fingerprints() or directory.has_security_off() or request.is_keyless):
        raise RefusedError(
            f"{directory.path} has neither keys nor fingerprints, so these machines could be "
            f"another cluster of its name: check their logins in {directory.machines_file}, and "
            "add --without-keys"
        )
    for machine, state in states.items():
        node_state.refuse_paused(cluster, machine, state)
    if adopted:
        encryption.check_is_off(directory)
        services = _list_services(cluster, states) or ()
        refuse_services_in_store([each.name for each in services if stored_digests(each.spec)])
    if adopted and not any(machine.role == "server" for machine in adopted):
        command = shell_command("nodeagent", "push", directory.path)
        raise RefusedError(
            "the adopted Swarm is to keep running, and none of these adopted nodes is a manager: "
            f"{', '.join(machine.name for machine in adopted)}. Give one the role server in "
            f"{directory.machines_file}, and run",
            command,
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
    disruption.check(cluster, planned, is_forced=request.is_forced)


def _undo_adoption(
    pusher: Pusher, states: Mapping[Target, NodeState], lock: PushLock, *, is_forced: bool
) -> None:
    """Remove the nodes that joined later, which lowers `servers`, and then release the others."""
    cluster = pusher.cluster
    directory = cluster.directory
    for machine in _joined_later(states):
        remaining = replace(cluster, machines=directory.machines())
        request = remove.RemoveRequest(machine.name, is_forced=is_forced)
        remove.remove_machine(replace(pusher, cluster=remaining), request, lock)
    ssh = Bootstrap(directory, cluster.client, WebFetcher(), pusher.pki, cluster.clock, cluster.say)
    adopter = Adopter(ssh, directory.cluster_name(), cluster.say)
    adopter.undo_adoption(adopter.survey(_adopted(states), finds_others=False))

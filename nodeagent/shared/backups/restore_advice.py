"""The `restore` commands that messages print, and what each blocked service is waiting for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.quantities import exact_time
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.holds import is_held
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.volumes.pins import commands_to_admit, suitable_nodes
from nodeagent.spec.keys import Cluster

REHEARSAL_DIRECTORY = "rehearsal"  # in the cluster's directory


def directory_name(cluster: Cluster) -> str:
    """Return the default name of the cluster directory, which servers accept in commands too."""
    return f"{cluster.cluster}/{REHEARSAL_DIRECTORY}" if cluster.rehearsal else cluster.cluster


def subject_of(restore: VolumeRestore) -> str:
    """Return the argument of `restore` or `move` that refers to a restore's volumes."""
    return restore.services[0] if restore.services else f"volume/{restore.names[0]}"


def how_to_cancel(restore: VolumeRestore, directory: str) -> list[Line]:
    """Return the lines that advise cancelling a move; none for a restore, or if it is too late."""
    if not (restore.is_move and restore.is_running) or restore.state == "returning":
        return []
    words = ["nodeagent", "move", directory, subject_of(restore), restore.source]
    return ["Or, to cancel it:", Fix(shell_command(*words))]


def free_node(
    restore: VolumeRestore,
    services: Iterable[SwarmService],
    nodes: Sequence[SwarmNode],
    restores: Iterable[VolumeRestore],
) -> str:
    """Return a target node for a restore, preferably one on which its services can run.

    Returns "" if every node already receives another volume of the same name.
    """
    others = [each for each in restores if each.state != "ended" and each.id != restore.id]
    taken = {each.node for each in others if set(each.names) & set(restore.names)}
    users = [service for service in services if service.name in restore.services]
    names = [*suitable_nodes(users, nodes), *suitable_nodes([], nodes)]
    return next((name for name in names if name not in taken), "")


def time_before(restore: VolumeRestore) -> str:
    """Return the value of --at that selects the snapshots preceding those of a restore."""
    return exact_time(min(each.backup.taken_at for each in restore.volumes if each.backup) - 1)


def fix(
    restore: VolumeRestore,
    services: Sequence[SwarmService],
    nodes: Sequence[SwarmNode],
    restores: Sequence[VolumeRestore],
    directory: str,
) -> str:
    """Return the command that completes a waiting or failed restore."""
    subject = subject_of(restore)
    if restore.is_damaged:
        return shell_command(
            "nodeagent",
            "restore",
            directory,
            subject,
            "--at",
            time_before(restore),
            "--node",
            restore.node,
        )
    if restore.fix or restore.node:
        return shell_command("nodeagent", "restore", directory, *(restore.fix or [subject]))
    if node := free_node(restore, services, nodes, restores):
        return shell_command(
            "nodeagent", "restore", directory, subject, "--from", restore.repository, "--node", node
        )
    name, former = restore.names[0], restore.repository.rpartition("-")[0]
    options = ["--from", restore.repository, "--as", f"{name}-{former}"]
    return shell_command(
        "nodeagent",
        "restore",
        directory,
        f"volume/{name}",
        *options,
        "--node",
        *suitable_nodes([], nodes)[:1],
    )


def describe(
    services: Sequence[SwarmService],
    nodes: Sequence[SwarmNode],
    restores: Sequence[VolumeRestore],
    directory: str,
) -> Iterator[str]:
    """Yield a sentence for each held service: what it is waiting for, and the next steps."""
    for service in sorted(services, key=lambda each: each.name):
        name = service.name
        own = [each for each in restores if each.holds_services and name in each.services]
        command = ("nodeagent", "restore", directory, name)
        empty = f"to start it empty: {shell_command(*command, '--empty')}"
        if restore := next((each for each in own if each.is_unfinished), None):
            volumes = " and ".join(restore.names)
            error = f" ({restore.error})" if restore.error else ""
            if restore.state == "returning":
                sentence = f"{name} waits until {restore.source} has put {volumes} back{error}"
                if not any((n.name, n.state) == (restore.source, "ready") for n in nodes):
                    node = free_node(restore, services, nodes, restores)
                    sentence += f"; if it is lost: {shell_command(*command, '--node', node)}"
                yield sentence
            elif restore.is_move:
                yield f"{name} waits while {volumes} moves from {restore.source} to {restore.node}"
            elif restore.state != "waiting":
                yield f"{name} waits while {restore.node} restores {volumes}{error}; {empty}"
            else:
                way = fix(restore, services, nodes, restores, directory)
                yield f"{name} waits for {volumes}{error}: {way}; {empty}"
        elif own:
            names = [restore.node for restore in own]
            sentence = f"{name} has its volumes on {' and '.join(names)}, and is held until it runs"
            ready = [node for node in nodes if node.name in names and node.state == "ready"]
            commands = [each for node in ready for each in commands_to_admit(service, node)]
            yield ": ".join([sentence, *commands[:1]])
        elif is_held(service) and not any(name in each.services for each in restores):
            yield f"{name} waits for its volumes: {shell_command(*command)}; {empty}"

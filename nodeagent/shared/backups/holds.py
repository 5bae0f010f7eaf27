"""The constraint that holds a service until its volumes are restored, and the related advice."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.quantities import exact_time
from nodeagent.machine.swarm.nodes import NODE_LABELS, Constraint, SwarmNode, parse_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import single_volumes
from nodeagent.shared.records.volume_records import VolumeRestore, location_constraint
from nodeagent.spec.keys import Cluster

LABEL_PREFIX = "nodeagent.volumes."  # followed by the service's name
LABEL_VALUE = "restored"
MAX_CHOICES = 5  # nodes that are offered
REHEARSAL_DIRECTORY = "rehearsal"  # in the cluster's directory


def constraint(service: str) -> str:
    return f"node.labels.{LABEL_PREFIX}{service}=={LABEL_VALUE}"


def is_held(service: SwarmService) -> bool:
    return constraint(service.name) in service.template.constraints


def directory_name(cluster: Cluster) -> str:
    """Return the default name of the cluster directory, which servers accept in commands too."""
    return f"{cluster.cluster}/{REHEARSAL_DIRECTORY}" if cluster.rehearsal else cluster.cluster


def command(directory: str, *words: str) -> str:
    return shlex.join(["nodeagent", "restore", directory, *words])


def suitable_nodes(services: Sequence[SwarmService], nodes: Iterable[SwarmNode]) -> list[str]:
    """Return the ready nodes on which all these services could run, if they were not held."""
    return sorted(
        node.name
        for node in nodes
        if node.state == "ready" and not any(commands_to_admit(each, node) for each in services)
    )


def unmet_constraints(service: SwarmService, node: SwarmNode) -> list[Constraint]:
    """Return the owner's constraints that a node would not meet even if it had the volumes."""
    ours = {constraint(service.name), *map(location_constraint, single_volumes(service))}
    return [
        each
        for each in parse_constraints(service.template)
        if not each.is_met_by(node) and each.text.replace(" ", "") not in ours
    ]


def pin_command(service: SwarmService, unmet: Iterable[Constraint], pin: str) -> str:
    """Return the command that replaces these constraints with `pin`, which may be ""."""
    words = ["docker", "service", "update", "--detach"]
    words += [word for each in unmet for word in ("--constraint-rm", each.text)]
    if pin and pin not in service.template.constraints:
        words += ["--constraint-add", pin]
    return one_line(shlex.join([*words, service.name]))


def stack_file_advice(service: str, replaced: Sequence[str], pin: str) -> str:
    change = f"replace the constraint {' and '.join(replaced)} with" if replaced else "add"
    return one_line(f"in the stack file of {service}, {change} this constraint: {pin}")


def commands_to_admit(service: SwarmService, node: SwarmNode) -> list[str]:
    """Return the commands that allow a service to run on the node with its volumes."""
    commands, others = [], []
    for each in unmet_constraints(service, node):
        if each.key.startswith(NODE_LABELS) and each.wants_equal:
            label = f"{each.key.removeprefix(NODE_LABELS)}={each.value}"
            commands.append(_update_node(node, "--label-add", label))
        else:
            others.append(each)
    if others:
        pin = "".join(map(location_constraint, single_volumes(service)[:1]))
        commands.append(pin_command(service, others, pin))
    if node.availability != "active":
        commands.append(_update_node(node, "--availability", "active"))
    return commands


def _update_node(node: SwarmNode, *options: str) -> str:
    return one_line(shlex.join(["docker", "node", "update", *options, node.hostname]))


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
    subject = restore.services[0] if restore.services else f"volume/{restore.names[0]}"
    if restore.is_damaged:
        return command(directory, subject, "--at", time_before(restore), "--node", restore.node)
    if restore.fix or restore.node:
        return command(directory, *(restore.fix or [subject]))
    if node := free_node(restore, services, nodes, restores):
        return command(directory, subject, "--from", restore.repository, "--node", node)
    name, former = restore.names[0], restore.repository.rpartition("-")[0]
    options = ["--from", restore.repository, "--as", f"{name}-{former}"]
    return command(directory, f"volume/{name}", *options, "--node", *suitable_nodes([], nodes)[:1])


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
        empty = f"to start it empty: {command(directory, name, '--empty')}"
        if restore := next((each for each in own if each.is_unfinished), None):
            volumes = " and ".join(restore.names)
            error = f" ({restore.error})" if restore.error else ""
            if restore.state == "returning":
                yield f"{name} waits until {restore.source} has put {volumes} back{error}"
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
            yield f"{name} waits for its volumes: {command(directory, name)}; {empty}"

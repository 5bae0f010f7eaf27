"""Finds what contradicts the records of the volumes, and the commands that fix it."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Literal

from nodeagent.core.control_characters import one_line
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import restore_advice
from nodeagent.shared.fixes import A_SERVER, LAPTOP, Fixes, loses_data, node_place, restarts
from nodeagent.shared.records.volume_records import (
    location_constraint,
    location_label,
)
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations


@frozen_dataclass
class DataProblem:
    """Something that contradicts the record, and what to do about it."""

    kind: Literal["wrong-copy", "lost", "down", "ambiguous", "stray"]
    service: str
    volumes: tuple[str, ...]
    message: str
    fix: Fixes = ()
    notes: tuple[str, ...] = ()

    @property
    def is_fault(self) -> bool:
        return self.kind in ("wrong-copy", "lost")


def find_problems(locations: Locations, directory: str) -> list[DataProblem]:
    """Return at most one problem for each service, and the stray copies; the faults come first.

    `directory` is the cluster directory's name, for the commands.
    """
    found = []
    for service in sorted(locations.swarm.services, key=lambda each: each.name):
        volumes = locations.volumes_of(service)
        if not any(map(locations.is_being_restored, volumes)):
            problem = (
                _without_node(locations, service, directory)
                or _on_wrong_copy(locations, service, directory)
                or _ambiguous(locations, service)
            )
            found += [problem] if problem else []
    in_question = {volume for problem in found for volume in problem.volumes}
    for volume in sorted(locations.users.keys() - in_question):
        found += _strays(locations, volume)
    return sorted(found, key=lambda problem: not problem.is_fault)


def _without_node(
    locations: Locations, service: SwarmService, directory: str
) -> DataProblem | None:
    location = locations.location_of_service(service)
    if location is None:
        return None
    home, wrong = locations.node_at(location), locations.wrong_nodes(service)
    is_lost = locations.is_lost(location)
    if not is_lost and (wrong or (home and home.state != "down")):
        return None
    volumes = tuple(filter(locations.location_of, locations.volumes_of(service)))
    nodes = locations.swarm.nodes
    targets = [node.name for node in wrong.values() if node.state == "ready"]
    targets += [*pins.suitable_nodes([service], nodes), *pins.suitable_nodes([], nodes)]
    restore = ""
    if targets and any(locations.has_backup(volume, location) for volume in volumes):
        restore = restore_advice.command(directory, service.name, "--node", targets[0])
    message = f"service {service.name} has {_names(volumes)} on {location.node}, which is"
    if not is_lost:
        notes = (f"if {location.node} is destroyed, restore its last backup: {restore}",)
        return DataProblem(
            "down", service.name, volumes, f"{message} down", (), notes * bool(restore)
        )
    message += " lost" + (
        f", and runs on another copy on {targets[0]}" if wrong and targets else ""
    )
    empty = "to continue without that data: " + restore_advice.command(
        directory, service.name, "--empty"
    )
    if not restore:
        return DataProblem("lost", service.name, volumes, message, (), ("it has no backup", empty))
    fix = (restarts(restore, place=LAPTOP),)
    return DataProblem("lost", service.name, volumes, message, fix, (empty,))


def _on_wrong_copy(
    locations: Locations, service: SwarmService, directory: str
) -> DataProblem | None:
    """Find a service on a stray copy, or one whose constraints keep it away from its data.

    The second case occurs, for example, after an old stack file was deployed.
    """
    wrong, name = locations.wrong_nodes(service), service.name
    location = locations.location_of_service(service)
    home = locations.node_at(location) if location else None
    unmet = pins.unmet_constraints(service, home) if home else []
    volumes = tuple(wrong or filter(locations.is_recorded, locations.volumes_of(service)))
    if not wrong and not (unmet and service.replicas and not service.is_job):
        return None
    last = locations.location_of(volumes[0])
    homes = locations.nodes_of(volumes[0])
    live = " and ".join(node.name for node in homes) or (last.node if last else "")
    notes = []
    if wrong:
        node = wrong[volumes[0]]
        message = f"service {name} uses a stray copy of {_names(volumes)} on {node.name}; "
        message += f"its data is on {live}"
        commands = [label_command("add", volumes, node)]
        if len(locations.users[volumes[0]]) > 1:
            notes.append(f"if {node.name} is meant to have a copy of its own: {commands[0]}")
        else:
            commands += [label_command("rm", volumes, each) for each in homes]
            notes.append(f"to keep that copy as the live one instead: {' && '.join(commands)}")
    else:
        message = f"service {name} cannot run on {live}, which has {_names(volumes)}"
    if home is None:
        return DataProblem("wrong-copy", name, volumes, message, (), tuple(notes))
    if home.state == "down":
        restore = restore_advice.command(
            directory, name, "--node", wrong[volumes[0]].name if wrong else "NODE"
        )
        notes.append(f"if {home.name} is destroyed, restore its last backup instead: {restore}")
    pin = location_constraint(volumes[0])
    notes.insert(0, pins.stack_file_advice(name, [each.text for each in unmet], pin))
    command = pins.pin_command(service, unmet, pin)
    fix = (restarts(command, place=A_SERVER, updates_service=True),)
    return DataProblem("wrong-copy", name, volumes, message, fix, tuple(notes))


def _ambiguous(locations: Locations, service: SwarmService) -> DataProblem | None:
    """Find volumes whose live copy is unknown. A shared one is reported for its first service."""
    candidates = {
        volume: locations.candidates(volume)
        for volume in locations.volumes_of(service)
        if not locations.is_recorded(volume) and locations.users[volume][0] is service
    }
    volumes = tuple(volume for volume, nodes in candidates.items() if len(nodes) > 1)
    if not volumes:
        return None
    nodes = sorted(candidates[volumes[0]], key=lambda node: node.name)
    users = _names([each.name for each in locations.users[volumes[0]]])
    message = f"{_names([node.name for node in nodes])} each have a copy of {_names(volumes)}, "
    message += f"and it is not known which is the live one for {users}"
    notes = [
        f"if it is on {node.name}: {label_command('add', volumes, node)}"
        for node in nodes[: pins.MAX_CHOICES]
    ]
    return DataProblem("ambiguous", service.name, volumes, message, (), tuple(notes))


def _strays(locations: Locations, volume: str) -> Iterator[DataProblem]:
    """Yield stray copies only while the live copy is available: they may be all that is left."""
    homes = locations.nodes_of(volume)
    if not all(node.state == "ready" for node in homes):
        return
    quoted = shlex.quote(volume)
    command = (
        f"docker ps -aq -f volume={quoted} -f label=com.docker.swarm.task | xargs -r docker rm; "
        f"docker volume rm {quoted}"
    )
    for node in locations.strays_of(volume):
        if volume in (locations.reported_volumes(node) or ()):
            live = _names([each.name for each in homes])
            message = f"{node.name} has a stray copy of {volume}; the live one is on {live}"
            fix = loses_data(command, place=node_place(node.name), comment="unless you need it")
            yield DataProblem("stray", locations.users[volume][0].name, (volume,), message, (fix,))


def label_command(action: Literal["add", "rm"], volumes: Sequence[str], node: SwarmNode) -> str:
    """Return the command that adds the record of these volumes to a node, or removes it."""
    words = ["docker", "node", "update"]
    for volume in volumes:
        words += [f"--label-{action}", location_label(volume) + "=true" * (action == "add")]
    return one_line(shlex.join([*words, node.hostname if node.state == "ready" else node.id]))


def _names(names: Sequence[str]) -> str:
    return one_line(" and ".join(names))

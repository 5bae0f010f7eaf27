"""Turns the facts about the volumes into problems, each with the commands that fix it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Literal

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import jobs
from nodeagent.shared.fixes import (
    A_SERVER,
    LAPTOP,
    Fixes,
    loses_data,
    node_place,
    restarts,
    safe,
    stops,
)
from nodeagent.shared.records.directory_records import DirectoryDisk
from nodeagent.shared.records.volume_records import (
    location_constraint,
    location_label,
)
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.judge import VolumeFacts, judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL
from nodeagent.shared.volumes.writers import (
    Conflict,
    ContainerWriter,
    ServiceWriter,
    Writer,
    is_same_stack,
)

ProblemKind = Literal[
    "two-writers",
    "no-disk",  # the disk of a directory is not mounted
    "deleted",  # the volume itself
    "lost",  # its node
    "wrong-copy",
    "down",
    "ambiguous",
    "unused-lost",  # like `lost`, but no service needs it
    "unused-no-disk",  # likewise
    "stray",
    "split",  # see splits.py
]
#: The kinds that stop the heartbeat, the most urgent first.
FAULTS: tuple[ProblemKind, ...] = ("two-writers", "no-disk", "deleted", "lost", "wrong-copy")


@frozen_dataclass
class DataProblem:
    """Something that harms a volume or contradicts its record, and what to do about it."""

    kind: ProblemKind
    service: str  # "" if the volume has none
    volumes: tuple[str, ...]
    message: str
    fix: Fixes = ()
    notes: tuple[str, ...] = ()
    other_service: str = ""  # that writes to the same volume

    @property
    def is_fault(self) -> bool:
        return self.kind in FAULTS

    @property
    def concerns_tasks(self) -> bool:
        return self.kind not in ("stray", "unused-lost", "unused-no-disk", "split")

    @property
    def is_loss(self) -> bool:
        return self.kind in ("deleted", "lost")


def find_problems(locations: Locations, directory: str) -> list[DataProblem]:
    """Return the problems of all volumes, the faults first.

    `directory` is the cluster directory's name, for the commands.
    """
    facts = judge_volumes(locations)
    found = two_writers(locations, facts.values(), directory)
    for node in sorted(locations.swarm.nodes, key=lambda each: each.name):
        for disk in locations.absent_disks(node):
            found += _without_disk(locations, node, disk, directory)
    for service in sorted(locations.swarm.services, key=lambda each: each.name):
        own = [facts[volume] for volume in locations.volumes_of(service)]
        if own and all(each.status != "restoring" for each in own):
            problem = (
                _deleted(locations, service, own, directory)
                or _without_node(locations, service, own, directory)
                or _on_wrong_copy(locations, service, directory)
                or _ambiguous(locations, service)
            )
            found += [problem] if problem else []
    in_question = {volume for problem in found for volume in problem.volumes}
    for each in facts.values():
        if each.users and each.name not in in_question:
            found += _strays(locations, each.name)
        elif not each.users and each.status == "lost":
            found += _lost_without_service(locations, each, directory)
    return sorted(found, key=_urgency)


def _urgency(problem: DataProblem) -> int:
    return FAULTS.index(problem.kind) if problem.is_fault else len(FAULTS)


# -- Two writers


def two_writers(
    locations: Locations, facts: Iterable[VolumeFacts], directory: str
) -> list[DataProblem]:
    """Return one fault for each pair of writers that run together, with all of their volumes."""
    pairs: dict[tuple[str, str], tuple[Conflict, list[str]]] = {}
    for volume in facts:
        for conflict in volume.conflicts:
            key = (str(conflict.writer), str(conflict.other))
            pairs.setdefault(key, (conflict, []))[1].append(volume.name)
    return [
        _describe_conflict(locations, conflict, tuple(dict.fromkeys(volumes)), directory)
        for _, (conflict, volumes) in sorted(pairs.items())
    ]


def _describe_conflict(
    locations: Locations, conflict: Conflict, volumes: tuple[str, ...], directory: str
) -> DataProblem:
    writer, other = conflict.writer, conflict.other
    nodes = sorted(node.name for node in locations.swarm.nodes if node.id in conflict.node_ids)
    subject = f"two tasks of {writer}" if other is writer else f"{other} and {writer} both"
    message = one_line(f"{subject} write to {_names(volumes)} on {_names(nodes[:3])}")
    notes = [f"if that is safe, give {writer} the label {CONCURRENT_LABEL}=true"]
    location = locations.location_of(volumes[0])
    if location and locations.has_backup(volumes[0], location):
        restore = shell_command("nodeagent", "restore", directory, f"volume/{volumes[0]}", "--list")
        notes.append(f"check the data afterwards; to see the earlier backups: {restore}")
    other_service = other.service.name if isinstance(other, ServiceWriter) else ""
    fix = _stop_one_writer(conflict)
    return DataProblem(
        "two-writers",
        writer.service.name,
        volumes,
        message,
        fix=fix,
        notes=tuple(notes),
        other_service=other_service,
    )


def _stop_one_writer(conflict: Conflict) -> Fixes:
    """Stop the writer that is most likely the mistake, in a way that can be undone."""
    writer, other = conflict.writer, conflict.other
    if isinstance(other, ContainerWriter):
        return (stops(" && ".join(stop_commands(other)), place=node_place(other.node.name)),)
    if other is writer:
        command = pins.update_command(writer.service.name, *pins.one_writer_options(writer.service))
        return (stops(command, place=A_SERVER, updates_service=True),)
    # Within a stack, the older service was renamed. Otherwise the newer one is the intruder.
    [command] = stop_commands(other if is_same_stack(writer, other) else writer)
    return (stops(command, place=A_SERVER),)


def stop_commands(writer: Writer) -> list[str]:
    """Return the commands that stop a writer permanently: on a container's node, or on a server."""
    if isinstance(writer, ContainerWriter):
        name = writer.container.name
        commands = [["update", "--restart=no", "--", name], ["stop", "--", name]]
    elif writer.service.is_replicated:
        commands = [["service", "scale", "--detach", f"{writer.service.name}=0"]]
    else:
        commands = [["service", "rm", writer.service.name]]
    return [shell_command("docker", *words) for words in commands]


# -- Absent disks


def _without_disk(
    locations: Locations, node: SwarmNode, disk: DirectoryDisk, directory: str
) -> Iterator[DataProblem]:
    """Yield a fault for each service that needs the disk on this node, or else a warning."""
    live = [name for name in disk.sources if node in (locations.nodes_of(name) or [node])]
    needed: dict[str, list[str]] = {}
    for service in sorted(locations.swarm.services, key=lambda each: each.name):
        own = [mount.data_name for mount in service.template.mounts if not mount.is_read_only]
        if node.id in locations.allowed_ids(service) and set(own) & set(live):
            needed[service.name] = [name for name in live if name in own]
    for service_name, names in (needed or {"": live or list(disk.sources)}).items():
        problem = _describe_absent_disk(disk, node, names, service_name)
        if service_name and any(locations.location_of(name) for name in names):
            restore = shell_command("nodeagent", "restore", directory, service_name)
            problem = replace(problem, notes=(*problem.notes, f"then, for its backup: {restore}"))
        yield problem


def _describe_absent_disk(
    disk: DirectoryDisk, node: SwarmNode, names: Sequence[str], service: str
) -> DataProblem:
    """`disk` is from a node's report, so it is used only as quoted text."""
    subject = f"service {service} cannot use" if service else "no service can use"
    message = one_line(f"{subject} {_names(names)} on {node.name}: {disk.problem}")
    fix: Fixes = ()
    if mount := mount_command(disk):
        fix = (safe(mount, place=node_place(node.name), comment="once it is attached"),)
    forget = shell_command("rm", str(disk.file))
    notes = [] if fix else [f"mount its disk at {shell_command(disk.mount_point)} again"]
    notes.append(f"if that disk is lost or was replaced, run this on {node.name}: {forget}")
    kind: ProblemKind = "no-disk" if service else "unused-no-disk"
    return DataProblem(kind, service, tuple(names), message, fix, tuple(notes))


def mount_command(disk: DirectoryDisk) -> str:
    """Return "" if it is not known how to mount a disk. Its mount point may have been renamed."""
    if disk.is_replaced or not (disk.is_in_fstab or disk.uuid):
        return ""
    source = [] if disk.is_in_fstab else [f"UUID={disk.uuid}"]
    return shell_command(
        "mount", "-o", "X-mount.mkdir", *source, f"/{disk.mount_point.lstrip('/')}"
    )


# -- Lost volumes


def _deleted(
    locations: Locations, service: SwarmService, own: Sequence[VolumeFacts], directory: str
) -> DataProblem | None:
    deleted = [each for each in own if each.status == "deleted"]
    if not deleted:
        return None
    problem = describe_deleted(locations, deleted, service.name, directory)
    message = one_line(f"service {service.name} has lost its data: {problem.message}")
    return replace(problem, service=service.name, message=message)


def describe_deleted(
    locations: Locations, deleted: Sequence[VolumeFacts], subject: str, directory: str
) -> DataProblem:
    """Return the fault for volumes of one node; `subject` is the argument of `restore`."""
    volumes, node = tuple(each.name for each in deleted), deleted[0].homes[0]
    message = f"{_names(volumes)} {'were' if volumes[1:] else 'was'} deleted on {node.name}"
    if set(volumes).intersection(locations.reported_volumes(node) or ()):
        message += ", and created again"
    has_backup = any(
        each.location and locations.has_backup(each.name, each.location) for each in deleted
    )
    restore = shell_command("nodeagent", "restore", directory, subject) if has_backup else ""
    empty = shell_command("nodeagent", "restore", directory, subject, "--empty")
    return _loss("deleted", "", volumes, one_line(message), restore, empty)


def _without_node(
    locations: Locations, service: SwarmService, own: Sequence[VolumeFacts], directory: str
) -> DataProblem | None:
    # A restore may have brought back its volumes, but not a bind mount that has no backup.
    lost = [each for each in own if each.status == "lost"]
    location = lost[0].location if lost else locations.location_of_service(service)
    statuses, wrong = {each.status for each in own}, locations.wrong_nodes(service)
    if location is None or not ("lost" in statuses or ("down" in statuses and not wrong)):
        return None
    volumes = tuple(each.name for each in lost or own if each.location)
    nodes = locations.swarm.nodes
    targets = [node.name for node in wrong.values() if node.state == "ready"]
    targets += [*pins.suitable_nodes([service], nodes), *pins.suitable_nodes([], nodes)]
    restore = ""
    if targets and any(locations.has_backup(volume, location) for volume in volumes):
        restore = shell_command(
            "nodeagent", "restore", directory, service.name, "--node", targets[0]
        )
    message = f"service {service.name} has {_names(volumes)} on {location.node}, which is"
    if "lost" not in statuses:
        notes = [f"if {location.node} is destroyed, restore its last backup: {restore}"]
        notes = notes if restore else []
        return DataProblem("down", service.name, volumes, f"{message} down", notes=tuple(notes))
    message += " lost"
    if wrong and targets:
        message += f", and runs on another copy on {targets[0]}"
    empty = shell_command("nodeagent", "restore", directory, service.name, "--empty")
    return _loss("lost", service.name, volumes, message, restore, empty)


def _lost_without_service(
    locations: Locations, volume: VolumeFacts, directory: str
) -> Iterator[DataProblem]:
    """Yield a warning if the volume of a removed stack can still be restored."""
    location, targets = volume.location, pins.suitable_nodes([], locations.swarm.nodes)
    if location and targets and locations.has_backup(volume.name, location):
        subject = f"volume/{volume.name}"
        message = one_line(
            f"{volume.name} has no service, and was on {location.node}, which is lost"
        )
        restore = shell_command("nodeagent", "restore", directory, subject, "--node", targets[0])
        empty = shell_command("nodeagent", "restore", directory, subject, "--empty")
        yield _loss("unused-lost", "", (volume.name,), message, restore, empty)


def _loss(
    kind: ProblemKind,
    service: str,
    volumes: tuple[str, ...],
    message: str,
    restore: str,
    empty: str,
) -> DataProblem:
    """Return a problem with its two ways out; `restore` is "" if there is no backup."""
    note = f"to continue without that data: {empty}"
    if not restore:
        return DataProblem(kind, service, volumes, message, notes=("it has no backup", note))
    fix = (restarts(restore, place=LAPTOP),)
    return DataProblem(kind, service, volumes, message, fix=fix, notes=(note,))


# -- Other copies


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
    wants_tasks = service.replicas and not jobs.is_left_alone(locations.swarm, service)
    if not wrong and not (unmet and wants_tasks):
        return None
    volumes = tuple(wrong or filter(locations.is_recorded, locations.volumes_of(service)))
    last = locations.location_of(volumes[0])
    live = _names([node.name for node in locations.nodes_of(volumes[0])])
    live = live or (last.node if last else "")
    stray_node = wrong.get(volumes[0])
    notes = []
    message = f"service {name} cannot run on {live}, which has {_names(volumes)}"
    if stray_node is not None:
        message = f"service {name} uses a stray copy of {_names(volumes)} on {stray_node.name}; "
        message += f"its data is on {live}"
        notes.append(_how_to_keep_copy(locations, service, volumes, stray_node))
    if home is None:
        return DataProblem("wrong-copy", name, volumes, message, notes=tuple(notes))
    if home.state == "down":
        target = stray_node.name if stray_node else "NODE"
        restore = shell_command("nodeagent", "restore", directory, name, "--node", target)
        notes.append(f"if {home.name} is destroyed, restore its last backup instead: {restore}")
    pin = location_constraint(volumes[0])
    notes.insert(0, pins.stack_file_advice(name, [each.text for each in unmet], pin))
    commands = pins.commands_to_gather(service, unmet, pin)
    if jobs.is_left_alone(locations.swarm, service):
        commands = []
    fix = tuple(restarts(each, place=A_SERVER, updates_service=True) for each in commands)
    return DataProblem("wrong-copy", name, volumes, message, fix=fix, notes=tuple(notes))


def _how_to_keep_copy(
    locations: Locations, service: SwarmService, volumes: Sequence[str], node: SwarmNode
) -> str:
    add = label_command("add", volumes, node)
    if len(locations.users[volumes[0]]) > 1 or service.replicas > 1:
        return f"if {node.name} is meant to have a copy of its own: {add}"
    removals = [label_command("rm", volumes, each) for each in locations.nodes_of(volumes[0])]
    return f"to keep that copy as the live one instead: {' && '.join([add, *removals])}"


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
    return DataProblem("ambiguous", service.name, volumes, message, notes=tuple(notes))


def command_to_remove_copy(volume: str) -> str:
    """Return a command line that removes a node's copy, with the ended tasks that still have it."""
    filters = ("-f", f"volume={volume}", "-f", "label=com.docker.swarm.task")
    tasks = shell_command("docker", "ps", "-aq", *filters)
    return f"{tasks} | xargs -r docker rm; {shell_command('docker', 'volume', 'rm', volume)}"


def _strays(locations: Locations, volume: str) -> Iterator[DataProblem]:
    """Yield stray copies only while the live copy is available: they may be all that is left."""
    homes = locations.nodes_of(volume)
    if not homes or not all(volume in (locations.reported_volumes(each) or ()) for each in homes):
        return
    command = command_to_remove_copy(volume)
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
    return shell_command(*words, node.reference if node.state == "ready" else node.id)


def _names(names: Sequence[str]) -> str:
    return one_line(" and ".join(names))

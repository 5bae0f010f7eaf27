"""The texts with which `deploy` explains its decisions about data, and the fixes that it prints."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from nodeagent.core import paths
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.complete.anonymous_volumes import how_to_keep
from nodeagent.laptop.deploy.data.switches import StoppedData, Switch
from nodeagent.laptop.deploy.refusal import FREE_SPACE, describe_full_disk
from nodeagent.laptop.deploy.specs import MANAGER_CONSTRAINT, mounts_engine_socket
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.shared.backups import restore_advice
from nodeagent.shared.disruption import describe_stopped
from nodeagent.shared.records.directory_records import DirectoryDisk
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.volumes import carry_advice, pins, problems
from nodeagent.shared.volumes.judge import VolumeFacts
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import (
    CONCURRENT_LABEL,
    is_cleared_at_boot,
    tasks_per_node,
    volume_name,
)
from nodeagent.shared.volumes.sharing import SharingGroup
from nodeagent.shared.volumes.writers import Conflict, ContainerWriter, ServiceWriter

SWITCH_OPTION = "--switch-data"


@frozen_dataclass
class VolumeRefusal:
    """Why a service cannot be deployed."""

    service: SwarmService
    message: str
    advice: Sequence[Line] = ()


@frozen_dataclass
class VolumeAdvice:
    """The texts for one command."""

    locations: Locations
    directory: ClusterDirectory
    command: Sequence[str]  # as it was typed
    is_rollback: bool = False

    # -- Placement

    def on_other_node(
        self,
        service: SwarmService,
        members: Sequence[SwarmService],
        volume: VolumeFacts,
        homes: Sequence[SwarmNode],
        targets: Sequence[SwarmNode],
    ) -> VolumeRefusal:
        """`members` have to run on one node, and `targets` are the nodes that would suit them."""
        if not homes:  # a restore has yet to choose its node
            return VolumeRefusal(service, f"{_subject(volume)} is not on any node yet")
        service = max([service, *members], key=lambda s: bool(pins.unmet_constraints(s, homes[0])))
        unmet = [each.text for each in pins.unmet_constraints(service, homes[0])]
        if unmet == [MANAGER_CONSTRAINT] and mounts_engine_socket(service):
            reason = "but it mounts Docker's socket, and only a manager can list the services"
            advice: list[Line] = [
                "If a worker's socket will do, write the constraint `node.role == worker`."
            ]
        elif unmet:
            reason = f"which the constraint {' and '.join(unmet)} excludes"
            advice = ["Remove that constraint, because deploy pins the service."]
        else:
            others = "its other volumes" if len(members) == 1 else "what it shares with others"
            reason, advice = f"but not {others}", []
        if targets and volume.location:
            subject = volume.users[0].name if volume.users else f"volume/{volume.name}"
            advice.append(f"{'Or move' if advice else 'Move'} the data first:")
            move = shell_command("nodeagent", "move", self.directory.path, subject, targets[0].name)
            advice.append(Fix(move))
        return VolumeRefusal(service, f"{_subject(volume)} is on {homes[0].name}, {reason}", advice)

    def ambiguous(self, service: SwarmService, volume: VolumeFacts) -> VolumeRefusal:
        names = " and ".join(sorted(node.name for node in volume.homes))
        advice: list[Line] = []
        for node in volume.homes[: pins.MAX_CHOICES]:
            advice += [f"If it is on {node.name}:", self._label_command([volume.name], node)]
        if volume.name.startswith("/"):
            advice.append("If the service only reads these files, mount them with `:ro`.")
        message = f"{names} each have a copy of {volume.name}"
        return VolumeRefusal(
            service, f"{message}, and it is not known which is the live one", advice
        )

    def unknown_files(
        self,
        service: SwarmService,
        volume: VolumeFacts,
        silent: SwarmNode,
        others: Sequence[SwarmNode],
    ) -> VolumeRefusal:
        message = f"{silent.name} does not answer, and may have the files of {volume.name}"
        advice: list[Line] = [f"Start {silent.name}, and deploy again."]
        if others:
            advice.append(f"Or, to start without any files on {others[0].name}:")
            advice.append(self._label_command([volume.name], others[0]))
        return VolumeRefusal(service, message, advice)

    def no_node(
        self, members: Sequence[SwarmService], source: str, own_nodes: Sequence[Sequence[SwarmNode]]
    ) -> VolumeRefusal:
        """`own_nodes` are those that each member's constraints allow, if the source has data."""
        names = " and ".join(each.name for each in members)
        message = f"no ready, active node meets the constraints of {names}"
        advice: list[Line] = []
        if len(own_nodes) > 1 and all(len(nodes) == 1 for nodes in own_nodes):
            advice.append("If each of these services is meant to have its own copy:")
            commands = [self._label_command([source], nodes[0]) for nodes in own_nodes]
            advice += dict.fromkeys(commands)
        return VolumeRefusal(members[0], f"{message}, and one is needed for {source}", advice)

    def too_few_copies(
        self,
        service: SwarmService,
        volumes: Sequence[VolumeFacts],
        homes: Sequence[SwarmNode],
        others: Sequence[SwarmNode],
    ) -> VolumeRefusal:
        limit, names = tasks_per_node(service), " and ".join(node.name for node in homes)
        missing = -(-service.replicas // limit) - len(homes)
        advice: list[Line] = [f"Write `replicas: {limit * len(homes)}`."]
        if len(others) >= missing:
            advice.append("Or give the other replicas their own copies, which start empty:")
            for node in (*homes, *others[:missing]):
                advice.append(self._label_command([each.name for each in volumes], node))
        message = f"{_subject(volumes[0])} is only on {names}"
        return VolumeRefusal(
            service, f"{message}, so not all {service.replicas} replicas can run", advice
        )

    def cannot_share(self, service: SwarmService, source: str) -> VolumeRefusal:
        message = f"it shares {source} with others, but its replicas cannot all run on one node"
        advice = f"Write `replicas: {tasks_per_node(service)}`; or make the other services global."
        return VolumeRefusal(service, message, [advice])

    def missing_path(
        self, service: SwarmService, path: str, nodes: Sequence[SwarmNode]
    ) -> VolumeRefusal:
        message = f"it mounts {path}, which no node has"
        if len(nodes) < len(self.locations.swarm.nodes):
            message = f"it has to run on {_any_of(nodes)}, but does not find {path} there"
        if is_cleared_at_boot(path):
            advice: list[Line] = [
                "A Swarm does not create that directory, and each reboot would remove it. Mount a "
                "named volume in its place, in every service that uses it."
            ]
        else:
            advice = ["Copy the files there. Or, for an empty directory:"]
            advice.append(self._mkdir(nodes[0], path))
        return VolumeRefusal(service, message, advice)

    def missing_image(
        self, service: SwarmService, nodes: Sequence[SwarmNode], full_disks: Mapping[str, str]
    ) -> VolumeRefusal:
        image = service.template.image
        for node in nodes:
            if node.name in full_disks:
                message = describe_full_disk(image, node.name, full_disks[node.name])
                return VolumeRefusal(service, message, [FREE_SPACE])
        message = f"its image {image} cannot be pulled, and is not on {_any_of(nodes)}"
        return VolumeRefusal(service, message, ["Push it to a registry, or load it on that node."])

    def together(self, members: Sequence[SwarmService], source: str, node: SwarmNode) -> str:
        names = " and ".join(each.name for each in members)
        return f"All tasks of {names} run on {node.name}, because they share {source}."

    def kept_away(self, service: SwarmService, lacked: Mapping[str, str]) -> str:
        """`lacked` has the path that each node lacks."""
        nodes, path = ", ".join(sorted(lacked)), min(lacked.values())
        return f"{service.name} does not run on the nodes without the files of {path}: {nodes}."

    def split_group(self, group: SharingGroup) -> str:
        names = " and ".join(each.name for each in group.services)
        return (
            f"Warning: {names} stay on different nodes with their data, so they do not share "
            f"{group.sources[0]}."
        )

    def split_volume(self, service: SwarmService, name: str, nodes: Sequence[SwarmNode]) -> str:
        names = " and ".join(sorted(node.name for node in nodes))
        return (
            f"Warning: {name} stays split over {names}, so the tasks of {service.name} do not "
            "all see the same files."
        )

    def unused_files(self, path: str, home: SwarmNode, others: Sequence[SwarmNode]) -> str:
        names = " and ".join(sorted(node.name for node in others))
        return f"Warning: {path} stays on {home.name}; the files in it on {names} are not used."

    # -- Other data

    def switches(self, found: Sequence[Switch]) -> Iterator[VolumeRefusal]:
        """The command comes once, since a deployment is refused until it names all services."""
        keys = dict.fromkeys(_key(each.service) for each in found)
        command = [*self.command, *(word for key in keys for word in (SWITCH_OPTION, key))]
        for switch in found:
            advice: list[Line] = [self._how_to_keep(switch)]
            if switch is found[-1]:
                advice += ["Or, to start without that data:", Fix(shell_command(*command))]
            yield VolumeRefusal(switch.service, f"it would {_describe_switch(switch)}", advice)

    def allowed_switch(self, switch: Switch) -> str:
        fate = "is lost" if switch.before.is_anonymous else "stays where it is"
        return f"{switch.service.name} will {_describe_switch(switch)}. That data {fate}."

    def _how_to_keep(self, switch: Switch) -> str:
        before, after, path = switch.before, switch.after, switch.before.path
        if switch.unasked:
            return f"To keep its data, make {switch.unasked} reachable, as in machines.txt."
        if self.is_rollback:
            return "To keep its data, deploy the file of that release with the present volumes."
        if before.is_anonymous:
            edit = f"{how_to_keep(path)}, instead of any other mount there"
            return f"To keep its data, {edit}. It is carried over if the service has one task."
        if switch.path != path and after:
            edit = f"remove the mount at {switch.path}"
            if after.source == volume_name(switch.service.name, switch.path):
                edit = f"move its files out of {switch.path}, where the image now has a volume"
        elif before.kind == "bind":
            item = f"{before.source}:{path}".replace("$", "$$")
            edit = f"write `- {item}` in its volumes"
        elif after and after.kind == "volume" and _is_in_file(switch.service, after):
            edit = f"write `name: {before.source}` in the definition of its volume at {after.path}"
        else:
            edit = how_to_keep(path, before.source)
        return f"To keep its data, {edit}; or add the file that you have left out."

    def stopped_data(self, found: StoppedData) -> VolumeRefusal:
        places = dict.fromkeys(each.anonymous_place for each in found.entries)
        message = f"it has data {' and '.join(places)}, and would start without that data"
        advice = _how_to_save(found.entries)
        if found.can_switch:
            command = shell_command(*self.command, SWITCH_OPTION, _key(found.service))
            sentence = "To start on that data, and delete what its running task has written:"
            advice = [sentence, Fix(command), *advice]
        else:
            data = found.entries[0]
            edit = how_to_keep(found.path, carry_advice.saved_name(data, data.anonymous[0]))
            advice.append(f"To start on a volume that you have kept, {edit}.")
        return VolumeRefusal(found.service, message, advice)

    def lost_by_removal(
        self, service: SwarmService, path: str, stopped: Sequence[LocalData]
    ) -> list[Line]:
        """Return the reason and the advice, for a command that would remove a service."""
        if stopped:
            return [describe_stopped(stopped), *_how_to_save(stopped)]
        command = shell_command(
            "nodeagent", "ssh", self.directory.path, "--", "docker", "service", "rm", service.name
        )
        return [
            f"Docker would delete the data of {service.name} in its anonymous volume at {path}",
            "To keep it in a named volume, first deploy the stack with that service once more.",
            "Or, to delete it:",
            Fix(command),
        ]

    # -- Lost data and unfinished work

    def unfinished_restore(self, service: SwarmService, restore: VolumeRestore) -> VolumeRefusal:
        swarm, path = self.locations.swarm, self._path
        work = f"the {'move' if restore.is_move else 'restore'} of {' and '.join(restore.names)}"
        fix = restore_advice.fix(
            restore, swarm.services, swarm.nodes, self.locations.restores, path
        )
        advice: list[Line] = ["To finish it:", Fix(fix)]
        if restore.state == "waiting" and restore.services:
            empty = shell_command("nodeagent", "restore", path, restore.services[0], "--empty")
            advice += ["Or, to continue without that data:", Fix(empty)]
        elif restore.command:
            advice = ["To follow it:", Fix(shell_command(*restore.command))]
            advice += restore_advice.how_to_cancel(restore, path)
        return VolumeRefusal(service, f"{work} has not finished", advice)

    def held(self, service: SwarmService) -> VolumeRefusal:
        restore = shell_command("nodeagent", "restore", self._path, service.name)
        advice: list[Line] = ["To restore them:", Fix(restore)]
        advice += ["Or, to continue without that data:", Fix(f"{restore} --empty")]
        return VolumeRefusal(service, "the restore of its volumes has not finished", advice)

    def deleted(self, service: SwarmService, volumes: Sequence[VolumeFacts]) -> VolumeRefusal:
        users = volumes[0].users
        subject = users[0].name if users else f"volume/{volumes[0].name}"
        problem = problems.describe_deleted(self.locations, volumes, subject, self._path)
        advice: list[Line] = ["It has no backup."]
        if problem.fix:
            advice = ["To restore its last backup:", Fix(problem.fix[0].command)]
        empty = shell_command("nodeagent", "restore", self._path, subject, "--empty")
        advice += ["To continue without that data:", Fix(empty)]
        return VolumeRefusal(service, f"its data is lost: {problem.message}", advice)

    def deleted_directory(
        self, service: SwarmService, volume: VolumeFacts, path: str
    ) -> VolumeRefusal:
        node = volume.homes[0]
        advice: list[Line] = ["If it is on a disk that is not mounted, mount that disk."]
        if volume.location and self.locations.has_backup(volume.name, volume.location):
            restore = shell_command("nodeagent", "restore", self._path, volume.users[0].name)
            advice += ["To restore its last backup:", Fix(restore)]
        advice += ["To continue without that data:", self._mkdir(node, path)]
        return VolumeRefusal(service, f"its data is lost: {node.name} no longer has {path}", advice)

    def absent_disk(
        self, service: SwarmService, name: str, node: SwarmNode, disk: DirectoryDisk
    ) -> VolumeRefusal:
        """A disk without sources is known only from fstab."""
        ssh = shell_command("nodeagent", "ssh", self.directory.path, node.name, "--")
        advice: list[Line] = ["Mount that disk, and deploy again."]
        if mount := problems.mount_command(disk):
            advice = ["Attach that disk, mount it, and deploy again:", Fix(f"{ssh} {mount}")]
        if disk.sources:
            advice.append("If it is lost or was replaced:")
            advice.append(Fix(f"{ssh} {shell_command('rm', str(disk.file))}"))
        else:
            advice.append(f"If it is no longer needed, remove it from {paths.FSTAB} there.")
        return VolumeRefusal(
            service, f"it cannot use {name} on {node.name}: {disk.problem}", advice
        )

    def stray_copy(self, service: SwarmService, message: str) -> VolumeRefusal:
        diagnose = shell_command("nodeagent", "diagnose", self.directory.path, service.name)
        advice: list[Line] = ["To see how to choose the copy to keep:", Fix(diagnose)]
        return VolumeRefusal(service, message, advice)

    # -- Writers

    def conflict(self, conflict: Conflict, volume: str, *, is_left_over: bool) -> VolumeRefusal:
        nodes = [node for node in self.locations.swarm.nodes if node.id in conflict.node_ids]
        place = f"{volume} on {min(node.name for node in nodes)}"
        message = f"it would write to {place} at the same time as {conflict.other}"
        advice = list(self._how_to_stop(conflict, volume))
        if is_left_over:
            advice = ["That service is no longer in the file. To remove it first:"]
            advice.append(Fix(shell_command(*self.command, "--prune")))
        advice.append(
            f"If both can safely write to it, give the service the label {CONCURRENT_LABEL}=true."
        )
        return VolumeRefusal(conflict.writer.service, message, advice)

    def writer_is_down(self, writer: ServiceWriter, volume: VolumeFacts) -> VolumeRefusal:
        node = volume.homes[0].name
        message = f"the service that has {volume.name} cannot be stopped, because {node} is down"
        advice = [f"Start {node}, or remove it if it is destroyed, and deploy again."]
        return VolumeRefusal(writer.service, message, advice)

    def _how_to_stop(self, conflict: Conflict, volume: str) -> Iterator[Line]:
        other, ssh = conflict.other, shell_command("nodeagent", "ssh", self.directory.path)
        what = "another path" if volume.startswith("/") else "a volume with another name"
        yield f"If this stack is meant to have its own data, give it {what}."
        if isinstance(other, ContainerWriter):
            ssh = shell_command("nodeagent", "ssh", self.directory.path, other.node.name)
        yield f"If it is meant to take over that data, first stop {other}:"
        yield from (Fix(f"{ssh} -- {command}") for command in problems.stop_commands(other))

    # -- Commands

    def _label_command(self, volumes: Sequence[str], node: SwarmNode) -> Fix:
        command = problems.label_command("add", volumes, node)
        return Fix(f"{shell_command('nodeagent', 'ssh', self.directory.path)} -- {command}")

    def _mkdir(self, node: SwarmNode, path: str) -> Fix:
        command = shell_command(
            "nodeagent", "ssh", self.directory.path, node.name, "--", "mkdir", "-p", path
        )
        return Fix(command)

    @property
    def _path(self) -> str:
        return str(self.directory.path)


def _how_to_save(stopped: Sequence[LocalData]) -> list[Line]:
    return [
        "To keep that data in a named volume, run these in order, and try again:",
        *carry_advice.save_commands(stopped),
        *carry_advice.delete_advice(stopped),
    ]


def _subject(volume: VolumeFacts) -> str:
    return f"its {'directory' if volume.name.startswith('/') else 'volume'} {volume.name}"


def _any_of(nodes: Sequence[SwarmNode]) -> str:
    return " or ".join(node.name for node in nodes[: pins.MAX_CHOICES])


def _key(service: SwarmService) -> str:
    return service.name.removeprefix(f"{service.stack}_")


def _is_in_file(service: SwarmService, mount: Mount) -> bool:
    return mount.source not in ("", volume_name(service.name, mount.path))


def _describe_switch(switch: Switch) -> str:
    before, after = switch.before, switch.after
    old = "its anonymous volume" if before.is_anonymous else _describe_mount(before)
    new = _describe_mount(after) if after and after.source else "no lasting volume"
    return f"have {new} at {switch.path}, instead of the data in {old}"


def _describe_mount(mount: Mount) -> str:
    if mount.kind == "bind":
        return mount.source
    return f"the volume {mount.source}" + f"/{mount.subpath}" * bool(mount.subpath)

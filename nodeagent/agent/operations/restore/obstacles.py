"""Refuses a move or a restore of a directory that is not its services' alone, before any change.

Only a node knows what a path really is, so the command asks each node of the plan through Consul.
volumes/location/ownership.py has the rules, which the node's job applies again before each swap.
"""

from __future__ import annotations

import contextlib
import posixpath
import secrets
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.core import json_records, paths
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import exact_time
from nodeagent.core.redaction import safe_line
from nodeagent.machine import polling
from nodeagent.machine.model import ABSENT, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.backups.choice import Selection
from nodeagent.shared.backups.restore_advice import subject_of
from nodeagent.shared.records.directory_records import (
    DirectoryCheck,
    Obstacle,
    OtherUse,
    Replacement,
    Role,
)
from nodeagent.shared.records.volume_records import CHECKS_FORMAT, VolumeRestore, location_label
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import device_of

ANSWER_TIMEOUT_S = 60.0
POLL_S = 0.2
STALE_S = 600.0  # an older question was left by a command that was killed


@frozen_dataclass
class DirectoryChecks:
    """The checks of one command. Its methods raise RefusedError and HostError."""

    host: Host
    records: ClusterRecords
    swarm: SwarmListing
    directory: str  # the cluster directory's name, for the commands in messages
    request: RestoreRequest | None = None  # None: the command is a move

    def run(self, restore: VolumeRestore) -> list[str]:
        """Return the plan's lines about the files that the target has there now."""
        locations = self.records.locations(self.swarm)
        asked = {
            node: _replacement(restore, role, locations, node) for node, role in _roles(restore)
        }
        if any(map(_has_directories, asked.values())):
            self._refuse_earlier_releases(asked)
        elif self.records.outdated(*asked, needed=CHECKS_FORMAT) or not any(
            _may_have_other_users(asked[node], locations, node) for node in asked
        ):
            return []
        answers = self._ask(asked)
        for node, answer in answers.items():
            for obstacle in answer.obstacles:
                if obstacle.name in restore.names:
                    raise RefusedError([*self._refusal(restore, node, obstacle)])
        has_files = answers[restore.node].with_files if restore.relocates else ()
        kept = [name for name in restore.names if name in has_files]
        silent = [node for node, answer in answers.items() if not answer.is_answered]
        return [
            *(one_line(f"{restore.node} has other files in {it}. They are kept.") for it in kept),
            *(f"{node} has not answered, and checks its directories later." for node in silent),
        ]

    # -- Asking

    def _refuse_earlier_releases(self, asked: Mapping[str, Replacement]) -> None:
        if old := self.records.outdated(*asked, needed=CHECKS_FORMAT):
            push = shell_command("nodeagent", "push", self.directory, "--upgrade")
            raise RefusedError(
                [
                    f"{old[0]} has an earlier release, which does not check what else is in a "
                    f"directory before it replaces it. Upgrade it first:",
                    Fix(push),
                ]
            )

    def _ask(self, asked: Mapping[str, Replacement]) -> dict[str, DirectoryCheck]:
        consul, now, check_id = self.host.consul, self.host.clock.now(), secrets.token_hex(4)
        keys = {node: self.records.keys.directory_checks(node) + check_id for node in asked}
        questions = [
            Op("set", keys[node], json_records.dump(DirectoryCheck(replacement, now)))
            for node, replacement in asked.items()
        ]
        consul.transact(*questions, Op("set", self.records.keys.directories_news, check_id))
        try:
            return {node: self._answer(node, key, asked[node]) for node, key in keys.items()}
        finally:
            with contextlib.suppress(HostError):
                stale = [key for node in asked for key in self._stale_keys(node, now)]
                consul.transact(*(Op("delete", key) for key in [*keys.values(), *stale[:20]]))

    def _answer(self, node: str, key: str, replacement: Replacement) -> DirectoryCheck:
        """A node with a full disk does not answer, but its data must be able to leave."""
        for _ in polling.attempts(self.host.clock, interval_s=POLL_S, timeout_s=ANSWER_TIMEOUT_S):
            text = self.host.consul.get(key).get(key, ABSENT).value
            check = json_records.parse(DirectoryCheck, text)
            if check and check.error:
                raise HostError("check the directories of", node, safe_line(check.error))
            if check and check.is_answered:
                return check
        return DirectoryCheck(replacement, 0)

    def _stale_keys(self, node: str, now: float) -> Iterator[str]:
        for key, entry in self.records.entries.items():
            if key.startswith(self.records.keys.directory_checks(node)):
                check = json_records.parse(DirectoryCheck, entry.value)
                if check is None or abs(now - check.asked_at) > STALE_S:
                    yield key

    # -- Advice

    def _refusal(self, restore: VolumeRestore, node: str, obstacle: Obstacle) -> Iterator[Line]:
        name, is_other_data = obstacle.name, node == restore.node and restore.relocates
        reason = safe_line(obstacle.reason)
        yield one_line(
            f"nothing was changed, because {name} on {node} cannot be replaced: {reason}."
        )
        if obstacle.kind == "disk":
            yield "Mount that disk and run this again, or choose another node."
            yield f"If the disk is lost, remove it from {paths.FSTAB}, and see nodeagent diagnose."
        elif obstacle.kind == "spelling" and obstacle.respelled:
            old, new = safe_line(obstacle.spelled), safe_line(obstacle.respelled)
            yield (
                f"Give these files one name: in the stack file, replace {old} with {new}, and "
                "deploy it. Then run this again."
            )
        elif obstacle.kind == "used" and not name.startswith("/"):
            yield "Remove that use" + ", or choose another node" * is_other_data + "."
        else:
            if is_other_data:
                yield "Choose another node, or give the data a directory of its own:"
            elif obstacle.kind == "used":
                yield "Remove that use, or give the data a directory of its own:"
            elif obstacle.kind == "record":
                path = safe_line(obstacle.spelled)
                forget = ("docker", "node", "update", "--label-rm", location_label(path), node)
                yield f"If no stack will mount {path} again, run this first:"
                yield Fix(shell_command("nodeagent", "ssh", self.directory, "--", *forget))
                yield "Otherwise, give the data a directory of its own:"
            else:
                yield "Give the data a directory of its own, which leaves this one as it is:"
            yield from self._way_to_own_directory(restore, obstacle, node)

    def _way_to_own_directory(
        self, restore: VolumeRestore, obstacle: Obstacle, node: str
    ) -> Iterator[Line]:
        """A restore under another name replaces nothing. A move continues from there."""
        name, request = obstacle.name, self.request
        services = backup_volumes.users(self.swarm.by_name, [name])
        services = [each for each in services if each.name in restore.services]
        home = restore.node if request else restore.source
        new = _own_name(obstacle, services, is_on_home=node == home)
        stored = next(each.stored_name for each in restore.volumes if each.name == name)
        copy = RestoreRequest("volume", stored, self.directory, node=home, new_name=new)
        if scaled := [f"{each.name}=0" for each in services if each.is_replicated]:
            scale = ("docker", "service", "scale", "--detach", *scaled)
            yield Fix(shell_command("nodeagent", "ssh", self.directory, "--", *scale))
        if request is None:
            yield Fix(shell_command(*copy.command, "--backup-first"))
        else:
            yield from _restores_beside(restore, request, copy, name)
        if services:
            keys = [each.name.removeprefix(f"{each.stack}_") for each in services]
            options = shell_command(*(word for key in keys for word in ("--switch-data", key)))
            kind = "" if name.startswith("/") else "the volume "
            yield one_line(
                f"In the stack file, replace {kind}{name} with {new}, and deploy it with {options}."
            )
        if request is None:
            subject = subject_of(restore) if services else f"volume/{new}"
            yield "Then move it:"
            yield Fix(shell_command("nodeagent", "move", self.directory, subject, restore.node))


def _restores_beside(
    restore: VolumeRestore, request: RestoreRequest, copy: RestoreRequest, name: str
) -> Iterator[Line]:
    """Yield the commands that restore the backup which the plan has chosen, and the rest."""
    backup = next(each.backup for each in restore.volumes if each.name == name)
    assert backup is not None
    selection = Selection(exact_time(backup.taken_at), (backup.repository,))
    yield Fix(shell_command(*replace(copy, selection=selection).whole_command))
    if restore.names != [name]:
        yield Fix(shell_command(*replace(request, keep=(*request.keep, name)).whole_command))
    elif restore.is_awaited and restore.services:
        empty = ("nodeagent", "restore", request.directory, restore.services[0], "--empty")
        yield Fix(shell_command(*empty))


def _own_name(obstacle: Obstacle, services: Sequence[SwarmService], *, is_on_home: bool) -> str:
    """Suggest a path. The data of a mount point stays on its disk."""
    base = posixpath.basename(obstacle.name)
    own = f"{services[0].name}-{base}" if services else f"restored-{base}"
    is_on_disk = obstacle.kind == "mount point" and is_on_home and obstacle.name.startswith("/")
    return posixpath.join(obstacle.name if is_on_disk else "/srv", own)


def _roles(restore: VolumeRestore) -> Iterator[tuple[str, Role]]:
    if restore.changes_node:
        yield restore.source, "source"
    yield restore.node, "target" if restore.relocates else "in place"


def _has_directories(replacement: Replacement) -> bool:
    return bool(replacement.devices) or any(name.startswith("/") for name in replacement.names)


def _may_have_other_users(replacement: Replacement, locations: Locations, node_name: str) -> bool:
    """Whether a node's report gives a reason to ask it about volumes that Docker keeps."""
    node = locations.swarm.ready_node(node_name)
    report = locations.report_of(node) if node else None
    if report is None:
        return False
    used = {source for container in report.containers for source in container.sources}
    used.update(report.aliases.values(), report.names if replacement.role == "target" else ())
    return not used.isdisjoint(replacement.names)


def _replacement(
    restore: VolumeRestore, role: Role, locations: Locations, node_name: str
) -> Replacement:
    devices = {it.name: device_of(Mount(it.mount).driver_options) for it in restore.volumes}
    devices = {name: path for name, path in devices.items() if path}
    node = locations.swarm.ready_node(node_name)
    if report := locations.report_of(node) if node else None:
        devices |= {name: path for name, path in report.devices.items() if name in restore.names}
    others = _other_uses(restore, locations, node) if node else ()
    return Replacement(tuple(restore.names), role, restore.services, devices, tuple(others))


def _other_uses(
    restore: VolumeRestore, locations: Locations, node: SwarmNode
) -> Iterator[OtherUse]:
    """Yield what belongs on a node, even if no container shows it at the moment."""
    swarm = locations.swarm
    for service in swarm.services:
        has_run_here = any(task.node_id == node.id for task in swarm.all_tasks_of(service))
        location = locations.location_of_service(service)
        is_here = location.swarm_id == node.id if location else has_run_here
        is_confined = pins.suitable_nodes([service], swarm.nodes) == [node.name]
        if service.name not in restore.services and (is_here or is_confined):
            for mount in (each for each in service.template.mounts if each.source):
                yield OtherUse(mount.data_name or "/", service.name, mount.is_read_only)
    for name in locations.volumes:
        is_unused = name not in locations.mounted_by and name not in restore.names
        if is_unused and node in locations.nodes_of(name):
            yield OtherUse(name)

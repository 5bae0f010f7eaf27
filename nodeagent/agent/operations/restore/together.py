"""Keeps the volumes of each service on one node, whichever of them a restore leaves out.

A task can run on only one node, and would get an empty copy of any volume that is elsewhere.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from nodeagent.agent.operations.restore.volume_plan import RestoreRequest, VolumePlanner
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.backups.restore_advice import subject_of
from nodeagent.shared.records.volume_records import VolumeRestore
from nodeagent.shared.volumes.companions import with_companions


def checked(planner: VolumePlanner, restores: Sequence[VolumeRestore]) -> list[VolumeRestore]:
    """Return the restores with the volumes that they give up; raises RefusedError.

    Only a volume that the user has named with --keep, and whose node is unreachable, is given up.
    """
    request, result = planner.request, []
    planned = {name: each.node for each in restores for name in each.names}
    for restore in restores:
        left = _left_behind(planner, restore, planned)
        commands: list[Sequence[str]]
        for volume, node in left.items():
            if volume in planned:
                commands = [replace(request, node=restore.node).whole_command]
            elif not planner.locations.is_unreachable(volume):
                commands = _restore_in_place(request, restore, restores, node)
            elif volume not in request.keep:
                commands = [_restore_with_lost(request, restore, volume, left).whole_command]
            else:
                continue
            lines: list[Line] = [
                f"nothing was changed, because {volume} would be on {node}, and {restore.names[0]} "
                f"on {restore.node}, although one service needs both. Run instead:",
                *(Fix(shell_command(*command)) for command in commands),
            ]
            raise RefusedError(lines)
        result.append(replace(restore, abandons=tuple(left)))
    return result


def _left_behind(
    planner: VolumePlanner, restore: VolumeRestore, planned: dict[str, str]
) -> dict[str, str]:
    """Return the other volumes of a restore's services that end up elsewhere, with their nodes."""
    if all(planner.recorded_node(name) == restore.node for name in restore.names):
        return {}
    locations, left = planner.locations, {}
    users = backup_volumes.users(planner.services, restore.names)
    users = [each for each in users if not locations.has_own_copies(each, restore.names)]
    if planner.leaves_node(restore):
        users = with_companions(locations, users)
    for volume in sorted({name for each in users for name in locations.volumes_of(each)}):
        node = planned.get(volume) or planner.recorded_node(volume)
        if not node and not locations.is_recorded(volume):
            copies = [each.name for each in locations.nodes_with_copy(volume)]
            node = restore.source if restore.source in copies or volume.startswith("/") else ""
        if node not in ("", restore.node):
            left[volume] = node
    return left


def _restore_with_lost(
    request: RestoreRequest, restore: VolumeRestore, volume: str, left: Collection[str]
) -> RestoreRequest:
    """Return the request that restores an unreachable volume too, or else gives it up."""
    if request.new_name:
        return replace(request, node=restore.node, keep=(*request.keep, *left))
    if not request.node:
        return replace(request, node=restore.node)
    if request.kind == "volume" and restore.services:
        return request.part_for(restore)
    return replace(request, keep=(*request.keep, volume))  # it has no backup


def _restore_in_place(
    request: RestoreRequest, restore: VolumeRestore, batch: Sequence[VolumeRestore], home: str
) -> list[Sequence[str]]:
    """Return the commands that restore beside the volumes on `home`, and then move them all."""
    if len(batch) == 1:
        in_place = replace(request, node=home)
    elif request.node:
        in_place = replace(request, node="")
    else:
        in_place = replace(request.part_for(restore), node=home)
    commands: list[Sequence[str]] = [in_place.whole_command]
    for each in batch if request.node else ():
        commands.append(("nodeagent", "move", request.directory, subject_of(each), request.node))
    return commands

"""Sends the backups that a restore would use, for `restore --download`. It changes nothing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import IO

from nodeagent.agent.operations.restore.volume_plan import RestoreRequest
from nodeagent.core.advice import Fix, Line, Say
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.quantities import format_time
from nodeagent.machine.volumes.download_stream import DownloadHeader
from nodeagent.machine.volumes.snapshot_files import SnapshotPart, find_part, send_archive
from nodeagent.shared.backups.choice import Choice, left_out_lines, option_lines
from nodeagent.shared.backups.storage import Storage
from nodeagent.shared.records.volume_records import VolumeBackup, VolumeRestore
from nodeagent.shared.reports import restore_list


def send(
    request: RestoreRequest,
    choices: Sequence[Choice],
    storage: Storage,
    say: Say,
    output: IO[bytes],
) -> None:
    """Print the plan, and write the stream; raises RefusedError and HostError."""
    restores = [_requested_part(request, each.restore) for each in choices]
    backups = [volume.backup for each in restores for volume in each.volumes if volume.backup]
    by_name = {PurePosixPath(request.path or each.volume).name: each for each in backups}
    if not backups:
        raise RefusedError(f"--keep leaves nothing of {request.name} to download")
    if len(by_name) < len(backups):
        raise _one_at_a_time_error(request, backups)
    say("This downloads from:" if request.path else "This downloads:")
    skipped = [option for each in choices for option in each.skipped]
    for line in (
        *restore_list.plan_lines(restores),
        *left_out_lines(choices),
        *option_lines(skipped, request.command),
    ):
        say(line)
    parts = {name: _find_part(request, storage, backup) for name, backup in by_name.items()}
    if count := sum(len(part.special_files) for part in parts.values()):
        say(f"Pipes, sockets and devices are left out: {count}.")
    DownloadHeader({name: part.size for name, part in parts.items()}).write(output)
    if not request.is_plan:
        send_archive(parts, output)


def _requested_part(request: RestoreRequest, restore: VolumeRestore) -> VolumeRestore:
    """Leave out the volumes that have only decided which backup of a named volume is chosen."""
    if request.kind != "volume":
        return restore
    named = [each for each in restore.volumes if each.name == request.name.rstrip("/")]
    return replace(restore, volumes=tuple(named))


def _one_at_a_time_error(request: RestoreRequest, backups: Sequence[VolumeBackup]) -> RefusedError:
    reason = "--path needs a single volume" if request.path else "some volumes have the same name"
    lines: list[Line] = [f"nothing was downloaded, because {reason}. Download one at a time:"]
    for backup in backups:
        single = replace(request, kind="volume", name=backup.volume)
        if sum(each.volume == backup.volume for each in backups) > 1:
            single = replace(single, selection=replace(request.selection, sources=(backup.node,)))
        if not request.path:
            directory = PurePosixPath(request.download, backup.node, backup.volume.lstrip("/"))
            single = replace(single, download=str(directory.parent))
        lines.append(Fix(shell_command(*single.whole_command)))
    return RefusedError(lines)


def _find_part(request: RestoreRequest, storage: Storage, backup: VolumeBackup) -> SnapshotPart:
    part = find_part(storage.repository(backup.repository), backup.snapshot_id, request.path)
    subject = f"the backup of {backup.volume} from {format_time(backup.taken_at)}"
    if part is None:
        advice = "give the path from the top of the volume, or choose another backup with --at"
        raise RefusedError(one_line(f"{subject} has no {request.path}: {advice}"))
    if part.top.kind not in ("file", "dir"):
        problem = f"in {subject}, {request.path} is a link or a special file"
        raise RefusedError(one_line(f"{problem}: name a file or a directory"))
    return part

"""Adds to an explanation what is known about the mounts, secrets and configs that it concerns."""

from __future__ import annotations

import posixpath
import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import PurePosixPath

from nodeagent.agent.features.service_failures.records import MountSource, printable
from nodeagent.diagnose.service_failures.failed_task.settings_and_remedies import TaskContext
from nodeagent.diagnose.service_failures.failed_task.volume_options import outdated_volumes
from nodeagent.diagnose.service_failures.failure_types import Explanation
from nodeagent.diagnose.service_failures.log_patterns import trouble_in_log
from nodeagent.machine.swarm.services import FileReference, Mount

FULL_PERCENT = 98

_MISSING = ("program-not-found", "program-library-missing", "log-file-missing")
_DENIED = ("log-permission-denied", "program-not-executable")
_NO_SPACE = ("log-no-space", "node-limit-space")
_UNEXPLAINED = ("exit-code", "exit-zero", "health-check-failed", "health-not-ready")
_PROGRAM = re.compile(r'exec: "([^\s"]*/[^\s"]*)')  # runc; without a slash it is looked up in PATH
_NUMERIC_USER = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")


def with_file_details(task: TaskContext, found: Explanation) -> Explanation:
    """Return the explanation with the details that fit its kind."""
    if found.kind not in (*_MISSING, *_DENIED, *_NO_SPACE, *_UNEXPLAINED, "mount-wrong-type"):
        return found
    path = _path_in_question(task, found.kind)
    reasons = list(_reasons_in_mounts(task, found.kind, path))
    evidence = [volume.describe(task.node) for volume in outdated_volumes(task)]
    if found.kind in _DENIED and not path:
        evidence += [_describe_source(task, each) for each in task.report.sources]
    if found.kind in _UNEXPLAINED:
        evidence += [_describe_space(task, each) for each in _full_sources(task)]
    for file in _secrets_and_configs(task):
        if found.kind in _DENIED and file.path == path:
            reasons = [_describe_file(task, file)]
            found = _with_new_owner(task, found, file)
        elif found.kind in (*_DENIED, *_UNEXPLAINED) and _is_unreadable(task, file):
            evidence.append(_describe_file(task, file))
    return replace(
        found,
        cause=": ".join([found.cause, *map(printable, reasons[:1])]),
        evidence=(*map(printable, (*reasons[1:], *evidence)), *found.evidence),
    )


def _reasons_in_mounts(task: TaskContext, kind: str, path: str) -> Iterator[str]:
    mount = mount_with(task, path)
    sources = [each for each in task.report.sources if mount and each.source == mount.source]
    if kind == "mount-wrong-type":
        named = [each for each in task.report.sources if f'"{each.path}"' in task.error]
        yield from (_describe_source(task, each) for each in named)
    elif kind in _MISSING and mount:
        yield _describe_hiding(mount, path, sources)
    elif kind in _DENIED:
        yield from (_describe_source(task, each) + _and_user(task) for each in sources)
    elif kind in _NO_SPACE:
        yield from (_describe_space(task, each) for each in sources or _full_sources(task))


def mount_with(task: TaskContext, path: str) -> Mount:
    """Return the innermost mount in which a path lies; an empty one if there is none."""
    by_target = {mount.target: mount for mount in task.template.mounts if mount.target}
    return by_target.get(innermost_target(path, by_target), Mount())


def innermost_target(path: str, targets: Iterable[str]) -> str:
    """Return the longest of the mounts' targets that is the path or has it in it; "" for none."""
    return max(filter(PurePosixPath(path).is_relative_to, targets), key=len, default="")


def _path_in_question(task: TaskContext, kind: str) -> str:
    """Return the absolute path in the container that the error or the log names; "" if none."""
    directory = task.report.working_directory or task.template.working_directory or "/"
    if kind == "program-library-missing":
        return directory
    program = _PROGRAM.search(task.error)
    trouble = trouble_in_log(task.log_lines)
    path = program[1] if program else trouble.subject if trouble else ""
    return posixpath.normpath(posixpath.join(directory, path)) if "/" in path else ""


def _describe_hiding(mount: Mount, path: str, sources: list[MountSource]) -> str:
    source = f"the {mount.kind} mount {mount.source or 'without a name'}"
    if path == mount.target and any(stat.S_ISDIR(each.status.mode) for each in sources):
        source += ", a directory,"
    return f"{source} hides what the image has at {mount.target}"


def _describe_source(task: TaskContext, source: MountSource) -> str:
    status = source.status
    kind = "socket" if stat.S_ISSOCK(status.mode) else "file"
    if stat.S_ISDIR(status.mode):
        kind = "directory"
    return (
        f"{source.path} on {task.node} is a {kind} with owner {status.uid}:{status.gid} and mode "
        f"{stat.S_IMODE(status.mode):04o}"
    )


def _full_sources(task: TaskContext) -> list[MountSource]:
    writable = [mount.source for mount in task.template.mounts if not mount.is_read_only]
    return [
        each
        for each in task.report.sources
        if each.source in writable
        and max(each.status.used_space_percent, each.status.used_inodes_percent) >= FULL_PERCENT
    ]


def _describe_space(task: TaskContext, source: MountSource) -> str:
    status = source.status
    text = f"the file system of {source.path} on {task.node} is {status.used_space_percent}% full"
    if status.used_inodes_percent >= FULL_PERCENT:
        text += f", and {status.used_inodes_percent}% of its inodes are used"
    return text


def _and_user(task: TaskContext) -> str:
    return f", and the program runs as user {task.user}" if task.user else ""


def _secrets_and_configs(task: TaskContext) -> list[FileReference]:
    return [each for each in (*task.template.secrets, *task.template.configs) if each.target]


def _is_unreadable(task: TaskContext, file: FileReference) -> bool:
    """Whether that is certain: only the image knows the ids of a name, and a user's own group."""
    user = _NUMERIC_USER.fullmatch(task.user)
    if not user or int(user[1]) == 0 or user[1] == file.uid or file.mode & stat.S_IROTH:
        return False
    may_be_in_group = not user[2] or file.gid in (user[2], *task.template.groups)
    return not (file.mode & stat.S_IRGRP and may_be_in_group)


def _describe_file(task: TaskContext, file: FileReference) -> str:
    text = f"the {file.kind} {file.name} has owner {file.uid}:{file.gid} and mode {file.mode:04o}"
    if _is_unreadable(task, file):
        return f"{text}, so the program's user {task.user} cannot read it"
    return text + _and_user(task)


def _with_new_owner(task: TaskContext, found: Explanation, file: FileReference) -> Explanation:
    """Add the fix that gives a secret or config to the program's user, unless there is one."""
    uses = [each for each in _secrets_and_configs(task) if each.name == file.name]
    # --secret-rm removes every use of a secret, and --secret-add takes a line of CSV.
    is_expressible = len(uses) == 1 and re.fullmatch(r"[\w./-]+", file.name + file.target)
    if found.fix or not is_expressible or not _is_unreadable(task, file):
        return found
    options = (
        f"source={file.name},target={file.target},uid={task.user.partition(':')[0]},"
        f"gid={file.gid},mode=0{file.mode | stat.S_IRUSR:o}"
    )
    remedy = task.update(f"--{file.kind}-rm", file.name, f"--{file.kind}-add", options)
    if remedy is None:
        return found
    return replace(found, fix=remedy.fix, evidence=(*found.evidence, *remedy.notes))

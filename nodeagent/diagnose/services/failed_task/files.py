"""Adds to an explanation what is known about the mounts, secrets and configs that it concerns."""

from __future__ import annotations

import posixpath
import re
import stat
from collections.abc import Iterator
from dataclasses import replace
from pathlib import PurePosixPath

from nodeagent.agent.features.service_failures.model import MountSource
from nodeagent.agent.features.service_failures.task_error_text import printable
from nodeagent.core.json_text import nested_object
from nodeagent.diagnose.services.explanation import Explanation
from nodeagent.diagnose.services.failed_task.context import TaskContext
from nodeagent.diagnose.services.failed_task.logs import trouble_in_log
from nodeagent.diagnose.services.failed_task.volumes import outdated_volumes
from nodeagent.machine.model import JsonObject

FULL_PERCENT = 98

_MISSING = ("program-not-found", "program-library-missing", "log-file-missing")
_DENIED = ("log-permission-denied", "program-not-executable")
_NO_SPACE = ("log-no-space", "node-limit-space")
_UNEXPLAINED = ("exit-code", "exit-zero", "health-check-failed", "health-not-ready")
_PROGRAM = re.compile(r'exec: "([^\s"]*/[^\s"]*)')  # runc; without a slash it is looked up in PATH
_NUMERIC_USER = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")
_DEFAULT_DIRECTORIES = {"secret": "/run/secrets", "config": "/"}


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
    for what, reference, target in _secrets_and_configs(task):
        if found.kind in _DENIED and target == path:
            reasons = [_describe_reference(task, what, reference)]
            found = _with_new_owner(task, found, what, reference)
        elif found.kind in (*_DENIED, *_UNEXPLAINED) and _is_unreadable(task, reference):
            evidence.append(_describe_reference(task, what, reference))
    return replace(
        found,
        cause=": ".join([found.cause, *map(printable, reasons[:1])]),
        evidence=(*map(printable, (*reasons[1:], *evidence)), *found.evidence),
    )


def _reasons_in_mounts(task: TaskContext, kind: str, path: str) -> Iterator[str]:
    mount = mount_with(task, path)
    sources = [each for each in task.report.sources if each.source == mount.get("Source")]
    if kind == "mount-wrong-type":
        named = [each for each in task.report.sources if f'"{each.path}"' in task.error]
        yield from (_describe_source(task, each) for each in named)
    elif kind in _MISSING and mount:
        yield _describe_hiding(mount, path, sources)
    elif kind in _DENIED:
        yield from (_describe_source(task, each) + _and_user(task) for each in sources)
    elif kind in _NO_SPACE:
        yield from (_describe_space(task, each) for each in sources or _full_sources(task))


def mount_with(task: TaskContext, path: str) -> JsonObject:
    """Return the innermost mount in which a path lies; {} if there is none."""
    by_target = {PurePosixPath(mount.get("Target") or "?"): mount for mount in task.mounts}
    for directory in (PurePosixPath(path), *PurePosixPath(path).parents):
        if directory.is_absolute() and directory in by_target:
            return by_target[directory]
    return {}


def _path_in_question(task: TaskContext, kind: str) -> str:
    """Return the absolute path in the container that the error or the log names; "" if none."""
    directory = task.report.working_directory or task.container_spec.get("Dir") or "/"
    if kind == "program-library-missing":
        return directory
    program = _PROGRAM.search(task.error)
    trouble = trouble_in_log(task.log_lines)
    path = program[1] if program else trouble.subject if trouble else ""
    return posixpath.normpath(posixpath.join(directory, path)) if "/" in path else ""


def _describe_hiding(mount: JsonObject, path: str, sources: list[MountSource]) -> str:
    source = f"the {mount.get('Type')} mount {mount.get('Source') or 'without a name'}"
    if path == mount["Target"] and any(stat.S_ISDIR(each.status.mode) for each in sources):
        source += ", a directory,"
    return f"{source} hides what the image has at {mount['Target']}"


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
    writable = [mount.get("Source") for mount in task.mounts if not mount.get("ReadOnly")]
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


def _user(task: TaskContext) -> str:
    return str(task.report.user or task.container_spec.get("User") or "")


def _and_user(task: TaskContext) -> str:
    return f", and the program runs as user {_user(task)}" if _user(task) else ""


def _secrets_and_configs(task: TaskContext) -> Iterator[tuple[str, JsonObject, str]]:
    """Yield `secret` or `config`, the spec's reference to it, and its path in the container."""
    for what, directory in _DEFAULT_DIRECTORIES.items():
        for reference in task.container_spec.get(f"{what.title()}s") or ():
            target = nested_object(reference, "File").get("Name")
            if target:
                yield what, reference, posixpath.join(directory, target)


def _is_unreadable(task: TaskContext, reference: JsonObject) -> bool:
    """Whether that is certain: only the image knows the ids of a name, and a user's own group."""
    user = _NUMERIC_USER.fullmatch(_user(task))
    file = reference["File"]
    mode = file.get("Mode") or 0
    if not user or int(user[1]) == 0 or user[1] == file.get("UID") or mode & stat.S_IROTH:
        return False
    groups = (user[2], *(task.container_spec.get("Groups") or ()))
    return not (mode & stat.S_IRGRP and (not user[2] or file.get("GID") in groups))


def _describe_reference(task: TaskContext, what: str, reference: JsonObject) -> str:
    file = reference["File"]
    text = (
        f"the {what} {reference.get(f'{what.title()}Name')} has owner {file.get('UID') or 0}:"
        f"{file.get('GID') or 0} and mode {file.get('Mode') or 0:04o}"
    )
    if _is_unreadable(task, reference):
        return f"{text}, so the program's user {_user(task)} cannot read it"
    return text + _and_user(task)


def _with_new_owner(
    task: TaskContext, found: Explanation, what: str, reference: JsonObject
) -> Explanation:
    """Add the fix that gives a secret or config to the program's user, unless there is one."""
    file = reference["File"]
    name = reference.get(f"{what.title()}Name") or ""
    uses = [each for _, each, _ in _secrets_and_configs(task) if name in each.values()]
    # --secret-rm removes every use of a secret, and --secret-add takes a line of CSV.
    is_expressible = len(uses) == 1 and re.fullmatch(r"[\w./-]+", name + file["Name"])
    if found.fix or not is_expressible or not _is_unreadable(task, reference):
        return found
    options = (
        f"source={name},target={file['Name']},uid={_user(task).partition(':')[0]},"
        f"gid={file.get('GID') or 0},mode=0{(file.get('Mode') or 0) | stat.S_IRUSR:o}"
    )
    remedy = task.update(f"--{what}-rm", name, f"--{what}-add", options)
    if remedy is None:
        return found
    return replace(found, fix=remedy.commands, evidence=(*found.evidence, *remedy.notes))

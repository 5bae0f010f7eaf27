"""Writes the override file of `deploy --print-fixes`, for the problems that need a decision."""

from __future__ import annotations

import itertools
import json
import os
import re
import shlex
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Problem
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.translate import local_paths, networks
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.laptop.deploy.translate.local_paths import Kind, LocalPath
from nodeagent.laptop.deploy.translate.stack import examine

FILE_NAME = "swarm.yaml"  # only a suggestion
WIDTH = 80
_CLUSTER = "{cluster directory}"  # is replaced in the finished text
MAX_FILES = 10  # of a read-only directory whose files become configs
_MAX_LISTED = 1000  # entries of a directory that are examined
_DATABASE_FILE = re.compile(
    r"PG_VERSION|ibdata1|aria_log_control|WiredTiger|appendonly\.aof|.*\.(rdb|sqlite3?|db)"
)
_PLAIN_KEY = re.compile(r"(?!(y|n|yes|no|on|off|true|false|null)$)[a-z][a-z0-9_.-]*")

LocalMounts = Sequence[tuple[Entry, LocalPath]]  # of all services
Tree = dict[str, Any]  # keys of the file; a leaf is a list of lines, with the key's own line


def override_file(project: Project, directory: str = "CLUSTER") -> str:
    """Return the file for a cluster directory. Of the project, it has only paths and ports."""
    _, findings = examine(project)
    every = list(_local_mounts(Entry(project, findings, (), project.model)))
    tree: Tree = {}
    for entry, problem in findings.fixable.items():
        _add_fix(tree, entry, problem, every)
    paths = " ".join(shlex.quote(str(path)) for path in project.paths)
    lines = [
        *_comment(
            f"Changes that a Swarm needs. Read them, save them as {FILE_NAME}, and pass that file "
            "last. Do not name it compose.override.yaml, which Compose would load too."
        ),
        one_line(f"#   nodeagent deploy {_CLUSTER} {paths} {FILE_NAME}"),
        *(_render(tree) if tree else ["", "# No changes.", "services: {}"]),
    ]
    fixed = set(findings.fixable.values())
    remaining = [each for each in findings.problems if each not in fixed]
    if remaining:
        lines += ["", "# An override file cannot fix these problems:"]
    for problem in remaining:
        lines += _comment(f"- {problem}", indent="  ")
    text = "\n".join(lines) + "\n"
    return text.replace(_CLUSTER, one_line(shlex.quote(directory)))


def _add_fix(tree: Tree, entry: Entry, problem: Problem, every: LocalMounts) -> None:
    keys = [key for key in entry.keys if isinstance(key, str)]
    parent = tree
    for key in keys[:-1]:
        parent = parent.setdefault(key, {})
    if keys[2:] == ["ports"]:
        parent["ports"] = parent.get("ports") or list(
            _ports(entry.root["services"][keys[1]]["ports"])
        )
    elif keys[2:] == ["volumes"]:
        local = local_paths.local_path(entry)
        lines, volume = _replace_mount(entry, local, every)
        parent.setdefault("volumes", ["volumes:"]).extend(f"  {line}" for line in lines)
        if volume and volume not in entry.root["volumes"]:
            definition = [*_comment(f"For {local.portable}"), f"{_key(volume)}: {{}}"]
            tree.setdefault("volumes", {})[volume] = definition
    else:
        comment = _comment(f"Removed: {problem.message}.")
        parent[keys[-1]] = [*comment, f"{_key(keys[-1])}: !reset null"]


# -- Ports


def _ports(ports: Entry) -> Iterator[str]:
    """Yield the whole list, because an override file cannot remove one item."""
    for port in filter(networks.is_bound, ports):
        yield from _comment(
            f"{port['host_ip'].value}:{networks.short_port(port)} is removed, because a Swarm "
            "would publish it on all addresses. Other services still reach the port. To reach it "
            "from your computer:"
        )
        service = f"{port.project.name}_{port.keys[1]}"
        local = f" --local {port['published'].value}" * bool(port["published"])
        yield one_line(f"#   nodeagent tunnel {_CLUSTER} {service} {port['target'].value}{local}")
    kept = [port for port in ports if not networks.is_bound(port)]
    if not kept:
        yield "ports: !reset []"
        return
    yield "# This list replaces the service's ports, so edit them here from now on."
    yield "ports: !override"
    for port in kept:
        is_short = port["mode"].value in (None, "ingress") and not port["name"]
        keys = ("name", "target", "published", "protocol", "mode")
        long = fields(**{key: port[key].value for key in keys})
        yield f"  - {_yaml(networks.short_port(port) if is_short else long)}"


# -- Mounts. An item replaces the service's mount that has the same target.


def _replace_mount(mount: Entry, local: LocalPath, every: LocalMounts) -> tuple[list[str], str]:
    """Return the items of `volumes`, and the key of the volume that they need, if any."""
    target = mount["target"].value
    if local.kind is not Kind.DIRECTORY:
        text = f"{local.portable} is now read-only, so that it is deployed as a config."
        text += " The service cannot change it."
        if local.kind is Kind.MISSING_FILE:
            text += " The file does not exist yet: create it before you deploy."
        return [*_comment(text), _item("bind", local.portable, target, is_read_only=True)], ""
    found = _files_in(local.path)
    is_written = any(_overlap(local.path, it.path) for other, it in every if not other["read_only"])
    if not is_written and found and _can_be_configs(local.path, found):
        return list(_directory_as_configs(local, target, found)), ""

    lines = _comment(f"The volume {local.key} replaces {local.portable}, and starts empty.")
    if inner := sorted({it.portable for _, it in every if local.path in it.path.parents}):
        lines += _comment(f"It does not contain what is mounted separately: {', '.join(inner)}.")
    has_files = found != []
    is_read_only = bool(mount["read_only"])
    has_writer = any(it.path == local.path and not other["read_only"] for other, it in every)
    if has_files and not (is_read_only and has_writer):  # the writer's comment explains it
        lines += _how_to_copy(mount, local, found)
        if is_read_only:
            lines += _comment("The mount is no longer read-only, so that you can copy the files.")
            is_read_only = False
    return [*lines, _item("volume", local.key, target, is_read_only=is_read_only)], local.key


def _files_in(directory: Path) -> list[Path] | None:
    """Return the first files below a directory, relative to it; None if it cannot be read."""
    errors: list[OSError] = []
    found = []
    for parent, _, names in itertools.islice(
        os.walk(directory, onerror=errors.append), _MAX_LISTED
    ):
        found += [Path(parent, name).relative_to(directory) for name in names[:_MAX_LISTED]]
    if any(isinstance(error, PermissionError) for error in errors):
        return None
    return sorted(path for path in found if path.name not in (".gitkeep", ".keep", ".gitignore"))


def _can_be_configs(directory: Path, found: Sequence[Path]) -> bool:
    if len(found) > MAX_FILES or not all(str(path).isprintable() for path in found):
        return False
    return all(local_paths.kind_of(directory / path, "") is Kind.SMALL_FILE for path in found)


def _directory_as_configs(local: LocalPath, target: str, found: Sequence[Path]) -> Iterator[str]:
    yield from _comment(
        f"{local.portable} becomes an empty directory with a config for each of its files. "
        "If you add a file, add it here too."
    )
    yield f"- {_yaml({'type': 'tmpfs', 'target': target})}"
    for path in found:
        inner = os.path.join(target, path)
        yield _item("bind", f"{local.portable}/{path}", inner, is_read_only=True)


def _local_mounts(root: Entry) -> Iterator[tuple[Entry, LocalPath]]:
    for service in root["services"]:
        for mount in filter(local_paths.is_local, service["volumes"]):
            yield mount, local_paths.local_path(mount)


def _overlap(first: Path, second: Path) -> bool:
    return first.is_relative_to(second) or second.is_relative_to(first)


def _how_to_copy(mount: Entry, local: LocalPath, found: Sequence[Path] | None) -> list[str]:
    lines = _comment(f"The files in {local.portable} are NOT copied.")
    if found is None or any(_DATABASE_FILE.fullmatch(path.name) for path in found):
        return lines + _comment(
            "They seem to include a database, whose files must not be copied while it runs. "
            "Dump it, deploy, and load the dump with `nodeagent exec`: see "
            '"Import an existing database" in the manual\'s page about deploy.'
        )
    service, target = f"{mount.project.name}_{mount.keys[1]}", mount["target"].value
    source = shlex.quote(os.path.relpath(local.path))
    command = f"nodeagent exec {_CLUSTER} {service} -- tar -C {shlex.quote(target)} -xf -"
    return [
        *lines,
        *_comment(
            "If the service needs them to start, add them to its image instead. Otherwise copy "
            "them after you have deployed, unless they belong to a database:"
        ),
        one_line(f"#   tar -C {source} -cf - . |"),
        one_line(f"#     {command}"),
    ]


def _item(kind: str, source: str, target: str, *, is_read_only: bool) -> str:
    if ":" not in source + target:
        return f"- {_yaml(f'{source}:{target}' + ':ro' * is_read_only)}"
    long = fields(type=kind, source=source, target=target, read_only=is_read_only or None)
    return f"- {_yaml(long)}"


# -- YAML, which is written by hand because of its comments


def _render(tree: Tree, level: int = 0) -> Iterator[str]:
    indent = "  " * level
    for key, value in tree.items():
        if level == 0:
            yield ""
        if isinstance(value, dict):
            yield f"{indent}{_key(key)}:"
            yield from _render(value, level + 1)
        else:
            yield from (indent + line for line in value)


def _comment(text: str, indent: str = "") -> list[str]:
    """Return lines that fit when they are indented as a service's mounts are."""
    lines: Iterable[str] = textwrap.wrap(
        one_line(text),
        WIDTH - len("      # "),
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [f"# {line}" for line in lines]


def _key(key: str) -> str:
    return key if _PLAIN_KEY.fullmatch(key) else json.dumps(key, ensure_ascii=False)


def _yaml(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False).replace("$", "$$")
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)

"""Writes the override file of `deploy --print-fixes`.

It never removes isolation, or anything that a service needs. It lists such problems instead.
"""

from __future__ import annotations

import json
import os
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Problem
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.translate import local_directories, local_paths, networks, ports
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.laptop.deploy.translate.local_directories import LocalDirectory
from nodeagent.laptop.deploy.translate.local_paths import Kind
from nodeagent.laptop.deploy.translate.stack import examine

FILE_NAME = "swarm.yaml"  # only a suggestion
WIDTH = 80
_CLUSTER = "@cluster-directory@"  # is replaced in the finished text, and needs no quotes
_PLAIN_KEY = re.compile(r"(?!(y|n|yes|no|on|off|true|false|null)$)[a-z][a-z0-9_.-]*")

Tree = dict[str, Any]  # keys of the file; a leaf is a list of lines, with the key's own line


def override_file(project: Project, directory: str = "CLUSTER") -> str:
    """Return the file for a cluster directory. Of the project, it has only paths and ports."""
    _, findings = examine(project)
    found = local_directories.find(Entry(project, findings, (), project.model))
    directories = {mount: directory for directory in found for mount in directory.mounts}
    tree: Tree = {}
    for entry, problem in findings.fixable.items():
        _add_fix(tree, entry, problem, directories)
    lines = [
        *_comment(
            f"Changes that a Swarm needs. Read them, save them as {FILE_NAME}, and pass that file "
            "last. Do not name it compose.override.yaml, which Compose would load too."
        ),
        f"#   {shell_command('nodeagent', 'deploy', _CLUSTER, *project.paths, FILE_NAME)}",
        *(_render(tree) if tree else ["", "# No changes.", "services: {}"]),
    ]
    fixed = set(findings.fixable.values())
    remaining = [each for each in findings.problems if each not in fixed]
    if remaining:
        lines += ["", "# This file cannot fix these problems, which are for you to decide:"]
    for problem in remaining:
        lines += _comment(f"- {problem}", indent="  ")
    text = "\n".join(lines) + "\n"
    return text.replace(_CLUSTER, shell_command(directory))


def _add_fix(
    tree: Tree, entry: Entry, problem: Problem, directories: Mapping[Entry, LocalDirectory]
) -> None:
    keys = [key for key in entry.keys if isinstance(key, str)]
    if keys[0] == "networks" and keys[2:] in ([], ["name"]):
        name = networks.valid_name(entry.root["networks"][keys[1]])
        lines = [*_comment(f"Renamed: {problem.message}."), f"name: {_yaml(name)}"]
        _branch(tree, keys[:2])["name"] = lines
        return
    parent = _branch(tree, keys[:-1])
    if keys[2:] == ["ports"]:
        if "ports" not in parent:
            parent["ports"] = list(_ports(entry.root["services"][keys[1]]["ports"]))
    elif keys[2:] == ["volumes"]:
        directory = directories.get(entry)
        items = _replace_directory(entry, directory) if directory else _replace_file(entry)
        parent.setdefault("volumes", ["volumes:"]).extend(f"  {line}" for line in items)
        if directory and directory.replacement == "volume":
            _define_volume(tree, entry.root, directory)
    else:
        comment = _comment(f"Removed: {problem.message}.")
        parent[keys[-1]] = [*comment, f"{_key(keys[-1])}: !reset null"]


def _branch(tree: Tree, keys: Iterable[str]) -> Tree:
    for key in keys:
        tree = tree.setdefault(key, {})
    return tree


# -- Ports


def _ports(listed: Entry) -> Iterator[str]:
    """Yield the whole list, because an override file cannot remove one item."""
    kept = []
    for port in listed:
        if ports.is_bound(port) and port in port.findings.fixable:
            yield from _explain_removal(port)
        else:
            kept.append(port)
    if not kept:
        yield "ports: !reset []"
        return
    yield "# This list replaces the service's ports, so edit them here from now on."
    yield "ports: !override"
    for port in kept:
        yield from (f"  {line}" for line in _kept_port(port))


def _explain_removal(port: Entry) -> Iterator[str]:
    key, target = port.keys[1], port["target"].value
    yield from _comment(
        f"{port['host_ip'].value}:{ports.short_port(port)} is removed, because a Swarm would "
        f"publish it on all addresses. Services on its networks still reach {key}:{target}, but "
        "programs on the node do not. To reach it from your computer:"
    )
    local = ["--local", port["published"].value] if port["published"] else []
    service = f"{port.project.name}_{key}"
    yield f"#   {shell_command('nodeagent', 'tunnel', _CLUSTER, service, target, *local)}"


def _kept_port(port: Entry) -> Iterator[str]:
    keys = ("name", "target", "published", "protocol", "mode")
    long = fields(**{key: port[key].value for key in keys})
    if ports.is_bound(port):  # it stays refused, and must not become public
        long["host_ip"] = port["host_ip"].value
    elif port in port.findings.fixable:
        long["mode"] = "host"
        yield from _comment(
            "In host mode, the mail server sees its clients' addresses. The port is open only on "
            "the node that runs the service, so point your DNS records at that node."
        )
    is_short = long.get("mode") in (None, "ingress") and not long.keys() & {"name", "host_ip"}
    yield f"- {_yaml(ports.short_port(port) if is_short else long)}"


# -- Mounts. An item replaces the service's mount that has the same target.


def _replace_file(mount: Entry) -> list[str]:
    local = local_paths.local_path(mount)
    text = f"{local.portable} is now read-only, so that it is deployed as a config."
    text += " The service cannot change it."
    if local.kind is Kind.MISSING_FILE:
        text += " The file does not exist yet: create it before you deploy."
    item = _item("bind", local.portable, mount["target"].value, is_read_only=True)
    return [*_comment(text), item]


def _replace_directory(mount: Entry, directory: LocalDirectory) -> list[str]:
    local, target = directory.local, mount["target"].value
    if directory.replacement == "configs":
        return list(_directory_as_configs(mount, directory))
    lines = _comment(
        f"The volume {local.key} replaces {local.portable}, and starts empty. If the data is on a "
        "node, write its full path there instead."
    )
    if directory.files != [] and not mount["read_only"]:
        lines += _how_to_copy(mount, directory)
    return [*lines, _item("volume", local.key, target, is_read_only=bool(mount["read_only"]))]


def _define_volume(tree: Tree, root: Entry, directory: LocalDirectory) -> None:
    local = directory.local
    if local.key not in root["volumes"]:
        definition = [*_comment(f"For {local.portable}"), f"{_key(local.key)}: {{}}"]
        _branch(tree, ["volumes"])[local.key] = definition


def _directory_as_configs(mount: Entry, directory: LocalDirectory) -> Iterator[str]:
    source, target = directory.local.portable, mount["target"].value
    yield from _comment(
        f"{source} becomes a read-only directory with a config for each of its files. "
        "If you add a file, add it here too."
    )
    yield f"- {_yaml({'type': 'tmpfs', 'target': target, 'read_only': True})}"
    for path in directory.files or ():
        yield _item("bind", f"{source}/{path}", os.path.join(target, path), is_read_only=True)


def _how_to_copy(mount: Entry, directory: LocalDirectory) -> list[str]:
    local = directory.local
    lines = _comment(f"The files in {local.portable} are NOT copied.")
    if directory.has_database:
        return lines + _comment(
            "They seem to include a database, whose files must not be copied while it runs. "
            "Dump it, deploy, and load the dump with `nodeagent exec`: see "
            '"Import an existing database" in the manual\'s page about deploy.'
        )
    service, target = f"{mount.project.name}_{mount.keys[1]}", mount["target"].value
    pack = shell_command("tar", "-C", os.path.relpath(local.path), "-cf", "-", ".")
    command = shell_command(
        "nodeagent", "exec", _CLUSTER, service, "--", "tar", "-C", target, "-xf", "-"
    )
    return [
        *lines,
        *_comment(
            "If the service needs them to start, add them to its image instead. Otherwise copy "
            "them after you have deployed, unless they belong to a database:"
        ),
        f"#   {pack} |",
        f"#     {command}",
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

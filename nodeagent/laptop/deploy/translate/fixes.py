"""Writes the override file of `deploy --print-fixes`.

It never removes isolation, or anything that a service needs. It lists such problems instead.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Problem
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.specs import quoted
from nodeagent.laptop.deploy.translate import local_paths, networks, ports
from nodeagent.laptop.deploy.translate.entries import Entry, fields
from nodeagent.laptop.deploy.translate.stack import examine

WIDTH = 80
_CLUSTER = "@cluster-directory@"  # is replaced in the finished text, and needs no quotes
_PLAIN_KEY = re.compile(r"(?!(y|n|yes|no|on|off|true|false|null)$)[a-z][a-z0-9_.-]*")

Tree = dict[str, Any]  # keys of the file; a leaf is a list of lines, with the key's own line


def override_file(project: Project, directory: str = "CLUSTER") -> str:
    """Return the file for a cluster directory. Of the project, it has only paths and ports."""
    specs, findings = examine(project)
    name = _unused_name(project.paths)
    inputs = [path for path in project.paths if path.resolve() != Path(name).resolve()]
    tree: Tree = {}
    for entry, problem in findings.fixable.items():
        _add_fix(tree, entry, problem)
    lines = [
        *_comment(
            f"Changes that a Swarm needs. Read them, save them as {name}, and pass that file "
            "last. Do not name it compose.override.yaml, which Compose would load too."
        ),
        f"#   {shell_command('nodeagent', 'deploy', _CLUSTER, *inputs, name)}",
        *(_render(tree) if tree else ["", "# No changes.", "services: {}"]),
    ]
    volumes = {it.source: it.name for service in specs.services for it in service.local_volumes}
    if volumes:
        lines += [
            "",
            "# `deploy` replaces these directories with volumes, or asks if they have files:",
        ]
    lines += [one_line(f"#   {source}: {volume}") for source, volume in volumes.items()]
    fixed = set(findings.fixable.values())
    remaining = [each for each in findings.problems if each not in fixed]
    if remaining:
        lines += ["", "# This file cannot fix these problems, which are for you to decide:"]
    for problem in remaining:
        lines += _comment(f"- {problem}", indent="  ")
    text = "\n".join(lines) + "\n"
    return text.replace(_CLUSTER, shell_command(directory))


def _unused_name(inputs: Sequence[Path]) -> str:
    """Saving over an earlier override file would lose its changes, which are not printed again.

    An empty file is the one that the shell has created for this output.
    """
    taken = {path.name for path in inputs if _has_content(path)}
    names = (f"swarm-{it}.yaml" if it > 1 else "swarm.yaml" for it in itertools.count(1))
    return next(name for name in names if name not in taken and not _has_content(Path(name)))


def _has_content(path: Path) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) > 0


def _add_fix(tree: Tree, entry: Entry, problem: Problem) -> None:
    keys = [key for key in entry.keys if isinstance(key, str)]
    if keys[0] == "networks" and keys[2:] in ([], ["name"]):
        name = networks.valid_name(entry.root["networks"][keys[1]])
        lines = [*_comment(f"Renamed: {problem.message}."), f"name: {quoted(name)}"]
        _branch(tree, keys[:2])["name"] = lines
        return
    parent = _branch(tree, keys[:-1])
    if keys[2:] == ["ports"]:
        if "ports" not in parent:
            parent["ports"] = list(_ports(entry.root["services"][keys[1]]["ports"]))
    elif keys[2:] == ["volumes"]:
        parent.setdefault("volumes", ["volumes:"]).extend(f"  {it}" for it in _read_only(entry))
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
    yield f"- {quoted(ports.short_port(port) if is_short else long)}"


# -- Mounts. An item replaces the service's mount that has the same target.


def _read_only(mount: Entry) -> Iterator[str]:
    source, target = local_paths.local_path(mount).portable, mount["target"].value
    yield from _comment(
        f"{source} is now read-only, so that it is deployed with each release. "
        "The service cannot change it; for data, mount a named volume instead."
    )
    long = fields(type="bind", source=source, target=target, read_only=True)
    yield f"- {quoted(long if ':' in source + target else f'{source}:{target}:ro')}"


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

"""Reads the files that a project's values refer to: env files, label files, configs and secrets."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from nodeagent.core.errors import Problem, SpecError
from nodeagent.laptop.deploy.read import values
from nodeagent.laptop.deploy.read.merge import CONTENT_KEYS, unique_items
from nodeagent.laptop.deploy.read.nodes import Node
from nodeagent.laptop.deploy.read.sources import problems_at
from nodeagent.laptop.deploy.read.variables import read_bytes, read_env_file, read_raw_env_file


def with_env_files(service: Node, variables: Mapping[str, str]) -> Node:
    """Return a service whose `env_file` and `label_file` are in `environment` and `labels`."""
    own = {}
    for name, node in service.get("environment", {}).items():
        is_inherited = node.value is None and not node.is_left_out
        own[name] = node.with_value(node.scope.variables.get(name)) if is_inherited else node
        if is_inherited:
            node.scope.use.names.add(name)
    if own:
        environment = service.value["environment"].with_value(own)
        service = service.with_value(service.value | {"environment": environment})
    known = {name: node.value for name, node in own.items() if node.value is not None}
    service = _fold(service, "env_file", "environment", {**known, **variables})
    return _fold(service, "label_file", "labels", {})


def _fold(service: Node, files_key: str, key: str, outer: Mapping[str, str]) -> Node:
    """Add the files' variables to the mapping at `key`, whose own values take precedence."""
    listed = service.child(files_key)
    if listed is None:
        return service
    problems = [problem for node in listed.walk() for problem in node.problems]
    found: dict[str, Node] = {}
    for entry in unique_items(listed):
        file = entry.child("path") if isinstance(entry.value, dict) else entry
        if file is None or file.is_left_out:
            continue
        path = Path(values.local_path(file))
        if not entry.get("required", True) and not os.path.exists(path):
            continue
        if entry.get("format", "raw") not in ("raw", ""):
            problems.append(
                entry.place.problem("", "`format` is unknown", "write `raw`, or remove it")
            )
        try:
            if entry.get("format") == "raw":
                variables = read_raw_env_file(path, outer)
            else:
                earlier = {name: node.value for name, node in found.items()}
                variables = read_env_file(path, outer, problems, earlier, entry.scope.use)
        except SpecError as error:
            problems += problems_at(entry, error, "")
            continue
        entry.scope.use.env_files[path] = variables
        entry.scope.counter.add()
        for name, value in variables.items():
            entry.scope.counter.add(value)
            found[name] = Node(value, entry.place, entry.scope, name)
    entries = dict(service.value)
    entries[files_key] = listed._replace(value=[], problems=(*problems,))
    own = service.value.get(key, listed)
    if not own.problems:
        kept = {
            name: node
            for name, node in service.get(key, {}).items()
            if node.problems or not node.is_left_out
        }
        entries[key] = own._replace(value=found | kept, tag="")
    return service.with_value(entries)


def read_content(entry: Node, problems: list[Problem]) -> bytes | None:
    """Return the content of a config or a secret; None if it is external or has a problem."""
    file, content, variable = (entry.child(key) for key in CONTENT_KEYS)
    if entry.get("external"):
        return None
    if file:
        try:
            # Not the normalised path: after a symbolic link, `..` leads elsewhere.
            data = read_bytes(Path(values.local_path(file.with_value(file.written))))
        except SpecError as error:
            problems += problems_at(file, error, "")
            return None
        file.scope.counter.add(data.decode("latin-1"))
        return data
    if content:
        return _as_bytes(content.value)
    if variable is None:
        return None
    name, scope = variable.value, variable.scope
    scope.use.names.add(name)
    if scope.variables.get(name):
        return _as_bytes(scope.variables[name])
    if name.isidentifier() and "$" not in variable.written:
        message = f"the variable {name} is {'empty' if name in scope.variables else 'not set'}"
        hint = f"write in {scope.env_file}: {name}=VALUE"
    else:  # probably the secret itself
        message, hint = "`environment` is not the name of a variable", "write the name without a $"
    problems.append(variable.place.problem("", message, hint))
    return None


def _as_bytes(text: str) -> bytes:
    """Encode as UTF-8 in any locale; values from the environment keep their original bytes."""
    return text.encode("utf-8", "surrogateescape")

"""Writes and translates small Compose files."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest

from nodeagent.core.errors import Problem, SpecError
from nodeagent.laptop.deploy.read.files import read_project
from nodeagent.laptop.deploy.read.project import Project
from nodeagent.laptop.deploy.specs import StackSpecs
from nodeagent.laptop.deploy.translate.stack import translate


def web(keys: str = "", rest: str = "") -> str:
    """Return a file whose service `web` has these keys in line 4, and `rest` from line 5."""
    return f"services:\n  web:\n    image: web:1\n    <<: {{{keys}}}\n{rest}\n"


def write(path: str, content: str | bytes, mode: int = 0o644) -> Path:
    file = Path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    file.chmod(mode)
    return file


def track(*paths: str) -> None:
    """Make the working directory a repository, in which git tracks these paths."""
    subprocess.run(["git", "init", "--quiet"], check=True)
    subprocess.run(["git", "--literal-pathspecs", "add", "--force", *paths], check=True)


def project(*texts: str, **variables: str) -> Project:
    names = ("compose.yaml", "swarm.yaml")
    paths = [write(name, text) for name, text in zip(names, texts, strict=False)]
    environment = {"HOME": str(Path.cwd().parent / "home"), "PWD": str(Path.cwd()), **variables}
    return read_project(paths, environment)


def specs(*texts: str, **variables: str) -> StackSpecs:
    return translate(project(*texts, **variables))


def problems(*texts: str, **variables: str) -> tuple[Problem, ...]:
    with pytest.raises(SpecError) as raised:
        specs(*texts, **variables)
    return raised.value.problems


def field(stack: StackSpecs, path: str, service: str = "web") -> Any:
    """Return a field of the service's, its task's or its container's spec; None if it is unset."""
    spec = stack.by_name[f"shop_{service}"].spec
    value: Any = spec | spec["TaskTemplate"] | spec["TaskTemplate"]["ContainerSpec"]
    for key in path.split("."):
        value = value.get(key)
    return value

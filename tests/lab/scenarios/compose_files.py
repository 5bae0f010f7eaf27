"""Compose files for tests: public ones, seeded ones, and what Compose itself reads in them."""

from __future__ import annotations

import copy
import json
import os
import struct
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from nodeagent.laptop.deploy.read.project import Project
from tests.lab.rig import conda

# -- Public files


def public_checkouts() -> list[Path]:
    """The directories in PUBLIC_STACKS, separated by colons, such as docker/awesome-compose."""
    return [Path(each) for each in os.environ.get("PUBLIC_STACKS", "").split(":") if each]


def public_files(checkout: Path) -> list[Path]:
    patterns = ("*/*compose.y*ml", "stacks/*.yml", "examples/**/*compose*.y*ml")
    return sorted({file for pattern in patterns for file in checkout.glob(pattern)})


# -- The comparison with Compose


class ComposeRefuses(Exception):
    """`docker-compose config` has failed."""


def composes_model(
    paths: Sequence[Path], environment: Mapping[str, str], options: Sequence[str] = ()
) -> dict[str, Any]:
    """Return the output of `docker-compose config` without `x-` keys and without its `$$`."""
    files = [f"--file={path}" for path in paths]
    done = subprocess.run(
        [conda.compose(), *files, *options, "--all-resources", "config", "--format=json"],
        env=dict(environment),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if done.returncode:
        raise ComposeRefuses(done.stderr.strip())
    model = json.loads(done.stdout.replace("$$", "$"))
    return {key: value for key, value in model.items() if not key.startswith("x-")}


def comparable(project: Project) -> dict[str, Any]:
    """Return our model with the default names of its resources."""
    model = copy.deepcopy(project.model)
    for section in ("networks", "volumes", "configs", "secrets"):
        for key, entry in model.get(section, {}).items():
            entry.setdefault("name", f"{project.name}_{key}")
    return model


def differences(ours: Any, theirs: Any, path: str = "") -> Iterator[str]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            mine, other = ours.get(key, "(missing)"), theirs.get(key, "(missing)")
            yield from differences(mine, other, f"{path}.{key}")
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for number, (mine, other) in enumerate(zip(ours, theirs, strict=True)):
            yield from differences(mine, other, f"{path}.{number}")
    elif isinstance(ours, float) and type(theirs) in (int, float):  # Compose has only 32 bits
        if struct.pack("f", ours) != struct.pack("f", theirs):
            yield f"{path}: {ours}, but Compose has {theirs}"
    elif ours != theirs or type(ours) is not type(theirs):
        yield f"{path}: {ours!r}, but Compose has {theirs!r}"

"""Finds a project's files as Compose does when none are specified.

The names, their order and the variables are compared with Compose in
tests/contract/test_compose_discovery.py.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.read.sources import Sources

FILE_VARIABLE = "COMPOSE_FILE"
ENV_FILES_VARIABLE = "COMPOSE_ENV_FILES"
_DEFAULT_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDE_NAMES = (
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
)


@frozen_dataclass
class FoundFiles:
    """What Compose would read. The paths start at the working directory."""

    files: tuple[Path, ...]  # empty if there are none
    env_files: tuple[Path, ...]  # the last one takes precedence
    override: Path | None = None  # Compose reads it after `files`, without being asked to
    is_from_variable: bool = False  # COMPOSE_FILE lists the files


def find_files(environment: Mapping[str, str], env_files: Sequence[Path] = ()) -> FoundFiles:
    """`env_files` are those of `--env-file`; raises SpecError if one cannot be read."""
    named = list(env_files) or _split(environment.get(ENV_FILES_VARIABLE, ""), ",")
    variables = Sources(environment).read_env_files(
        named or _existing([Path(".env")]), dict(environment)
    )
    separator = variables.get("COMPOSE_PATH_SEPARATOR") or os.pathsep
    listed = _split(variables.get(FILE_VARIABLE, ""), separator)
    default = nearest_default_file()
    files = listed or ([default] if default else [])
    if not files:
        return FoundFiles((), tuple(named))
    directory = files[0].parent
    overrides = [] if listed else _existing(directory / name for name in _OVERRIDE_NAMES)
    defaults = [directory / ".env"]
    if os.path.realpath(directory) != os.getcwd():
        defaults.append(Path(".env"))
    return FoundFiles(
        files=tuple(files),
        env_files=tuple(named or _existing(defaults)),
        override=next(iter(overrides), None),
        is_from_variable=bool(listed),
    )


def nearest_default_file() -> Path | None:
    """Return the file with a default name in the working directory, or else in a parent."""
    for level in range(len(Path.cwd().parts)):
        directory = Path(*[".."] * level)
        if found := _existing(directory / name for name in _DEFAULT_NAMES):
            return found[0]
    return None


def _split(text: str, separator: str) -> list[Path]:
    return [Path(each) for each in text.split(separator) if each]


def _existing(paths: Iterable[Path]) -> list[Path]:
    return [path for path in paths if os.path.isfile(path)]

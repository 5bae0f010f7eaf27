"""Decides what can replace a mounted directory of this computer, without changing its purpose.

Data becomes a volume, and a few files that are only read become configs. If the purpose is
unclear, or neither would serve it, the user has to decide.
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.translate import local_paths
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.laptop.deploy.translate.local_paths import Kind, LocalPath

MAX_FILES = 10  # of a directory whose files become configs
_MAX_LISTED = 1000  # entries of a directory that are examined
_DATABASE_FILE = re.compile(
    r"PG_VERSION|ibdata1|aria_log_control|WiredTiger|appendonly\.aof|.*\.(rdb|sqlite3?|db)"
)
#: Files that a program needs in order to work, and that an empty volume would lack.
_PROGRAM_FILE = re.compile(
    r".*\.(cfg|cnf|conf|config|crt|css|env|hcl|html|ini|jar|js|json|key|lua|pem|php|properties|py"
    r"|rb|sh|sql|sql\.gz|template|toml|ts|xml|ya?ml)|[A-Z][a-z]+file"
)
_SETTINGS_TARGET = re.compile(r"/(etc|conf|config|init|plugins|scripts|templates)(/|$)|\.d$")
#: By the convention of Docker's official images, the entrypoint only reads these directories.
_SCRIPTS_TARGET = re.compile(r"/docker-entrypoint[\w.-]*(/.*)?")
_INTO_IMAGE = "copy its files into the image"


@frozen_dataclass
class LocalDirectory:
    """A directory with all its mounts."""

    local: LocalPath
    mounts: Sequence[Entry]
    files: Sequence[Path] | None  # the first ones, relative to it; None if it cannot be read
    overlapping: str  # another mounted path inside or around it, if one of the two is written

    @property
    def is_written(self) -> bool:
        return any(map(_is_writable, self.mounts))

    @property
    def has_database(self) -> bool:
        """A directory that cannot be read usually belongs to a database's user."""
        return self.files is None or any(_DATABASE_FILE.fullmatch(it.name) for it in self.files)

    @property
    def replacement(self) -> Literal["volume", "configs"]:
        return "volume" if self.is_written else "configs"

    def obstacle(self) -> str:
        """Return what the user has to do if the replacement would not serve, or else ""."""
        as_volume = "for data that starts empty, mount a named volume"
        if any(map(local_paths.is_from_home, self.mounts)):
            return f"{_INTO_IMAGE}; or, {as_volume}"
        if self.overlapping:
            return (
                f"it shares files with {self.overlapping}, which two volumes would not: mount one "
                "named volume in place of both"
            )
        if not self.is_written:
            if self.files == []:
                return "it has no files to read: add them, or remove the mount"
            return "" if self._fits_in_configs() else _INTO_IMAGE
        if self._has_program_files():
            if self._fits_in_configs():
                return f"if its files are only read, add `:ro` to its mounts; or, {as_volume}"
            return f"{_INTO_IMAGE}; or, {as_volume}"
        return ""

    def _fits_in_configs(self) -> bool:
        if not self.files or len(self.files) > MAX_FILES:
            return False
        kinds = {local_paths.kind_of(self.local.path / file, "") for file in self.files}
        return kinds == {Kind.SMALL_FILE} and all(str(file).isprintable() for file in self.files)

    def _has_program_files(self) -> bool:
        if not self.files or self.has_database:
            return False
        targets = [mount["target"].value for mount in self.mounts]
        if any(_SETTINGS_TARGET.search(each) or _SCRIPTS_TARGET.match(each) for each in targets):
            return True
        return any(_PROGRAM_FILE.fullmatch(file.name) for file in self.files)


def refuse_all(root: Entry) -> None:
    """Refuse each mount of a local directory, and say whether an override file can replace it."""
    for directory in find(root):
        obstacle = directory.obstacle()
        for mount in directory.mounts:
            hint = obstacle or _replacement_hint(directory, mount)
            local_paths.refuse(mount, directory.local, hint, is_fixable=not obstacle)


def find(root: Entry) -> Iterator[LocalDirectory]:
    mounts: dict[Path, list[Entry]] = {}
    paths: dict[Path, LocalPath] = {}
    for service in root["services"]:
        for mount in filter(local_paths.is_local, service["volumes"]):
            local = local_paths.local_path(mount)
            mounts.setdefault(local.path, []).append(mount)
            if local.path not in paths or local.kind is Kind.DIRECTORY:
                paths[local.path] = local
    written = {path for path in mounts if any(map(_is_writable, mounts[path]))}
    overlapping: dict[Path, str] = {}
    for path, local in paths.items():
        for parent in path.parents:
            is_shared = parent in written or (path in written and local.kind is Kind.DIRECTORY)
            if parent in paths and is_shared:
                overlapping[path], overlapping[parent] = paths[parent].portable, local.portable
    for path, local in paths.items():
        if local.kind is Kind.DIRECTORY:
            yield LocalDirectory(local, mounts[path], _files_in(path), overlapping.get(path, ""))


def _is_writable(mount: Entry) -> bool:
    return not mount["read_only"] and not _SCRIPTS_TARGET.fullmatch(mount["target"].value)


def _replacement_hint(directory: LocalDirectory, mount: Entry) -> str:
    if directory.replacement == "configs":
        return f"mount each of its files read-only, or {_INTO_IMAGE}"
    key = directory.local.key
    item = f"{key}:{mount['target'].value}" + ":ro" * bool(mount["read_only"])
    return f"for data, write `- {item}` here, and `volumes: {{{key}: {{}}}}` at the top level"


def _files_in(directory: Path) -> list[Path] | None:
    errors: list[OSError] = []
    found = []
    for parent, _, names in itertools.islice(
        os.walk(directory, onerror=errors.append), _MAX_LISTED
    ):
        found += [Path(parent, name).relative_to(directory) for name in names[:_MAX_LISTED]]
    if any(isinstance(error, PermissionError) for error in errors):
        return None
    return sorted(path for path in found if path.name not in (".gitkeep", ".keep", ".gitignore"))

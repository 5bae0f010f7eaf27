"""Selects the files of a read-only directory that every node may read."""

from __future__ import annotations

import fnmatch
import os
import posixpath
import re
import stat
import tarfile
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path, PurePosixPath

from nodeagent.core import paths
from nodeagent.laptop.deploy.build.directories import Member, read_chunks
from nodeagent.laptop.deploy.read.files import find_secret_files
from nodeagent.laptop.directory.directory import FILES_WITH_KEYS, SECRETS_FILE_NAME
from nodeagent.machine.linux.files import TEMPORARY_FILES

#: `deploy` itself may add lines to the ignore files, after it has read the directory.
_LEFT_OUT = re.compile(r"\.git|\.gitignore|.*\.(docker|container)ignore|\.DS_Store")
_CLUSTER_MARKS = ("cluster.yaml", paths.MACHINES_NAME, SECRETS_FILE_NAME)  # it has at least two
_CLUSTER_FILES = (
    *(line.lstrip("/") for line in FILES_WITH_KEYS),
    *(f"{paths.KNOWN_HOSTS_NAME}*", "cloud-config.yaml", "*.backup", TEMPORARY_FILES),
)
#: In PEM, or in a string of JSON. A library that only parses keys has the marker without a key.
_PRIVATE_KEY = re.compile(
    rb"PRIVATE KEY(?: BLOCK)?-----(?:[\r\n]|(?:\\{1,2}[rn]| ){0,4}[A-Za-z0-9+/]{40})"
)
_MAX_MATCH_BYTES = 128
_KEY_STORES = (".jks", ".keystore", ".p12", ".pfx", ".ppk")  # whose keys have no such marker


@dataclass
class Contents:
    """The members of a directory, by their names."""

    members: dict[str, Member] = field(default_factory=dict)
    clusters: list[Path] = field(default_factory=list)  # the cluster directories that are left out

    def add_mount_point(self, name: str, *, is_file: bool) -> None:
        """Docker cannot create one in a read-only mount. Raises NotADirectoryError."""
        for parent in map(str, reversed(PurePosixPath(name).parents[:-1])):
            kind = self.members.setdefault(parent, Member(parent, tarfile.DIRTYPE)).kind
            if kind == tarfile.SYMTYPE:  # the container's runtime follows it
                return
            if kind != tarfile.DIRTYPE:
                raise NotADirectoryError(parent)
        self.members.setdefault(name, Member(name, tarfile.REGTYPE if is_file else tarfile.DIRTYPE))


@dataclass
class SecretFinder:
    """Recognises secret files by their paths and contents. Their modes depend on the umask."""

    known: Collection[Path]
    _answers: dict[Member, bool] = field(default_factory=dict)

    def is_secret(self, member: Member) -> bool:
        """Raises HostError."""
        if member not in self._answers:
            self._answers[member] = self._is_known(member.source) or _has_private_key(member)
        return self._answers[member]

    @cached_property
    def _known_files(self) -> set[tuple[int, int]]:
        return {_identity(path) for path in self.known if os.path.exists(path)}

    def _is_known(self, path: str) -> bool:
        if path.lower().endswith(_KEY_STORES) or _identity(path) in self._known_files:
            return True
        is_env_file = os.path.basename(path).startswith(".env") or path.endswith(".env")
        return is_env_file and bool(find_secret_files([Path(path)], []))


def list_directory(directory: Path, hidden: Collection[str]) -> Contents:
    """List it without the names that other mounts hide; raises OSError.

    A symbolic link stays one, and leads to a path in the container, as it does under Compose.
    """
    contents, pending = Contents(), [""]
    while pending:
        parent = pending.pop()
        with os.scandir(directory / parent) as listing:
            entries = {each.name: each for each in listing if not _LEFT_OUT.fullmatch(each.name)}
        if _is_cluster_directory(entries):
            contents.clusters.append(directory / parent)
            if parent:
                continue
            entries = {name: each for name, each in entries.items() if not _is_cluster_file(name)}
        for entry in entries.values():
            name = posixpath.join(parent, entry.name)
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISLNK(status.st_mode):
                contents.members[name] = Member(name, tarfile.SYMTYPE, os.readlink(entry))
            elif name in hidden:
                continue
            elif stat.S_ISDIR(status.st_mode):
                contents.members[name] = Member(name, tarfile.DIRTYPE)
                pending.append(name)
            elif stat.S_ISREG(status.st_mode):  # a socket or a pipe would lead nowhere
                contents.members[name] = Member.of_file(name, entry.path, status)
    return contents


def is_never_sent(path: Path) -> bool:
    """Whether a mount's own source is in `.git`, or is one of a cluster's keys."""
    path = Path(os.path.realpath(path))
    beside = [name for name in _CLUSTER_MARKS if os.path.exists(path.parent / name)]
    return ".git" in path.parts or (_is_cluster_directory(beside) and _is_cluster_file(path.name))


def _is_cluster_directory(names: Collection[str]) -> bool:
    return sum(name in names for name in _CLUSTER_MARKS) > 1


def _is_cluster_file(name: str) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in _CLUSTER_FILES)


def _identity(path: str | Path) -> tuple[int, int]:
    """It is the same through any link."""
    status = os.stat(path)
    return status.st_dev, status.st_ino


def _has_private_key(member: Member) -> bool:
    tail = b""
    for chunk in read_chunks(member):
        if _PRIVATE_KEY.search(tail + chunk):
            return True
        tail = chunk[-_MAX_MATCH_BYTES:]
    return False

"""Decides what replaces a mounted directory of this computer.

If all its mounts are read-only, its files are a part of the release. Otherwise it is a volume, as
far as this computer can tell: complete/local_volumes.py then checks the image and the cluster.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.laptop.deploy.build.directories import Member, Packer, read_chunks
from nodeagent.laptop.deploy.specs import FileSpec, LocalVolume, quoted
from nodeagent.laptop.deploy.translate import directory_contents, files, local_paths
from nodeagent.laptop.deploy.translate.directory_contents import Contents, SecretFinder
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.laptop.deploy.translate.local_paths import Kind, LocalPath
from nodeagent.machine import git
from nodeagent.machine.image_store.references import directory_path
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SECRETS_DIRECTORY

MAX_SECRETS = 100  # in one directory; each is stored in the Swarm's state
_PLACEHOLDERS = (".gitkeep", ".keep", ".gitignore", ".empty", ".placeholder", ".DS_Store")
_SINGLE_FILE = "file"  # the name in its image of a file that cannot be a config

Secret = tuple[FileSpec, JsonObject]  # with a service's reference to it


@dataclass
class LocalDirectories:
    """The directories that a project mounts. Its methods report problems at the mounts."""

    root: Entry
    packer: Packer = field(default_factory=Packer)

    def is_volume(self, local: LocalPath) -> bool:
        """Whether a service writes to it, even if an override file has replaced that mount."""
        return local.path in self._written or local.key in self._named_volumes

    def as_volume(self, mount: Entry, local: LocalPath) -> LocalVolume | None:
        """Return the volume that replaces a mount of a directory; None if it is refused."""
        is_chosen = local.key in self._named_volumes
        volume = LocalVolume(
            key=local.key,
            name=self.root["volumes"][local.key].scoped_name,
            source=local.portable,
            target=mount["target"].value,
            place=mount.place,
            is_read_only=bool(mount["read_only"]),
            has_files=not is_chosen and _has_files(local.path),
        )
        if local_paths.is_from_home(mount):
            local_paths.refuse(mount, local, "for data, mount a named volume")
        elif local.path in self._tracked:
            _refuse_tracked(mount, volume, is_chosen=is_chosen)
        elif other := self._overlapping(local):
            message = f"{local.portable} shares files with {other}, which a volume would not"
            hint = (
                "if the outer one is only read, add `:ro`; for data, mount one named volume there"
            )
            mount.refuse(message, hint)
        else:
            return volume
        return None

    def as_release(
        self, mount: Entry, local: LocalPath, targets: Mapping[str, bool | None]
    ) -> tuple[JsonObject, list[Secret]] | None:
        """Return the mount of a read-only directory or file, and the secrets that are in it.

        `targets` has all that the service mounts, each with whether it is a file, if known.
        """
        if local_paths.is_from_home(mount):
            local_paths.refuse(mount, local, "to deploy its files, copy them into the project")
        elif directory_contents.is_never_sent(local.path):
            message = f"{local.portable} belongs to git or to a cluster, and is never deployed"
            mount.refuse(message, "remove the mount")
        elif not os.path.exists(local.path):
            local_paths.refuse(mount, local, "create it, or remove the mount")
        else:
            try:
                return self._pack(mount, local, targets)
            except OSError as error:
                name = os.path.relpath(error.filename or local.path)
                mount.refuse(f"{name} cannot be read: {error.strerror}")
            except HostError as error:
                mount.refuse(error.cause)
        return None

    # -- Who writes where

    @cached_property
    def _mounts(self) -> list[Entry]:
        return [mount for service in self.root["services"] for mount in service["volumes"]]

    @cached_property
    def _local(self) -> dict[Entry, LocalPath]:
        return {it: local_paths.local_path(it) for it in self._mounts if local_paths.is_local(it)}

    @cached_property
    def _named_volumes(self) -> set[str]:
        return {each["source"].value for each in self._mounts if each["type"].value == "volume"}

    @cached_property
    def _written(self) -> set[Path]:
        return {
            local.path for mount, local in self._local.items() if local_paths.is_writable(mount)
        }

    @cached_property
    def _volumes(self) -> dict[Path, LocalPath]:
        directories = [each for each in self._local.values() if each.kind is Kind.DIRECTORY]
        return {each.path: each for each in directories if self.is_volume(each)}

    @cached_property
    def _tracked(self) -> set[Path]:
        return {path for path in self._volumes if _has_tracked_files(path)}

    @cached_property
    def _data(self) -> dict[Path, LocalPath]:
        return {path: it for path, it in self._volumes.items() if path not in self._tracked}

    @cached_property
    def _inside(self) -> dict[Path, list[LocalPath]]:
        """The mounted paths that are below each path."""
        found: dict[Path, list[LocalPath]] = {}
        for local in dict.fromkeys(self._local.values()):
            for parent in local.path.parents:
                found.setdefault(parent, []).append(local)
        return found

    def _overlapping(self, volume: LocalPath) -> str:
        """Return a mounted path inside a volume's directory, or another volume around it."""
        around = [self._data[each] for each in volume.path.parents if each in self._data]
        others = [*around, *self._inside.get(volume.path, ())]
        return others[0].portable if others else ""

    # -- Packing

    @cached_property
    def _finder(self) -> SecretFinder:
        return SecretFinder(self.root.project.secret_files)

    def _pack(
        self, mount: Entry, local: LocalPath, targets: Mapping[str, bool | None]
    ) -> tuple[JsonObject, list[Secret]] | None:
        target, is_file = mount["target"].value, local.kind is not Kind.DIRECTORY
        if is_file:
            member = Member.of_file(_SINGLE_FILE, str(local.path), local.path.stat())
            contents: Contents | None = Contents({_SINGLE_FILE: member})
        else:
            contents = self._list(mount, local, dict(_below(target, targets)))
        if contents is None:
            return None
        private = [each for each in contents.members.values() if self._is_secret(each, target)]
        if not _can_be_secrets(mount, local, private):
            return None
        secrets = [_as_secret(mount, local, member) for member in sorted(private)]
        placeholders = {member.name: Member(member.name) for member in private}
        source = directory_path(self.packer.pack((contents.members | placeholders).values()))
        source += f"/{_SINGLE_FILE}" * is_file
        return {"Type": "bind", "Source": source, "Target": target, "ReadOnly": True}, secrets

    def _list(
        self, mount: Entry, local: LocalPath, nested: Mapping[str, bool | None]
    ) -> Contents | None:
        for inner in self._inside.get(local.path, ()):
            below = inner.path.relative_to(local.path)
            is_hidden = any(str(each) in nested for each in (below, *below.parents))
            if inner.path in self._data and not is_hidden:
                item = f"{inner.portable}:{posixpath.join(mount['target'].value, below)}:ro"
                message = f"{local.portable} contains {inner.portable}, which is a volume"
                mount.refuse(message, f"mount that too, with `- {quoted(item)}`")
                return None
        contents = directory_contents.list_directory(local.path, nested)
        for name in sorted(nested):
            is_file = _may_be_file(local.path / name) if nested[name] is None else nested[name]
            try:
                contents.add_mount_point(name, is_file=bool(is_file))
            except NotADirectoryError as error:
                message = f"{local.portable}/{error} is a file, so nothing can be mounted below it"
                mount.refuse(message, "change the other mount's target")
                return None
        for cluster in contents.clusters:
            subject = f"The cluster directory {os.path.relpath(cluster)} is"
            if cluster == local.path:
                subject = "The cluster's keys are"
            mount.findings.notes.append(f"{subject} left out of {local.portable}.")
        return contents

    def _is_secret(self, member: Member, target: str) -> bool:
        if not member.size:
            return False
        is_mounted_as_one = posixpath.join(target, member.name).startswith(f"{SECRETS_DIRECTORY}/")
        return is_mounted_as_one or self._finder.is_secret(member)


def _may_be_file(path: Path) -> bool:
    if os.path.exists(path):
        return not os.path.isdir(path)
    return local_paths.looks_like_file(path.name)


def _has_files(directory: Path) -> bool:
    """A directory that cannot be read usually belongs to a database's user."""
    errors: list[OSError] = []
    for parent, directories, names in os.walk(directory, onerror=errors.append):
        links = [name for name in directories if os.path.islink(os.path.join(parent, name))]
        if links or any(name not in _PLACEHOLDERS for name in names):
            return True
    return any(isinstance(error, PermissionError) for error in errors)


def _has_tracked_files(directory: Path) -> bool:
    return any(path.name not in _PLACEHOLDERS for path in git.tracked_below(directory))


def _refuse_tracked(mount: Entry, volume: LocalVolume, *, is_chosen: bool) -> None:
    if is_chosen:
        message = f"another mount has replaced {volume.source} with the volume {volume.key}"
        mount.refuse(message, f"write `- {volume.item(volume.key)}` here too")
    elif local_paths.is_writable(mount):
        message = f"{volume.source} is writable, but git tracks files in it"
        mount.refuse(message, "; or, ".join(volume.choices), is_fixable=True)


def _below(target: str, targets: Mapping[str, bool | None]) -> Iterator[tuple[str, bool | None]]:
    prefix = target.rstrip("/") + "/"
    for other, is_file in targets.items():
        if other.startswith(prefix) and other != target:
            yield other.removeprefix(prefix), is_file


def _can_be_secrets(mount: Entry, local: LocalPath, private: Sequence[Member]) -> bool:
    large = [each for each in private if each.size > files.MAX_BYTES["secret"]]
    if large:
        message = f"{os.path.relpath(large[0].source)} is private, and too large for a secret"
        mount.refuse(message, "move its keys to a file that is smaller than 500 KiB")
    elif len(private) > MAX_SECRETS:
        example = os.path.relpath(min(private).source)
        message = f"{local.portable} has more than {MAX_SECRETS} private files, such as {example}"
        mount.refuse(message, "mount only what the service needs")
    return not large and len(private) <= MAX_SECRETS


def _as_secret(mount: Entry, directory: LocalPath, member: Member) -> Secret:
    portable = f"{directory.portable}/{member.name}"
    local = LocalPath(Path(member.source), portable, Kind.SMALL_FILE)
    target = posixpath.join(mount["target"].value, member.name)
    content = b"".join(read_chunks(member))
    return local_paths.swarm_file(
        mount, local, "secret", content, target, is_executable=member.is_executable
    )

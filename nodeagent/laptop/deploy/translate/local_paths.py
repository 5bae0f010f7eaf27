"""Bind mounts of paths on this computer, which the nodes do not have.

A small file that is mounted read-only becomes a config or a secret. For directories and other
files, see local_directories.py.
"""

from __future__ import annotations

import enum
import hashlib
import os
import re
import stat
from pathlib import Path

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.deploy.specs import FileKind, FileSpec
from nodeagent.laptop.deploy.translate import files
from nodeagent.laptop.deploy.translate.entries import Entry
from nodeagent.machine import git
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import STACK_LABEL

MAX_FILE_BYTES = files.MAX_BYTES["secret"]  # also of a config, in the first Engines 20.10
_MAX_STEM_LENGTH = 24
_HOME = re.compile(r"~|\$\{?HOME\b")
_FILE_NAME = re.compile(r".*\.(?!d$)[A-Za-z][A-Za-z0-9]{0,9}|[A-Z][a-z]+file")
DATA_FILE = re.compile(r".*\.(db|sqlite3?|rdb|log)|acme\.json")  # its program has to write to it
#: By the convention of Docker's official images, the entrypoint only reads these directories.
_SCRIPTS_TARGET = re.compile(r"/docker-entrypoint[\w.-]*(/.*)?")
_SETTINGS_TARGETS = ("/etc/", "/usr/local/etc/")


class Kind(enum.Enum):
    DIRECTORY = enum.auto()  # or missing, in which case Compose would create a directory
    SMALL_FILE = enum.auto()
    ODD_FILE = enum.auto()  # too large for a config, or empty
    MISSING = enum.auto()  # its name could be that of a file
    OTHER = enum.auto()  # a socket, for instance


@frozen_dataclass
class LocalPath:
    """The source of a bind mount."""

    path: Path
    portable: str  # such as `./data` or `~/data`: the same wherever the project is checked out
    kind: Kind

    @property
    def key(self) -> str:
        """A key for its volume or config.

        It depends on nothing but the path, because a volume with another name would be empty.
        """
        words = "-".join(re.findall(r"[a-z0-9]+", self.portable.lower())) or "project"
        digest = hashlib.sha256(os.fsencode(self.portable)).hexdigest()[:6]
        return f"{words[-_MAX_STEM_LENGTH:].lstrip('-')}-{digest}"


def is_local(mount: Entry) -> bool:
    return (mount.keys[1], mount["target"].value) in mount.project.local_mounts


def local_path(mount: Entry) -> LocalPath:
    path = Path(os.path.normpath(mount["source"].value or "."))
    return LocalPath(path, _portable(mount, path), kind_of(path, mount["target"].value))


def kind_of(path: Path, target: str) -> Kind:
    try:
        status = path.stat()
    except ValueError:  # it has a null byte
        return Kind.OTHER
    except OSError:
        names = (path.name, os.path.basename(target))
        may_be_file = any(map(looks_like_file, names)) or all(it[:1] == "." for it in names)
        return Kind.MISSING if may_be_file else Kind.DIRECTORY
    if stat.S_ISDIR(status.st_mode):
        return Kind.DIRECTORY
    if not stat.S_ISREG(status.st_mode):
        return Kind.OTHER
    return Kind.SMALL_FILE if 0 < status.st_size <= MAX_FILE_BYTES else Kind.ODD_FILE


def looks_like_file(name: str) -> bool:
    return _FILE_NAME.fullmatch(name.lstrip(".")) is not None


def is_writable(mount: Entry) -> bool:
    return not mount["read_only"] and not _SCRIPTS_TARGET.fullmatch(mount["target"].value)


def is_packed_file(mount: Entry, local: LocalPath) -> bool:
    return local.kind is Kind.ODD_FILE and not is_writable(mount)


def as_file(mount: Entry, local: LocalPath) -> tuple[FileSpec, JsonObject] | None:
    """Return the config or secret that replaces a mount, and the service's reference to it."""
    is_only_read = not is_writable(mount) or _is_tracked_setting(mount, local)
    if local.kind is not Kind.SMALL_FILE or not is_only_read:
        _refuse_file(mount, local)
        return None
    if not mount["read_only"]:
        mount.findings.notes.append(f"The file {local.portable} is mounted read-only.")
    try:
        content, mode = local.path.read_bytes(), local.path.stat().st_mode
    except OSError as error:
        mount.refuse(f"{local.portable} cannot be read: {error.strerror}")
        return None
    is_private = b"PRIVATE KEY-----" in content or not mode & stat.S_IROTH
    kind: FileKind = "secret" if is_private else "config"
    target, is_executable = mount["target"].value, bool(mode & stat.S_IXUSR)
    return swarm_file(mount, local, kind, content, target, is_executable=is_executable)


def swarm_file(
    mount: Entry,
    local: LocalPath,
    kind: FileKind,
    content: bytes,
    target: str,
    *,
    is_executable: bool,
) -> tuple[FileSpec, JsonObject]:
    """Return the config or secret for a file, and the reference that mounts it at `target`."""
    stack = mount.project.name
    name = f"{stack[: files.MAX_NAME_LENGTH - len(local.key) - 1]}_{local.key}"
    spec = {"Name": name, "Labels": {STACK_LABEL: stack}}
    mount.findings.notes.append(f"The file {local.portable} is deployed as a {kind}.")
    return (
        FileSpec(kind, local.key, mount.place, name, spec, content, is_versioned=True),
        files.reference(kind, name, target, 0o555 if is_executable else files.DEFAULT_MODE),
    )


def _portable(mount: Entry, path: Path) -> str:
    relative = os.path.relpath(path, mount.project.paths[0].absolute().parent)
    if relative.split("/")[0] != "..":
        return f"./{relative}".removesuffix("/.")
    written = _written(mount)
    if found := _HOME.match(written):
        below = written[found.end() :].removeprefix("}")
        if "$" not in below and below[:1] in ("", "/"):
            return "~" + os.path.normpath(below or "/").rstrip("/")
    return relative


def _written(mount: Entry) -> str:
    return mount.project.local_mounts[str(mount.keys[1]), mount["target"].value]


def is_from_home(mount: Entry) -> bool:
    """Whether a path may be meant for the nodes, where `docker stack deploy` expanded it before."""
    written = _written(mount)
    return _HOME.match(written) is not None or (written[0] == "/" and not _is_in_project(mount))


def _is_in_project(mount: Entry) -> bool:
    return Path(mount["source"].value).is_relative_to(mount.project.paths[0].absolute().parent)


def refuse(mount: Entry, local: LocalPath, hint: str, *, is_fixable: bool = False) -> None:
    """Refuse a mount. `hint` applies if the path is really meant to be on this computer."""
    message = f"{local.portable} is a path on this computer, which the nodes do not have"
    is_absent = local.kind is Kind.DIRECTORY and not os.path.exists(local.path)
    if local.kind is Kind.MISSING or (is_absent and not is_from_home(mount)):
        message = f"{local.portable} does not exist on this computer"
    hint += "; or, for a path on the nodes, write it in full, beginning with /"
    mount.refuse(message, hint, is_fixable=is_fixable)


def _is_tracked_setting(mount: Entry, local: LocalPath) -> bool:
    """Such a file needs no `:ro`, because a service that changed it would change the checkout."""
    if DATA_FILE.fullmatch(local.path.name):
        return False
    is_setting = mount["target"].value.startswith(_SETTINGS_TARGETS)
    return is_setting and bool(git.tracked_below(local.path))


def _refuse_file(mount: Entry, local: LocalPath) -> None:
    is_fixable = False
    if DATA_FILE.fullmatch(local.path.name) and not mount["read_only"]:
        hint = "a volume cannot be one file: keep the file in a directory, and mount a volume there"
    elif local.kind is Kind.OTHER:
        hint = "only a file or a directory can be deployed: remove the mount"
    elif local.kind is Kind.MISSING:
        hint = "create it, so that it is clear whether it is a file or a directory"
    else:
        hint = "mount it read-only, with `:ro`, and it is deployed with each release"
        is_fixable = local.kind is Kind.SMALL_FILE  # another one is probably for data
    refuse(mount, local, hint, is_fixable=is_fixable)

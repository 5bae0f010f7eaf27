"""Reads the version and architecture of a release's self-contained file, without running it.

It also lists the supported Python versions and architectures.
"""

from __future__ import annotations

import re
import zipfile
import zlib
from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import version_numbers

# The lowest first: its stable-ABI modules work on all. check_before_start.py can import nothing of
# the program, so it repeats the lowest and the highest.
PYTHONS = ("3.10", "3.11", "3.12", "3.13", "3.14", "3.15")

PROCESSORS = ("x86_64", "aarch64")  # as uname(2) names them

VERSION_MODULE = "site-packages/nodeagent/__init__.py"
MAX_MODULE_BYTES = 1 << 16
# What zipfile raises for a damaged archive, or for one that is encrypted or compressed otherwise.
ZIP_ERRORS = (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError)


@frozen_dataclass
class ReleaseIdentity:
    """`__version__` and `__build__` of a program; the same for all architectures."""

    version: str
    build: str  # "" before 0.2.0


def release_identity(file: Path) -> ReleaseIdentity:
    """Return the version and build in a file; raises UsageError if it is not a release's file."""
    identity = parse_identity(_read_module(file, VERSION_MODULE))
    if identity is None:
        raise UsageError(
            f"{file} is not the file of a release, or is damaged: name a "
            "nodeagent-VERSION-PROCESSOR.pyz with --program"
        )
    return identity


def parse_identity(module: str) -> ReleaseIdentity | None:
    """Parse the text of nodeagent/__init__.py; None if it has no version."""
    version = re.search(r'^__version__ = "([\w.+!-]+)"$', module, re.MULTILINE | re.ASCII)
    build = re.search(r'^__build__ = "(\w+)"$', module, re.MULTILINE | re.ASCII)
    if version is None:
        return None
    return ReleaseIdentity(version[1], build[1] if build else "")


def release_processor(file: Path) -> str:
    """Return the architecture of a release's file, as `uname -m` prints it; "" if unknown.

    It is recorded in the archive's `__main__.py`. For the first release, it is only in the file's
    name.
    """
    try:
        main = _read_module(file, "__main__.py")
    except UsageError:
        main = ""
    found = re.search(r"^main\('(\w+)'\)$", main, re.MULTILINE | re.ASCII)
    found = found or re.search(r"-(x86_64|aarch64)\.pyz$", file.name)
    return found[1] if found else ""


def is_release(file: Path, identity: ReleaseIdentity | None = None) -> bool:
    """Whether a file is a release's file and, if `identity` is given, is from that build."""
    try:
        found = release_identity(file)
    except UsageError:
        return False
    return identity in (None, found)


def file_of_same_build(file: Path, processor: str) -> Path | None:
    """Return the file of the same build for this architecture: `file`, or another in its folder."""
    identity = release_identity(file)
    for candidate in (file, *sorted(file.parent.glob("*.pyz"))):
        if release_processor(candidate) == processor and is_release(candidate, identity):
            return candidate
    return None


def _read_module(file: Path, name: str) -> str:
    """Return a module's text, or "" if the file has none; raises UsageError if it is unreadable."""
    try:
        if file.exists() and not file.is_file():  # a pipe would block
            return ""
        with zipfile.ZipFile(file) as archive, archive.open(name) as module:
            return module.read(MAX_MODULE_BYTES).decode("utf-8")
    except OSError as error:
        raise UsageError(
            f"{file} cannot be read: {error.strerror or error} (name the file of a release with "
            "--program)"
        ) from error
    except (KeyError, *ZIP_ERRORS):
        return ""


def python_problem(version: Sequence[int]) -> str:
    """Return why the program cannot run on this Python, to follow a machine's name; or ""."""
    text = ".".join(map(str, version[:2]))
    if text in PYTHONS:
        return ""
    problem = f"has Python {text}, and nodeagent needs {PYTHONS[0]} to {PYTHONS[-1]}"
    if tuple(version) < version_numbers(PYTHONS[0]):
        return f"{problem}: create it from a newer image (Debian 12, Ubuntu 22.04 or newer)"
    return f"{problem}: use a newer nodeagent, or an older distribution"

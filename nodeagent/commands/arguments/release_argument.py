"""Finds the file of a release that machines get from the owner's computer."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from pathlib import Path

from nodeagent.commands.messages import say
from nodeagent.core import paths
from nodeagent.core.errors import UsageError


def release_finder(named_file: Path | None) -> Callable[[str], Path]:
    """Return a function that gives the file for a kind of processor, as `uname -m` names it.

    That is `named_file`, or else the program that runs here as one file. The function raises
    UsageError if `named_file` is no release's file or there is none for the processor, and
    HostError if a build fails.
    """
    if named_file is None:
        return functools.cache(_file_of_running_program)
    return lambda _processor: _checked_file(named_file)


def _checked_file(file: Path) -> Path:
    from nodeagent.machine.release.release_file import release_identity

    release_identity(file)
    return file.absolute()  # a relative path would be taken for a URL


def _file_of_running_program(processor: str) -> Path:
    from nodeagent.agent.install import running_program
    from nodeagent.machine.release import release_file

    program = running_program()
    if not program.is_self_contained:
        return _built_file(processor)
    own_file = program.file or _kept_file()
    file = release_file.file_of_same_build(own_file, processor)
    if file is None:
        version = release_file.release_identity(own_file).version
        raise UsageError(
            f"{own_file} is not for the machines' processor, {processor}: name this release's "
            f"file for them with --program nodeagent-{version}-{processor}.pyz"
        )
    return file


def _kept_file() -> Path:
    """Return the file that `install` has kept of this node's release."""
    from nodeagent.machine.linux.files import LocalFiles

    files = LocalFiles()
    digest = (files.read(paths.RELEASE_DIGEST) or "").strip()
    if not re.fullmatch("[0-9a-f]{64}", digest) or not files.exists(paths.release(digest)):
        raise UsageError(
            f"this node has no file of its release in {paths.RELEASES}: name one with "
            "--program FILE"
        )
    return paths.release(digest)


def _built_file(processor: str) -> Path:
    from nodeagent.machine.release import builder as release_builder

    def announce() -> None:
        say(f"building nodeagent for {processor} machines, once, with packages from PyPI")

    package = release_builder.read_package(release_builder.RUNNING_PACKAGE)
    return release_builder.cached_file(package, processor, release_builder.user_cache(), announce)

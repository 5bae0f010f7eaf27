"""Asks git about the files of a repository on the user's computer. It changes nothing."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.process.subprocesses import run


def find_files(repository: Path, globs: Sequence[str]) -> list[Path]:
    """Return the matching files that are tracked, or else not ignored."""
    return _list_files(repository, "--others", globs)


def tracked_although_ignored(repository: Path, globs: Sequence[str]) -> list[Path]:
    """Return the matching files on which `.gitignore` has no effect, because git tracks them."""
    return _list_files(repository, "--ignored", globs)


def _list_files(repository: Path, option: str, globs: Sequence[str]) -> list[Path]:
    """Return no files if git is not installed, or cannot read the repository."""
    # A repository can configure a program as its fsmonitor, which git would start.
    git = ("git", "-C", str(repository), "-c", "core.fsmonitor=")
    options = ("-z", "--cached", option, "--exclude-standard")
    try:
        listed = run(*git, "ls-files", *options, "--", *(f":(glob){each}" for each in globs))
    except HostError:
        return []
    return [repository / name for name in dict.fromkeys(listed.split("\0")) if name]

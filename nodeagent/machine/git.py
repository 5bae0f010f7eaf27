"""Asks git about the files of a repository on the user's computer. It changes nothing."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.process.subprocesses import run


def find_files(repository: Path, globs: Sequence[str]) -> list[Path]:
    """Return the matching files that are tracked, or else not ignored."""
    return _list_files(repository, ["--others"], _as_pathspecs(globs))


def tracked_although_ignored(repository: Path, globs: Sequence[str]) -> list[Path]:
    """Return the matching files on which `.gitignore` has no effect, because git tracks them."""
    return _list_files(repository, ["--ignored"], _as_pathspecs(globs))


def tracked_below(directory: Path) -> list[Path]:
    """Return the tracked files in a directory, even if they or the directory are missing."""
    directory = Path(os.path.realpath(directory))
    for repository in (directory, *directory.parents):
        if os.path.exists(repository / ".git"):
            return _list_files(repository, [], [f":(literal){directory.relative_to(repository)}"])
    return []


def _as_pathspecs(globs: Sequence[str]) -> list[str]:
    return [f":(glob){each}" for each in globs]


def _list_files(repository: Path, options: Sequence[str], pathspecs: Sequence[str]) -> list[Path]:
    """Return no files if git is not installed, or cannot read the repository."""
    # A repository can configure a program as its fsmonitor, which git would start.
    git = ("git", "-C", str(repository), "-c", "core.fsmonitor=")
    try:
        listed = run(
            *git, "ls-files", "-z", "--cached", *options, "--exclude-standard", "--", *pathspecs
        )
    except HostError:
        return []
    return [repository / name for name in dict.fromkeys(listed.split("\0")) if name]

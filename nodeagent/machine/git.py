"""Asks git about a repository on the user's computer. It changes nothing."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import HostError
from nodeagent.machine.process.subprocesses import run, run_to_end

COMMIT_TIMEOUT_S = 2  # a deployment goes ahead without the answer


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


def read_head(repository: Path) -> tuple[str, bool | None]:
    """Return the commit, and whether tracked files differ from it; "" and None if git cannot tell.

    Comparing the files takes long in a large repository, so the commit alone may be known.
    """
    code, status = _ask(repository, "status", "--porcelain=v2", "--branch", "--untracked-files=no")
    if code == 0:
        found = re.search(r"(?m)^# branch\.oid ([0-9a-f]+)$", status)
        has_changes = re.search(r"(?m)^[^#]", status.strip()) is not None
        return (found[1], has_changes) if found else ("", None)
    code, commit = _ask(repository, "rev-parse", "--verify", "HEAD")
    return commit.strip() if code == 0 else "", None


def is_ancestor(repository: Path, commit: str, descendant: str) -> bool | None:
    """Both are hashes. Return None if git does not know one of them, or does not answer."""
    code, _ = _ask(repository, "merge-base", "--is-ancestor", commit, descendant)
    return code == 0 if code in (0, 1) else None


def _ask(repository: Path, *words: str) -> tuple[int | None, str]:
    """Return the exit code, or None if git is absent or slow, and the output."""
    # A partial clone would fetch a commit that it lacks, and `status` would rewrite the index.
    options = ("-c", "protocol.allow=never", "--no-optional-locks")
    try:
        result = run_to_end("git", [*_git(repository), *options, *words], COMMIT_TIMEOUT_S)
    except HostError:
        return None, ""
    return result.returncode, result.stdout


def _git(repository: Path) -> tuple[str, ...]:
    """A repository can configure a program as its fsmonitor, which git would start."""
    return ("git", "-C", str(repository), "-c", "core.fsmonitor=")


def _as_pathspecs(globs: Sequence[str]) -> list[str]:
    return [f":(glob){each}" for each in globs]


def _list_files(repository: Path, options: Sequence[str], pathspecs: Sequence[str]) -> list[Path]:
    """Return no files if git is not installed, or cannot read the repository."""
    git = _git(repository)
    try:
        listed = run(
            *git, "ls-files", "-z", "--cached", *options, "--exclude-standard", "--", *pathspecs
        )
    except HostError:
        return []
    return [repository / name for name in dict.fromkeys(listed.split("\0")) if name]

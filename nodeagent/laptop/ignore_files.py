"""Adds files with keys and passwords to `.gitignore` and `.dockerignore`.

Lines are only appended, below a comment. A file that the user has excepted with `!` is left out.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from nodeagent.machine.protocols import Files

COMMENT = "# Added by nodeagent: these hold keys or passwords."
GITIGNORE = ".gitignore"
DOCKERIGNORE = ".dockerignore"


def append(files: Files, file: Path, patterns: Iterable[str], comment: str = COMMENT) -> list[Path]:
    """Add the patterns that an ignore file lacks; return the file if that has changed it."""
    text = files.read(file) or ""
    listed = {line.strip().lstrip("\ufeff!").strip("/") for line in text.splitlines()}
    missing = [pattern for pattern in patterns if pattern.strip("/") not in listed]
    if missing:
        end = "\r\n" if "\r\n" in text else "\n"
        separator = end if text and not text.endswith("\n") else ""
        files.write(file, text + separator + end.join([comment, *missing, ""]), None)
    return [file] if missing else []


def keep_out_of_git(files: Files, paths: Sequence[Path], base: Path) -> list[Path]:
    """Ignore these paths below `base`, even before it is a repository; return the changed files."""
    patterns = [f"/{pattern}" for pattern in _patterns(paths, base)]
    return append(files, base / GITIGNORE, patterns)


def keep_out_of_images(files: Files, paths: Sequence[Path], base: Path) -> list[Path]:
    """Exclude these paths below `base` from each build context; return the changed files."""
    return [
        file
        for file in _dockerignore_files(files, Path(os.path.abspath(base)))
        if append(files, file, _patterns(paths, file.parent))
    ]


def report(subject: str, changed: Iterable[Path], say: Callable[[str], None]) -> None:
    """Tell the user which ignore files have changed, if any."""
    if names := dict.fromkeys(map(os.path.relpath, changed)):
        say(f"Added the files with {subject} to {' and '.join(names)}.")


def _dockerignore_files(files: Files, base: Path) -> Iterator[Path]:
    """Yield those of `base`, and of the directories above it in its repository that have a build.

    Docker reads only the one in the context's root, or a Dockerfile's own, as `a.dockerignore`.
    """
    chain = [base, *base.parents]
    root = next((at for at, each in enumerate(chain) if files.exists(each / ".git")), 0)
    for directory in chain[: root + 1]:
        names = files.names(directory)
        if directory == base or any("dockerfile" in name.lower() for name in names):
            names = (DOCKERIGNORE, *names)
        yield from (directory / n for n in dict.fromkeys(names) if n.endswith(DOCKERIGNORE))


def _patterns(paths: Sequence[Path], base: Path) -> list[str]:
    """Return a pattern for each path below `base`. No pattern can contain a line break."""
    relative = sorted({os.path.relpath(path, base) for path in paths})
    below = [each for each in relative if Path(each).parts[:1] not in ((), ("..",))]
    escaped = (re.sub(r"^[#!]|[][*?\\]", r"\\\g<0>", each) for each in below)
    return [re.sub(r"^\s|\s$|[\r\n]", "?", each) for each in escaped]

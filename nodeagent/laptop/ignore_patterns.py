"""Writes the lines of `.gitignore` and `.dockerignore`, whose formats differ in details.

Lines are only appended, below a comment. A file that the user has excepted by name with `!` is
left out. See gitignore(5), and https://github.com/moby/patternmatcher.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from nodeagent.machine.protocols import Files

COMMENT = "# Added by nodeagent: these hold keys, passwords or data."
GITIGNORE = ".gitignore"
DOCKERIGNORE = ".dockerignore"


class Wildcard(NamedTuple):
    """The files in a directory whose names match a glob, in which only `*` is special."""

    parent: Path
    name: str


Private = Path | Wildcard  # a file, or a directory with all its contents


def git_pattern(path: Private, base: Path) -> str:
    """Return the line for a path below `base`. Only `?` can stand for a line break."""
    literal, glob = _split(path, base)
    escaped = re.sub(r"[][*?\\]", r"\\\g<0>", literal)
    return "/" + re.sub(r"[\r\n]| \Z", "?", escaped + glob)


def docker_pattern(path: Private, base: Path) -> str:
    """Return the line for a path below `base`, with `?` for each special character.

    No escape works everywhere: Docker's Python SDK has no backslash, and Docker misreads `[*]`.
    """
    literal, glob = _split(path, base)
    printable = "".join(each if each.isprintable() else "?" for each in literal)
    return re.sub(r"\A[#! ]| \Z", "?", re.sub(r"[][*\\^]", "?", printable) + glob)


def append(files: Files, file: Path, patterns: Iterable[str], comment: str = COMMENT) -> list[Path]:
    """Add the patterns that are not in effect in a file; return the file if that has changed it."""
    text = files.read(file) or ""
    lines = [_normalized(line, is_git=file.name == GITIGNORE) for line in text.split("\n")]
    missing = []
    for pattern in patterns:
        if not _is_settled(pattern.lstrip("/"), lines):
            missing.append(pattern)
            lines.append(pattern.lstrip("/"))
    if not missing:
        return []
    end = "\r\n" if "\r\n" in text else "\n"
    separator = end if text and not text.endswith("\n") else ""
    last_comment = re.findall(r"(?m)^#[^\r\n]*", text)[-1:]
    heading = [] if last_comment == [comment] else [comment]
    files.write(file, text + separator + end.join([*heading, *missing, ""]), None)
    return [file]


def added_patterns(text: str) -> list[str]:
    """Return the lines that `append` has written, and any that the user has put right below."""
    blocks = re.findall(rf"(?m)^{re.escape(COMMENT)}\r?\n((?:[^#\r\n].*\n?)*)", text)
    lines = [line.strip() for block in blocks for line in block.splitlines()]
    return [line for line in lines if line and not line.startswith("!")]


def _split(path: Private, base: Path) -> tuple[str, str]:
    """Return a path relative to `base`, as a literal beginning and a glob."""
    if isinstance(path, Wildcard):
        return "".join(f"{part}/" for part in path.parent.relative_to(base).parts), path.name
    return str(path.relative_to(base)), ""


def _normalized(line: str, *, is_git: bool) -> str:
    """Return a line without a leading slash. For git, a trailing one matches only directories.

    Docker's Python SDK does not skip a byte order mark, so a pattern after it does not count.
    """
    line = line.rstrip("\r ") if is_git else line.strip().rstrip("/")
    return re.sub(r"\A(?:\ufeff?(!))?/?", r"\1", line)


def _is_settled(pattern: str, lines: Sequence[str]) -> bool:
    """Whether the user has excepted a path, or the lines exclude it or a directory above it.

    The last matching line decides, so a later `!` with a wildcard may include the path again.
    """
    parts = pattern.split("/")
    excluding = {"/".join(parts[: length + 1]) for length in range(len(parts))}
    is_excluded = False
    for line in lines:
        if line == f"!{pattern}":
            return True
        if line in excluding:
            is_excluded = True
        elif line.startswith("!") and _may_match(line[1:], parts):
            is_excluded = False
    return is_excluded


def _may_match(negated: str, parts: Sequence[str]) -> bool:
    name = negated.rstrip("/").rpartition("/")[2].strip()
    has_wildcard = re.search(r"[*?[\\]", negated) is not None
    return has_wildcard or any(name == part or fnmatchcase(name, part) for part in parts)

"""Finds names for unpacked files on a file system that ignores case, as on macOS and Windows."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from nodeagent.core.control_characters import one_line

MARK = "case-conflict"
_MAX_STEM = 200  # leaves room for the mark in a name of 255 characters


class NewNames:
    """Gives a file another name if the file system confuses its name with a different one.

    The file system is asked, because it may also ignore how an accent is encoded.
    """

    def __init__(self) -> None:
        self.renamed: dict[Path, Path] = {}  # the wanted paths, by those that were chosen

    def choose(self, wanted: Path) -> Path:
        """Return the path to create. It exists only if a file really has the wanted name."""
        if not os.path.lexists(wanted):
            return wanted
        if wanted not in self.renamed and wanted.name in os.listdir(wanted.parent):
            return wanted
        stem = wanted.stem[: _MAX_STEM - len(wanted.suffix)]
        paths = (wanted.with_name(f"{stem}.{MARK}-{n}{wanted.suffix}") for n in itertools.count(1))
        chosen = next(path for path in paths if not os.path.lexists(path))
        self.renamed[chosen] = wanted
        return chosen


def describe(wanted: Path, chosen: Path) -> str:
    cause = "this file system confuses its name with another"
    return one_line(f"Warning: {wanted} is saved as {chosen.name}, because {cause}.")

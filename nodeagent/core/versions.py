"""Compares version strings."""

from __future__ import annotations

import re


def version_numbers(version: str) -> tuple[int, ...]:
    """Return the numbers in a version, by which versions compare: 0.10 is newer than 0.9.

    It accepts any text, including whatever another node reports as its version: a very long number
    is split into several.
    """
    return tuple(int(number) for number in re.findall("[0-9]{1,18}", version))

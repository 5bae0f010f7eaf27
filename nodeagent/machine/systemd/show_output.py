"""Parses what `systemctl show` prints."""

from __future__ import annotations

#: A unit's properties as names and values. Some, such as ExecStartPre, can come more than once.
ShownUnit = list[tuple[str, str]]


def parse_show(output: str) -> list[ShownUnit]:
    """Return the properties of each unit, in the order in which the units were named."""
    return [parse_shown_unit(paragraph) for paragraph in output.split("\n\n")]


def parse_shown_unit(paragraph: str) -> ShownUnit:
    assignments = (line.partition("=") for line in paragraph.splitlines() if line)
    return [(name, value) for name, _, value in assignments]

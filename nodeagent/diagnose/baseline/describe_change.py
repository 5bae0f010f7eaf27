"""Describes a difference in one line."""

from __future__ import annotations

import difflib

from nodeagent.core.redaction import shorten
from nodeagent.diagnose.baseline.capture_files import EMPTY_TEXT
from nodeagent.diagnose.baseline.compare_snapshots import Difference, Item

MAX_LINES = 4  # of a file, in the message about it
MAX_CHARACTERS = 300
_SUBJECT_TITLES = {
    "iptables": "firewall:",
    "nft": "firewall: nft",
    "file": "",
    "resolver": "resolver of",
}


def message(difference: Difference) -> str:
    """Return `mount /data is gone: it was /dev/sdb ext4 rw`, and the like."""
    subject, name, before, after = difference
    title = f"{_SUBJECT_TITLES.get(subject, subject)} {name}".strip()
    if subject == "file":
        description = _describe_file_change(before, after)
    elif before is None:
        description = f"is new: {after.value}" if after and after.value else "is new"
    elif after is None:
        description = f"is gone: it was {before.value}" if before.value else "is gone"
    else:
        description = f"is {after.value or 'empty'}, and was {before.value or 'empty'}"
    if subject == "unit" and after is None:
        description = "is stopped"
    return shorten(f"{title} {description}", MAX_CHARACTERS)


def _describe_file_change(before: Item | None, after: Item | None) -> str:
    if after is None:
        return "is gone"
    mode, owner, content = f"{after.value} ".split(" ", 2)
    if before is None:
        content_summary = _changed_lines("", after.detail) or (
            content if content.startswith("->") else ""
        )
        return f"is new: {content_summary.strip()}" if content_summary else "is new"
    old_mode, old_owner, old_content = f"{before.value} ".split(" ", 2)
    if content == old_content:
        if mode != old_mode:
            return f"has mode {mode}, and had {old_mode}"
        return f"belongs to {owner}, and belonged to {old_owner}"
    if "->" in content + old_content or "directory" in content + old_content:
        return f"is {_describe_file_type(content)}, and was {_describe_file_type(old_content)}"
    if after.detail == EMPTY_TEXT:
        return "was emptied"
    lines = _changed_lines(before.detail, after.detail) if before.detail and after.detail else ""
    return f"was edited: {lines}" if lines else "was edited"


def _describe_file_type(content: str) -> str:
    if content.startswith("->"):
        return f"a link to {content[3:].strip()}"
    return "a directory" if content.startswith("directory") else "a file"


def _changed_lines(before: str, after: str) -> str:
    """Return the difference between two texts as `+new line; -old line`, without comments."""
    old, new = (text.strip(EMPTY_TEXT).splitlines() for text in (before, after))
    lines = []
    for line in list(difflib.unified_diff(old, new, n=0))[2:]:
        text = " ".join(line[1:].split())
        if line.startswith(("+", "-")) and text and not text.startswith(("#", "//")):
            lines.append(f"{line[0]}{text}")
    lines.sort(key=lambda line: line[0])  # added lines first
    return "; ".join(lines[:MAX_LINES])

"""A difference in one sentence, and times as people read them."""

from __future__ import annotations

import difflib
import time

from nodeagent.diagnose.baseline.capture_files import EMPTY
from nodeagent.diagnose.baseline.snapshots import Difference, Item

MAX_LINES = 4  # of a file, in the sentence about it
LONGEST = 300
_NOUNS = {"iptables": "firewall:", "nft": "firewall: nft", "file": "", "resolver": "resolver of"}


def message(difference: Difference) -> str:
    """Return `mount /data is gone: it was /dev/sdb ext4 rw`, and the like."""
    subject, name, before, after = difference
    title = f"{_NOUNS.get(subject, subject)} {name}".strip()
    if subject == "file":
        words = _of_file(before, after)
    elif before is None:
        words = f"is new: {after.value}" if after and after.value else "is new"
    elif after is None:
        words = f"is gone: it was {before.value}" if before.value else "is gone"
    else:
        words = f"is {after.value or 'empty'}, and was {before.value or 'empty'}"
    if subject == "unit" and after is None:
        words = "is stopped"
    return f"{title} {words}"[:LONGEST]


def _of_file(before: Item | None, after: Item | None) -> str:
    if after is None:
        return "is gone"
    mode, owner, content = f"{after.value} ".split(" ", 2)
    if before is None:
        what = _lines("", after.more) or (content if content.startswith("->") else "")
        return f"is new: {what.strip()}" if what else "is new"
    old_mode, old_owner, old_content = f"{before.value} ".split(" ", 2)
    if content == old_content:
        if mode != old_mode:
            return f"has mode {mode}, and had {old_mode}"
        return f"belongs to {owner}, and belonged to {old_owner}"
    if "->" in content + old_content or "directory" in content + old_content:
        return f"is {_kind(content)}, and was {_kind(old_content)}"
    if after.more == EMPTY:
        return "was emptied"
    lines = _lines(before.more, after.more) if before.more and after.more else ""
    return f"was edited: {lines}" if lines else "was edited"


def _kind(content: str) -> str:
    if content.startswith("->"):
        return f"a link to {content[3:].strip()}"
    return "a directory" if content.startswith("directory") else "a file"


def _lines(before: str, after: str) -> str:
    """Return `+new line; -old line`, without comments."""
    old, new = (text.strip(EMPTY).splitlines() for text in (before, after))
    lines = []
    for line in list(difflib.unified_diff(old, new, n=0))[2:]:
        text = " ".join(line[1:].split())
        if line.startswith(("+", "-")) and text and not text.startswith(("#", "//")):
            lines.append(f"{line[0]}{text}")
    lines.sort(key=lambda line: line[0])  # what is new first
    return "; ".join(lines[:MAX_LINES])


def date(at: float) -> str:
    """Return a time in s since 1970 as `2026-12-24 18:00:00 UTC`."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))

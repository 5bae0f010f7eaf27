"""What has changed on a node, as `diagnose` and `nodeagent changes` tell it: plain JSON."""

from __future__ import annotations

import re
from typing import TypedDict

from nodeagent.diagnose.baseline import describe_change, revert_commands, topics
from nodeagent.diagnose.baseline.snapshot_history import Album
from nodeagent.diagnose.baseline.snapshots import Difference, Picture, compare, worth_telling

_LETS_PASS = re.compile(r"(-j (ACCEPT|RETURN|N?F?LOG)|\b(accept|return|log|counter)$)")
_STOPS = re.compile(r"-j (DROP|REJECT)|\b(drop|reject)\b")


class Change(TypedDict):
    """A difference, with all that is said of it."""

    subject: str
    name: str
    topic: str
    sentence: str
    at: float  # in s since 1970: when it was made, or else first seen; 0: only now
    is_harmless: bool  # by its kind it breaks nothing, as a rule that lets more pass
    take_back: list[str]  # commands


def since(album: Album, at: float, now: Picture) -> list[Change]:
    """Return what is not as in the last picture from before a time, the oldest change first."""
    first_seen = {}
    for page in album.pages:
        for difference in page.differences:
            first_seen[difference.subject, difference.name] = (page.at, difference.after)
    changes = []
    for difference in worth_telling(compare(album.as_of(at), now)):
        seen_at, seen = first_seen.get((difference.subject, difference.name), (0.0, None))
        after = difference.after
        is_the_same = (seen and seen.value) == (after and after.value)
        changes.append(told(difference, seen_at if is_the_same else 0.0, at))
    return sorted(changes, key=lambda change: change["at"] or float("inf"))


def kept(album: Album) -> list[Change]:
    """Return each change in the album, those that were undone later too; the oldest first."""
    changes = []
    for page in album.pages:
        changes += [told(each, page.at, page.at - 1) for each in worth_telling(page.differences)]
    return changes


def told(difference: Difference, seen_at: float, unchanged_at: float) -> Change:
    """Return a difference that was first seen at one time, and was not there at the other."""
    made_at = difference.after.at if difference.after else 0.0
    return {
        "subject": difference.subject,
        "name": difference.name,
        "topic": topics.of(difference),
        "sentence": describe_change.message(difference),
        "at": made_at or seen_at,
        "is_harmless": _is_harmless(difference),
        "take_back": revert_commands.commands(difference, unchanged_at),
    }


def _is_harmless(difference: Difference) -> bool:
    subject, name, before, after = difference
    if subject in ("iptables", "nft"):
        text = f"{name} {after.value if after else ''}"
        if " -N " in name or name.startswith("table ") or "policy accept" in text:
            return True
        if after is None:
            return bool(_STOPS.search(name)) or " -P " in name
        return bool(_LETS_PASS.search(name))
    is_directory = (after or before or ("",))[0].endswith("directory")
    if subject == "file" and is_directory and name.startswith(("/etc/", "/run/")):
        return before is None or after is None  # the files in it tell
    return before is None and subject in ("package", "unit", "container", "service", "node", "link")

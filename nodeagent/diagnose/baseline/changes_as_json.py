"""Reports a node's changes as plain JSON, for `diagnose` and `nodeagent changes`."""

from __future__ import annotations

import re
from typing import TypedDict

from nodeagent.diagnose.baseline import change_topics, describe_change
from nodeagent.diagnose.baseline.compare_snapshots import (
    Difference,
    Snapshot,
    compare,
    without_implied,
)
from nodeagent.diagnose.baseline.snapshot_history import SnapshotHistory

_ACCEPTING_RULE = re.compile(r"(-j (ACCEPT|RETURN|N?F?LOG)|\b(accept|return|log|counter)$)")
_BLOCKING_RULE = re.compile(r"-j (DROP|REJECT)|\b(drop|reject)\b")


class ReportedChange(TypedDict):
    """A difference with its description. The keys are part of the format of bundles."""

    subject: str
    name: str
    topic: str
    sentence: str
    at: float  # in s since 1970: when it was made, or else first seen; 0: first seen now
    is_harmless: bool  # this kind of change breaks nothing, such as a rule that accepts more
    take_back: list[str]  # always empty; earlier releases need the key to open a bundle


def changes_since(history: SnapshotHistory, at: float, current: Snapshot) -> list[ReportedChange]:
    """Return how `current` differs from the last snapshot up to a time, oldest change first."""
    first_seen = {}
    for entry in history.entries:
        for difference in entry.differences:
            first_seen[difference.subject, difference.name] = (entry.at, difference.after)
    changes = []
    for difference in without_implied(compare(history.as_of(at), current)):
        seen_at, seen = first_seen.get((difference.subject, difference.name), (0.0, None))
        after = difference.after
        is_the_same = (seen and seen.value) == (after and after.value)
        changes.append(report_difference(difference, seen_at if is_the_same else 0.0))
    return sorted(changes, key=lambda change: change["at"] or float("inf"))


def recorded_changes(history: SnapshotHistory) -> list[ReportedChange]:
    """Return every change in the history, oldest first, including those undone later."""
    changes = []
    for entry in history.entries:
        changes += [
            report_difference(each, entry.at) for each in without_implied(entry.differences)
        ]
    return changes


def report_difference(difference: Difference, seen_at: float) -> ReportedChange:
    """Describe a difference that was first seen at `seen_at` (0: now)."""
    made_at = difference.after.at if difference.after else 0.0
    return {
        "subject": difference.subject,
        "name": difference.name,
        "topic": change_topics.topic_of_difference(difference),
        "sentence": describe_change.message(difference),
        "at": made_at or seen_at,
        "is_harmless": _is_harmless(difference),
        "take_back": [],
    }


def _is_harmless(difference: Difference) -> bool:
    subject, name, before, after = difference
    if subject in ("iptables", "nft"):
        text = f"{name} {after.value if after else ''}"
        if " -N " in name or name.startswith("table ") or "policy accept" in text:
            return True
        if after is None:
            return bool(_BLOCKING_RULE.search(name)) or " -P " in name
        return bool(_ACCEPTING_RULE.search(name))
    is_directory = (after or before or ("",))[0].endswith("directory")
    if subject == "file" and is_directory and name.startswith(("/etc/", "/run/")):
        return before is None or after is None  # the files in it are reported themselves
    return before is None and subject in ("package", "unit", "container", "service", "node", "link")

"""Stores a node's snapshots: the latest in full, and the earlier ones as differences.

They are all in one file, `paths.SNAPSHOTS`, which is written only when something has changed.
"""

from __future__ import annotations

import json
from dataclasses import field, replace
from typing import Any, NamedTuple

from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.diagnose.baseline.compare_snapshots import Difference, Item, Snapshot, compare

FORMAT = 1
RETENTION_S = 42 * DAY_S
MAX_BYTES = 4_194_304  # of the file
MAX_HISTORY_BYTES = 1_048_576  # of the differences in it


class HistoryEntry(NamedTuple):
    """How one snapshot differs from the one before it."""

    at: float  # when it was taken, in s since 1970
    differences: list[Difference]


@frozen_dataclass(kw_only=True)
class SnapshotHistory:
    """All stored snapshots of a node. The history is empty if `latest` is."""

    latest: Snapshot = field(default_factory=dict)
    first_at: float = 0.0  # the time of the oldest snapshot that the entries lead back to
    entries: tuple[HistoryEntry, ...] = ()  # the oldest first
    healthy_at: float = 0.0  # the time of the baseline, the last healthy snapshot; 0: there is none
    passed_probes: tuple[str, ...] = ()  # the names of the active probes that passed then

    def as_of(self, at: float) -> Snapshot:
        """Return the last snapshot taken at or before a time; the oldest if there is none."""
        snapshot = {subject: dict(items) for subject, items in self.latest.items()}
        for entry in reversed(self.entries):
            if entry.at <= at:
                break
            for subject, name, before, _ in entry.differences:
                if before is None:
                    snapshot[subject].pop(name, None)
                else:
                    snapshot[subject][name] = before
        return snapshot

    def with_snapshot(self, snapshot: Snapshot, at: float) -> SnapshotHistory:
        """Return the history with a snapshot added, and pruned by age and size.

        The entries that lead back to the baseline are never pruned. If they leave no space for the
        new snapshot, it is not added.
        """
        if not self.latest:
            return replace(self, latest=snapshot, first_at=at)
        entries = list(self.entries)
        differences = compare(self.latest, snapshot)
        if differences:
            entries.append(HistoryEntry(at, differences))
        first_at = self.first_at
        sizes = [len(json.dumps(entry)) for entry in entries]
        while entries and (sum(sizes) > MAX_HISTORY_BYTES or entries[0].at < at - RETENTION_S):
            if 0 < self.healthy_at < entries[0].at:
                if sum(sizes) > MAX_HISTORY_BYTES:
                    return self
                break
            first_at = entries.pop(0).at
            sizes.pop(0)
        latest = {**self.latest, **snapshot}
        return replace(self, latest=latest, first_at=first_at, entries=tuple(entries))

    def next_snapshot_time(self, now: float) -> float:
        """Return the next snapshot's time: later than all others, even if the clock went back."""
        times = [self.first_at, self.healthy_at, *(entry.at for entry in self.entries[-1:])]
        return float(max(int(now), int(max(times)) + 1))

    def dump(self) -> str:
        """Return the file's content. Other releases read it, so its keys must not change."""
        data = {
            "format": FORMAT,
            "latest": self.latest,
            "first_at": self.first_at,
            "pages": self.entries,
            "well_at": self.healthy_at,
            "worked": self.passed_probes,
        }
        return json.dumps(data, separators=(",", ":")) + "\n"

    @classmethod
    def parse(cls, text: str | None) -> SnapshotHistory:
        """Read what `dump` returned; any other text gives an empty history, which starts anew."""
        try:
            data = json_text.parse(text or "")
            history = cls(
                latest=parse_snapshot(data["latest"]),
                first_at=json_text.valid_seconds(data["first_at"]),
                entries=tuple(map(_parse_entry, data["pages"])),
                healthy_at=json_text.valid_seconds(data["well_at"]),
                passed_probes=tuple(map(str, data["worked"])),
            )
            subjects = {each.subject for entry in history.entries for each in entry.differences}
            return (
                history if data["format"] == FORMAT and subjects <= set(history.latest) else cls()
            )
        except (ValueError, TypeError, KeyError, AttributeError):
            return cls()


def parse_snapshot(data: Any) -> Snapshot:
    """Read a snapshot from JSON; raises ValueError, TypeError or AttributeError if invalid."""
    return {
        subject: {name: _parse_item(fields) for name, fields in items.items()}
        for subject, items in data.items()
    }


def _parse_item(fields: Any) -> Item:
    value, at, more = fields
    return Item(str(value), json_text.valid_seconds(at), str(more))


def _parse_entry(fields: Any) -> HistoryEntry:
    at, stored_differences = fields
    differences = []
    for subject, name, before, after in stored_differences:
        old, new = (None if item is None else _parse_item(item) for item in (before, after))
        differences.append(Difference(str(subject), str(name), old, new))
    return HistoryEntry(json_text.valid_seconds(at), differences)

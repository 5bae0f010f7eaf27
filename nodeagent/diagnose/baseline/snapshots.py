"""Snapshots of a node's configuration: how two are compared, and how they are stored."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import field, replace
from typing import Any, NamedTuple

from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S

# -- Snapshots and their differences

#: The interfaces that the Engine creates and removes with its networks.
ENGINE_BRIDGE = re.compile(r"\bbr-[0-9a-f]{12}\b")
#: A snapshot has all files below these. Any other path is added only once a container mounts it.
TREES = (
    *("/etc", "/run/systemd/system", "/run/systemd/resolved.conf.d"),
    *("/usr/share/keyrings", "/usr/local/share/ca-certificates", "/usr/local/sbin"),
)
EMPTY_TEXT = "\0"  # an empty file's `Item.detail`, where "" means that the text is not stored


class Item(NamedTuple):
    """One entry of a snapshot, such as a mount. Only `value` is compared."""

    value: str = ""
    at: float = 0.0  # when it last changed, in s since 1970; 0 if unknown
    detail: str = ""  # a file's text


Items = dict[str, Item]  # by name
#: Items by subject, such as `mount`. A subject that could not be read is absent, and not compared.
Snapshot = dict[str, Items]


class ItemDifference(NamedTuple):
    """An item that differs between two snapshots; None on the side that lacks it."""

    subject: str
    name: str
    before: Item | None
    after: Item | None


def compare(before: Snapshot, after: Snapshot) -> list[ItemDifference]:
    """Return what differs, in the subjects that both snapshots have."""
    differences: list[ItemDifference] = []
    for subject in after:
        if subject in before:
            differences += _compare_items(subject, before[subject], after[subject])
    return differences


def _compare_items(subject: str, before: Items, after: Items) -> Iterator[ItemDifference]:
    for name in {**before, **after}:
        old = before.get(name)
        new = after.get(name)
        if old is None or new is None or old.value != new.value:
            yield ItemDifference(subject, name, old, new)


def without_implied(differences: list[ItemDifference]) -> list[ItemDifference]:
    """Return the differences without those that merely follow from another one.

    These are left out:

    - the address and route of an Engine network that was created or removed
    - the settings (named like `web: image`) of an interface, container, service or node that was
      created or removed
    - the mode of a directory on which something else is mounted
    - a path that is new only in the snapshot, because a container has begun to mount it
    """
    added_or_removed = {
        (difference.subject, difference.name)
        for difference in differences
        if difference.before is None or difference.after is None
    }
    mounts = {difference.name for difference in differences if difference.subject == "mount"}
    remaining = []
    for difference in differences:
        bridge = ENGINE_BRIDGE.search(difference.name)
        parent, has_parent, _ = difference.name.partition(": ")
        if bridge and ("link", bridge[0]) in added_or_removed:
            continue
        if has_parent and (difference.subject, parent) in added_or_removed:
            continue
        if difference.subject == "sysctl" and ("sysctl", difference.name) in added_or_removed:
            continue
        if difference.subject == "file" and difference.name in mounts:
            continue
        is_new_file = difference.subject == "file" and difference.before is None
        if is_new_file and not difference.name.startswith(TREES):
            continue
        remaining.append(difference)
    return remaining


# -- Snapshot history

FORMAT = 1
RETENTION_S = 42 * DAY_S
MAX_BYTES = 4_194_304  # of the file
MAX_HISTORY_BYTES = 1_048_576  # of the differences in it


class HistoryEntry(NamedTuple):
    """How one snapshot differs from the one before it."""

    at: float  # when it was taken, in s since 1970
    differences: list[ItemDifference]


@frozen_dataclass(kw_only=True)
class SnapshotHistory:
    """All stored snapshots of a node: the latest in full, and the earlier ones as differences.

    They are in one file, `paths.SNAPSHOTS`, which is written only when something has changed. The
    history is empty if `latest` is.
    """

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
        """Read what `dump` returned; any other text gives an empty history."""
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
        differences.append(ItemDifference(str(subject), str(name), old, new))
    return HistoryEntry(json_text.valid_seconds(at), differences)

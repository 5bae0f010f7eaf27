"""The tags of restic's snapshots, and the choice of those to restore.

A snapshot has one volume. It counts as consistent only with the tag for that, which it gets when
that is known, so no kill can make one pass for it. Every later release has to read these tags.
"""

from __future__ import annotations

import math
import urllib.parse
from collections.abc import Iterable, Sequence

from nodeagent.core.durations import DAY_S
from nodeagent.machine.volumes.restic import Snapshot
from nodeagent.shared.records.volume_records import Consistency

CONSISTENT: Consistency = "consistent"
DUMP: Consistency = "dump"
_VOLUME, _WITH = "volume=", "with="
#: A consistent snapshot is restored in place of a newer one that is not, up to this much newer.
PREFER_CONSISTENT_S = DAY_S


def for_volume(name: str, group: Iterable[str]) -> list[str]:
    """Return the tags that name a volume, and the others that are stored with the same time."""
    others = [f"{_WITH}{urllib.parse.quote(other)}" for other in group if other != name]
    return [f"{_VOLUME}{urllib.parse.quote(name)}", *others]


def volume(snapshot: Snapshot) -> str:
    return next(iter(_values(snapshot, _VOLUME)), "")


def consistency(snapshot: Snapshot) -> Consistency:
    return next((tag for tag in (CONSISTENT, DUMP) if tag in snapshot.tags), "inconsistent")


def choose(snapshots: Sequence[Snapshot], before: float) -> dict[str, Snapshot]:
    """Return the snapshot to restore for each volume; with `before`, none that is later.

    One whose group was not stored whole is left out, or a database could get the log of another
    hour.
    """
    stored = {(volume(each), each.taken_at, consistency(each)) for each in snapshots}

    def is_usable(snapshot: Snapshot) -> bool:
        others = _values(snapshot, _WITH)
        is_whole = all(
            (name, snapshot.taken_at, consistency(snapshot)) in stored for name in others
        )
        return is_whole and snapshot.taken_at <= (before or math.inf)

    def rank(snapshot: Snapshot) -> float:
        is_inconsistent = consistency(snapshot) == "inconsistent"
        return snapshot.taken_at - (PREFER_CONSISTENT_S if is_inconsistent else 0)

    best_last = sorted(filter(is_usable, snapshots), key=rank)
    return {volume(snapshot): snapshot for snapshot in best_last if volume(snapshot)}


def _values(snapshot: Snapshot, prefix: str) -> list[str]:
    tags = [tag for tag in snapshot.tags if tag.startswith(prefix)]
    return [urllib.parse.unquote(tag.removeprefix(prefix)) for tag in tags]

"""The tags of restic's snapshots.

A snapshot has one volume. It counts as consistent only with the tag for that, which it gets when
that is known, so no kill can make one pass for it. Every later release has to read these tags.
"""

from __future__ import annotations

import urllib.parse
from collections.abc import Iterable

from nodeagent.machine.volumes.restic import Snapshot
from nodeagent.shared.records.volume_records import Consistency

CONSISTENT: Consistency = "consistent"
DUMP: Consistency = "dump"
_VOLUME, _WITH = "volume=", "with="


def for_volume(name: str, group: Iterable[str]) -> list[str]:
    """Return the tags that name a volume, and the others that are stored with the same time."""
    others = [f"{_WITH}{urllib.parse.quote(other)}" for other in group if other != name]
    return [f"{_VOLUME}{urllib.parse.quote(name)}", *others]


def volume(snapshot: Snapshot) -> str:
    return next(iter(_values(snapshot, _VOLUME)), "")


def consistency(snapshot: Snapshot) -> Consistency:
    return next((tag for tag in (CONSISTENT, DUMP) if tag in snapshot.tags), "inconsistent")


def others_in_group(snapshot: Snapshot) -> list[str]:
    """Return the volumes that were stored together with this one."""
    return _values(snapshot, _WITH)


def _values(snapshot: Snapshot, prefix: str) -> list[str]:
    tags = [tag for tag in snapshot.tags if tag.startswith(prefix)]
    return [urllib.parse.unquote(tag.removeprefix(prefix)) for tag in tags]

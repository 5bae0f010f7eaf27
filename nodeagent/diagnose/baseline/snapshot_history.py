"""The pictures that a node keeps: the last one whole, and the others as differences from it.

They are one file, `paths.SNAPSHOTS`, which is written only when something has changed.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from nodeagent.diagnose.baseline.snapshots import Difference, Item, Picture, compare
from nodeagent.machine import json_text

FORMAT = 1
KEPT_S = 42 * 86400.0
MAX_BYTES = 4_194_304  # of the file
HISTORY_BYTES = 1_048_576  # of the differences in it


class Page(NamedTuple):
    """What was different in one picture, from the one before it."""

    at: float  # when it was taken, in s since 1970
    differences: list[Difference]


@dataclass(frozen=True, kw_only=True)
class Album:
    """All that is kept. Without a `latest` picture, nothing is."""

    latest: Picture = field(default_factory=dict)
    first_at: float = 0.0  # when the oldest picture was taken that the pages lead back to
    pages: tuple[Page, ...] = ()  # the oldest first
    well_at: float = 0.0  # of the last picture in which the node was well; 0: in none
    worked: tuple[str, ...] = ()  # the names of the trials that succeeded then

    def as_of(self, at: float) -> Picture:
        """Return the last picture from before a time; the oldest, if none is."""
        picture = {subject: dict(items) for subject, items in self.latest.items()}
        for page in reversed(self.pages):
            if page.at <= at:
                break
            for subject, name, before, _ in page.differences:
                if before is None:
                    picture[subject].pop(name, None)
                else:
                    picture[subject][name] = before
        return picture

    def with_picture(self, picture: Picture, at: float) -> Album:
        """Return the album with one more picture, and without those that are too old or too many.

        The way back to when the node was well is never cut: where there is no room beside it, the
        picture is not kept.
        """
        if not self.latest:
            return replace(self, latest=picture, first_at=at)
        pages = list(self.pages)
        differences = compare(self.latest, picture)
        if differences:
            pages.append(Page(at, differences))
        first_at = self.first_at
        sizes = [len(json.dumps(page)) for page in pages]
        while pages and (sum(sizes) > HISTORY_BYTES or pages[0].at < at - KEPT_S):
            if 0 < self.well_at < pages[0].at:
                if sum(sizes) > HISTORY_BYTES:
                    return self
                break
            first_at = pages.pop(0).at
            sizes.pop(0)
        latest = {**self.latest, **picture}
        return replace(self, latest=latest, first_at=first_at, pages=tuple(pages))

    def next_time(self, now: float) -> float:
        """Return the time for the next picture: after all others, whatever the clock has done."""
        times = [self.first_at, self.well_at, *(page.at for page in self.pages[-1:])]
        return float(max(int(now), int(max(times)) + 1))

    def dump(self) -> str:
        """Return what the file holds."""
        return json.dumps({"format": FORMAT, **vars(self)}, separators=(",", ":")) + "\n"

    @classmethod
    def parse(cls, text: str | None) -> Album:
        """Read what `dump` returned; anything else is an empty album, and is begun anew."""
        try:
            data = json_text.parse(text or "")
            album = cls(
                latest=parse_picture(data["latest"]),
                first_at=json_text.time_of(data["first_at"]),
                pages=tuple(map(_page, data["pages"])),
                well_at=json_text.time_of(data["well_at"]),
                worked=tuple(map(str, data["worked"])),
            )
            subjects = {each.subject for page in album.pages for each in page.differences}
            return album if data["format"] == FORMAT and subjects <= set(album.latest) else cls()
        except (ValueError, TypeError, KeyError, AttributeError):
            return cls()


def parse_picture(data: Any) -> Picture:
    """Read a picture from JSON; raises ValueError, TypeError or AttributeError if it is none."""
    return {
        subject: {name: _item(row) for name, row in items.items()}
        for subject, items in data.items()
    }


def _item(row: Any) -> Item:
    value, at, more = row
    return Item(str(value), json_text.time_of(at), str(more))


def _page(row: Any) -> Page:
    at, rows = row
    differences = []
    for subject, name, before, after in rows:
        old, new = (None if item is None else _item(item) for item in (before, after))
        differences.append(Difference(str(subject), str(name), old, new))
    return Page(json_text.time_of(at), differences)

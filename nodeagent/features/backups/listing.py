"""The list of `nodeagent backup`: what the cluster has, and what this node has."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.features.backups import retention, status_text
from nodeagent.features.backups.job import Keeper
from nodeagent.features.backups.timer import summarise
from nodeagent.machine import records
from nodeagent.steps.records.backup_records import Index


@dataclass(frozen=True)
class Row:
    name: str
    taken_at: float  # in s since 1970
    size: int  # in bytes
    is_here: bool
    is_sent: bool


@dataclass(frozen=True)
class Listing:
    """As `--json` prints it."""

    message: Annotated[str, records.Key("sentence")]
    backups: list[Row]  # the newest first
    keepers: list[str]  # the workers that have copies, beside all servers
    failures: dict[str, str]


def read(keeper: Keeper) -> Listing:
    """Without Consul it has this node's files alone, which is when they are needed."""
    now = keeper.host.clock.now()
    index = Index()
    sentence = "Consul does not answer, so these are only this node's"
    with contextlib.suppress(HostError):
        index = keeper.index()
        summary = replace(summarise(keeper.spec, index, None, now), trouble="")
        sentence = status_text.message(summary, now)
    here = retention.backups_among(keeper.host.files.names(paths.BACKUPS))
    stored = {each.name: each for each in index.backups}
    rows = []
    for name in reversed(retention.backups_among({*here, *stored})):
        size = stored[name].size if name in stored else keeper.tools.size(paths.BACKUPS / name)
        is_sent = name in stored and stored[name].is_sent
        rows.append(Row(name, retention.taken_at(name) or 0.0, size, name in here, is_sent))
    failures = {name: failure.words for name, failure in index.failures.items()}
    return Listing(sentence, rows, list(index.keepers), failures)


def lines(listing: Listing) -> Iterator[str]:
    """Yield sentences, and the table's rows, which begin with a space."""
    yield f"backups: {listing.message}"
    for row in listing.backups:
        marks = [mark for mark, holds in (("here", row.is_here), ("sent", row.is_sent)) if holds]
        yield f"  {row.name}  {-(-row.size // 1024):7} KiB  {', '.join(marks)}".rstrip()
    if listing.backups:
        keepers = "".join(f", {name}" for name in listing.keepers)
        yield f"kept in {paths.BACKUPS} on all servers{keepers}"
    for name, failure in listing.failures.items():
        yield f"{name}: {failure}"

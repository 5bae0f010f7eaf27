"""With what this node is compared, and what differs from that.

That is the node itself when it was last well; or, if it never was, a sibling of its role that is.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field, replace
from typing import TypedDict

from nodeagent import paths
from nodeagent.diagnose.baseline import change_report, peer_baseline, snapshot_history
from nodeagent.diagnose.baseline.capture import take
from nodeagent.diagnose.baseline.change_report import Change
from nodeagent.diagnose.baseline.peer_baseline import Sketch
from nodeagent.diagnose.baseline.snapshot_history import Album
from nodeagent.diagnose.baseline.snapshots import Picture, View, compare, worth_telling
from nodeagent.diagnose.facts import Context, Source
from nodeagent.diagnose.facts.consul_cluster import Asker
from nodeagent.diagnose.facts.engine_config import data_root
from nodeagent.errors import HostError
from nodeagent.steps.records.kv_keys import Keys

MAX_CHANGES = 200  # of each kind, in the facts
EARLIER_SUBJECTS = ("file", "package")  # whose changes may show only when a program starts again


@dataclass(frozen=True, kw_only=True)
class Well:
    """A node that was well; all is empty where none is known."""

    at: float = 0.0  # in s since 1970
    sibling: str = ""  # its name, if it is not this node
    picture: Picture = field(default_factory=dict)
    worked: tuple[str, ...] = ()  # the names of trials


class Changes(TypedDict):
    """What differs from a node that was well."""

    well_at: float  # 0: none is known
    sibling: str
    since: list[Change]
    earlier: list[Change]  # what was changed before that, and is still so


NO_CHANGES: Changes = {"well_at": 0, "sibling": "", "since": [], "earlier": []}


def kept_album(context: Context) -> Album:
    """Return the pictures that this node has kept."""
    if not context.probes.is_root():
        raise PermissionError(1, "", str(paths.SNAPSHOTS))
    with contextlib.suppress(HostError):
        return Album.parse(context.probes.read(str(paths.SNAPSHOTS), snapshot_history.MAX_BYTES))
    return Album()


def view(context: Context) -> View:
    """Return what a picture of this machine is taken with."""
    running: frozenset[str] = frozenset()
    with contextlib.suppress(HostError):
        running = frozenset(filter(context.is_active, context.units))
    return View(
        probes=context.probes,
        data_root=data_root(context),
        running_units=running,
        earlier=context.once(kept_album).latest,
    )


def picture_now(context: Context) -> Picture:
    """Return the picture of this node as it is."""
    return take(context.once(view))


def well(context: Context) -> Well:
    """Return the node with which this one is compared."""
    if context.comparison.is_forgetful:
        return Well()
    kept = context.once(kept_album)
    if kept.well_at and not context.comparison.sibling:
        return Well(at=kept.well_at, picture=kept.as_of(kept.well_at), worked=kept.worked)
    sketch = context.comparison.sibling or _sibling(context)
    if sketch is None:
        return Well()
    return Well(at=sketch.at, sibling=sketch.node, picture=sketch.picture, worked=sketch.worked)


def _sibling(context: Context) -> Sketch | None:
    if context.spec is None:
        return None
    return Sketch.parse(read_key(context, Keys(context.spec.key_prefix).sketch(context.spec.role)))


def read_key(context: Context, key: str) -> str:
    """Return a value of the cluster's record; "" where there is none, or no server answers."""
    value, _ = Asker(context.probes).ask(f"kv/{key}?raw&stale")
    return value if isinstance(value, str) else ""


def _changes(context: Context) -> Changes:
    before = context.once(well)
    if not before.at:
        return NO_CHANGES
    now = context.once(picture_now)
    found = Changes(well_at=before.at, sibling=before.sibling, since=[], earlier=[])
    if before.sibling:
        for difference in worth_telling(compare(before.picture, peer_baseline.alike(now))):
            found["since"].append({**change_report.told(difference, 0, 0), "take_back": []})
        return found
    kept = context.once(kept_album)
    found["since"] = change_report.since(kept, before.at, now)[:MAX_CHANGES]
    until_well = replace(kept, pages=tuple(page for page in kept.pages if page.at <= before.at))
    latest = {
        (change["subject"], change["name"]): change for change in change_report.kept(until_well)
    }
    for change in found["since"]:
        latest.pop((change["subject"], change["name"]), None)
    earlier = [change for change in latest.values() if change["subject"] in EARLIER_SUBJECTS]
    earlier = [change for change in earlier if change["topic"]]
    found["earlier"] = sorted(earlier, key=lambda change: change["at"])[-MAX_CHANGES:]
    return found


CHANGES = Source("changes", _changes, is_slow=True)
SOURCES = (CHANGES,)

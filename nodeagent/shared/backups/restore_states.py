"""The states of a `VolumeRestore`, and every transition between them.

| state       | what happens                                             | its services    |
|-------------|----------------------------------------------------------|-----------------|
| waiting     | nothing: it lacks backups or a node, or it has failed    | are blocked     |
| copying     | the source of a move backs the volumes up                | run             |
| downloading | the target downloads the snapshots, next to the volumes  | run, or wait    |
| saving      | the source sets its volumes aside, and backs them up     | stop            |
| exchanging  | the target swaps the downloads into place                | are stopped     |
| returning   | it has failed, and the source puts its volumes back      | are stopped     |
| done        | the data is in place on `node`                           | start there     |
| ended       | nothing: the record is kept for a day                    | are released    |

A move begins in `copying`, and a restore in `downloading`. The restores for a lost node or cluster
begin in `waiting`, and the record of --empty is `ended` from the start. A restore has failed if it
has an `error`, whatever its state.

Servers of earlier releases read the same records, so no state can be added or renamed.
volumes/transfer/restore_events.py finds most of the events.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Literal

from nodeagent.shared.records.volume_records import RestoreState, VolumeRestore

Event = Literal[
    "chosen",  # a server has chosen its backups and its node
    "copied",  # the source has taken the first backup of a move
    "downloaded",  # all targets of its batch have their snapshots
    "saved",  # and all sources, if there are any, have backed up their volumes
    "in place",  # the target has swapped the volumes in, or has kept its own
    "returned",  # the source has its volumes back
    "settled",  # the services run, or their own constraints keep them with the data
    "failed",  # or it was cancelled
]
Transition = tuple[RestoreState, Event, Callable[[VolumeRestore], bool], RestoreState]


def _always(_restore: VolumeRestore) -> bool:
    return True


def _has_source(restore: VolumeRestore) -> bool:
    return bool(restore.source)


def _lacks_data(restore: VolumeRestore) -> bool:
    return restore.is_awaited


# The first row that matches applies. In any state, a later command can end it: see `superseded`.
# fmt: off
TRANSITIONS: tuple[Transition, ...] = (
    # state         event         condition    next state
    ("waiting",     "chosen",     _always,     "downloading"),
    ("waiting",     "in place",   _always,     "done"),

    ("copying",     "copied",     _always,     "downloading"),
    ("copying",     "failed",     _always,     "ended"),

    ("downloading", "downloaded", _always,     "saving"),
    ("downloading", "saved",      _always,     "exchanging"),
    ("downloading", "in place",   _always,     "done"),
    ("downloading", "failed",     _lacks_data, "waiting"),
    ("downloading", "failed",     _always,     "ended"),

    ("saving",      "saved",      _always,     "exchanging"),
    ("saving",      "in place",   _always,     "done"),
    ("saving",      "failed",     _has_source, "returning"),
    ("saving",      "failed",     _lacks_data, "waiting"),
    ("saving",      "failed",     _always,     "ended"),

    ("exchanging",  "in place",   _always,     "done"),
    ("exchanging",  "failed",     _has_source, "returning"),
    ("exchanging",  "failed",     _always,     "waiting"),

    ("returning",   "returned",   _lacks_data, "waiting"),
    ("returning",   "returned",   _always,     "done"),

    ("done",        "settled",    _always,     "ended"),
)
# fmt: on


def after(restore: VolumeRestore, event: Event) -> VolumeRestore:
    """Return a restore in its next state; unchanged if the event means nothing in its state."""
    for state, cause, condition, following in TRANSITIONS:
        if (state, cause) == (restore.state, event) and condition(restore):
            return _entering(restore, event, following)
    return restore


def failed(restore: VolumeRestore, error: str, *, is_damaged: bool = False) -> VolumeRestore:
    """Return a restore after a failure. In a cluster's restore, its node tries again instead."""
    restore = replace(restore, error=error, is_damaged=is_damaged)
    return restore if restore.is_automatic and not is_damaged else after(restore, "failed")


def superseded(restore: VolumeRestore, reason: str = "") -> VolumeRestore:
    """Return a restore that a later command has ended. An unfinished one fails for this reason."""
    error = restore.error or (reason if restore.is_unfinished else "")
    return replace(restore, state="ended", error=error)


def _entering(restore: VolumeRestore, event: Event, state: RestoreState) -> VolumeRestore:
    restore = replace(restore, state=state)
    if event not in ("failed", "returned"):
        # An earlier attempt may have failed. Only a failed restore settles with its error.
        return restore if event == "settled" else replace(restore, error="", fix=())
    if state == "waiting":  # for the user
        return replace(restore, is_awaited=True, is_automatic=False)
    if state == "done":  # the services have to start on the source again
        return replace(restore, node=restore.source, consul_id=restore.source_id, replaces=())
    return replace(restore, replaces=()) if state == "ended" else restore

"""Finds out whether a container has written a file to one of its volumes."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import PurePosixPath

from nodeagent.core.errors import HostError
from nodeagent.machine.process.subprocesses import run
from nodeagent.machine.volumes.listings import ListedContainer, Volume

SEARCH_TIMEOUT_S = 3.0
_MAX_AGE_S = 600.0  # of an answer that is used again
_PAUSE_FACTOR = 300  # a search of 0.1 s is repeated after 30 s

_answers: dict[tuple[str, ...], tuple[bool, float]] = {}  # each with its expiry, by the command


def search_command(container: ListedContainer, volume: Volume) -> tuple[str, ...]:
    """Return a command that prints something if a local volume has a file of this container.

    The Engine copies the image's files when it creates the container, and writes the file
    `hostname` when it starts it. `StartedAt` would not do: some Engines set it only after the
    program has begun. No program can set the ctime that is compared. For a container that was
    never started, and only holds the volume, any file counts.
    """
    data_root = PurePosixPath(volume.mount_point).parent.parent.parent
    started = data_root / "containers" / container.id / "hostname"
    tests = ["-type", "f"]
    if container.state != "created":
        tests += ["-cnewer", str(started)]
    return ("find", volume.mount_point, "-ignore_readdir_race", *tests, "-printf", "1", "-quit")


def has_new_file(command: Sequence[str], timeout_s: float = SEARCH_TIMEOUT_S) -> bool:
    """Run a `search_command` on this node. A volume that cannot be searched may have data.

    The agent asks in every round, so an answer is kept for longer the more it has cost.
    """
    began, key = time.monotonic(), tuple(command)
    with contextlib.suppress(OSError):  # `deploy` replaces the directory when it carries the data
        key += (str(os.stat(command[1]).st_ino),)
    for expired in [each for each, (_, expiry) in list(_answers.items()) if expiry < began]:
        _answers.pop(expired, None)
    if known := _answers.get(key):
        return known[0]
    try:
        is_found = is_lasting = bool(run(*command, timeout_s=timeout_s))
    except HostError:
        is_found, is_lasting = True, False
    pause_s = _MAX_AGE_S if is_lasting else (time.monotonic() - began) * _PAUSE_FACTOR
    _answers[key] = (is_found, began + min(pause_s, _MAX_AGE_S))
    return is_found

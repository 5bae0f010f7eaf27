"""Pauses a node: its agent keeps observing and reporting, but changes nothing.

`nodeagent pause` writes a file that survives reboots, and `resume` removes it. Each round of the
agent reads it, and so must every command that changes the node directly (`refuse_if_paused`).

A round holds the lock `paths.LOCK`. After writing the file, `begin` waits until no round is
running, so that nothing changes any more once `nodeagent pause` has returned.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Annotated

from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.reports.node_status import PAUSED

ROUND_TIMEOUT_S = 120.0  # for a running round to end; most take less than a second


@frozen_dataclass
class Pause:
    """Since when, by whom and why a node is paused; `str()` includes all three."""

    since: json_records.Seconds  # in s since 1970
    by: str
    reason: Annotated[str, json_records.Key("why")]

    def __str__(self) -> str:
        since = time.gmtime(self.since)
        date = time.strftime("%Y-%m-%d %H:%M:%S UTC", since)
        reason = f" ({self.reason})" if self.reason else ""
        return f"{PAUSED} since {date} by {self.by}{reason}"

    def dump(self) -> str:
        """Return the content of the pause file."""
        return json_records.dump(self) + "\n"


def read(files: Files) -> Pause | None:
    """Return the pause, or None if the node is not paused. An invalid file also pauses the node."""
    text = files.read(paths.PAUSED)
    if text is None:
        return None
    pause = json_records.parse(Pause, text)
    return pause or Pause(0.0, "an unknown user", f"{paths.PAUSED} cannot be read")


def describe(files: Files) -> str:
    """Return since when, by whom and why the node is paused; "" when it is not."""
    pause = read(files)
    return str(pause) if pause else ""


def begin(host: Host, by: str, reason: str) -> Pause:
    """Pause the node, and return once no round is running. An existing pause is kept.

    Raises HostError when a round has not ended after two minutes. The node is paused anyway.
    """
    pause = read(host.files)
    if pause is None:
        reason_on_one_line = " ".join(reason.split())
        pause = Pause(host.clock.now(), by, reason_on_one_line)
        host.files.write(paths.PAUSED, pause.dump(), 0o600)
    with between_rounds(host):
        return pause


@contextlib.contextmanager
def between_rounds(host: Host) -> Iterator[None]:
    """Prevent every agent on this machine from starting a round while the block runs.

    Raises HostError when a running round has not ended after two minutes.
    """
    error = HostError("wait for", "the agent", "its round has not ended in two minutes")
    with polling.file_lock(host, paths.LOCK, timeout_s=ROUND_TIMEOUT_S, on_timeout=error):
        yield


def refuse_if_paused(files: Files) -> None:
    """Raise RefusedError, with the command that ends the pause, when the node is paused."""
    pause = read(files)
    if pause is not None:
        raise RefusedError(f"this node is {pause}:", "sudo nodeagent resume")

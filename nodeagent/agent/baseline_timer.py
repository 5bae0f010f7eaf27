"""When the agent has a picture of its node taken (picture/), by a process that ends again.

The agent's own unit is a sandbox that sees no firewall, and its memory is to stay small.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

from nodeagent import paths
from nodeagent.converge.changes import RunBeside
from nodeagent.errors import HostError
from nodeagent.machine.protocols import Host

READY_S = 120.0  # for which the node has been ready before the first one
SHORTEST_S = 300.0  # between two
LONGEST_S = 3600.0  # likewise; one takes a fifth of a second of a processor
#: What the agent can see for itself. Containers that come and go change the mounts.
SIGNS = (Path("/proc/self/mountinfo"), Path("/proc/net/route"))
TAKE = RunBeside(
    paths.PICTURE_UNIT,
    "keep a picture of this node",
    (str(paths.LAUNCHER), "picture"),
    ("RuntimeMaxSec=120", "LogLevelMax=notice", "Nice=10"),
)


@dataclass
class Pictures:
    """Has one taken each hour while the node is ready, and sooner after a sign of change."""

    host: Host
    _ready_since: float | None = None  # by the monotonic clock, as the next one
    _taken_at: float = float("-inf")
    _signs: int = 0

    def settle(self, *, is_ready: bool) -> None:
        """A round is over; a paused node is not ready."""
        now = self.host.clock.monotonic()
        if not is_ready:
            self._ready_since = None
            return
        if self._ready_since is None:
            self._ready_since = now
        if now - self._ready_since < READY_S or now - self._taken_at < SHORTEST_S:
            return
        with contextlib.suppress(HostError):  # the next one comes
            signs = hash(tuple(map(self.host.files.read, SIGNS)))
            if signs != self._signs or now - self._taken_at >= LONGEST_S:
                self._signs = signs
                self._taken_at = now
                TAKE.apply(self.host)

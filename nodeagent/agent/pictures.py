"""When the agent has a picture of its node taken (picture/), by a process that ends again.

The agent's own unit is a sandbox that sees no firewall, and its memory is to stay small.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine.protocols import Clock, Files

READY_S = 120.0  # for which the node has been ready before the first one
SHORTEST_S = 300.0  # between two
LONGEST_S = 3600.0  # likewise; one takes a fifth of a second of a processor
#: What the agent can see for itself. Containers that come and go change the mounts.
SIGNS = (Path("/proc/self/mountinfo"), Path("/proc/net/route"))
COMMAND = (
    *("systemd-run", "--quiet", "--collect", "--no-block", f"--unit={paths.PICTURE_UNIT}"),
    "--description=nodeagent: keep a picture of this node",
    # It ends before the agent does: whoever stops that may go on to remove its files.
    *(f"--property={name}={paths.AGENT_UNIT}" for name in ("PartOf", "After")),
    *("--property=RuntimeMaxSec=120", "--property=LogLevelMax=notice", "--nice=10"),
    *(str(paths.LAUNCHER), "picture"),
)


@dataclass
class Pictures:
    """Has one taken each hour while the node is ready, and sooner after a sign of change."""

    files: Files
    clock: Clock
    start: Callable[..., object]  # runs a command, or raises HostError
    _ready_since: float | None = None  # by the monotonic clock, as the next one
    _taken_at: float = float("-inf")
    _signs: int = 0

    def settle(self, *, is_ready: bool) -> None:
        """A round is over; a paused node is not ready."""
        now = self.clock.monotonic()
        if not is_ready:
            self._ready_since = None
            return
        if self._ready_since is None:
            self._ready_since = now
        if now - self._ready_since < READY_S or now - self._taken_at < SHORTEST_S:
            return
        with contextlib.suppress(HostError):  # the next one comes
            signs = hash(tuple(map(self.files.read, SIGNS)))
            if signs != self._signs or now - self._taken_at >= LONGEST_S:
                self._signs = signs
                self._taken_at = now
                self.start(*COMMAND)

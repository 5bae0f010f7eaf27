"""Files by which a step remembers something from one round to the next, also across a kill.

`GracePeriod` records since when a fault is there, and `PendingReload` that a daemon has yet to read
its files.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.agent.converge.plan import Plan, change, wait
from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host

# -- Acts on a fault only after it has persisted for a grace period, because many end by themselves.
#
# A marker file below /run holds since when the fault has been seen. So a restart of the agent does
# not start the period again, and a reboot does.


@frozen_dataclass
class GracePeriod:
    """A marker file as a step has observed it.

    The file holds a time of the monotonic clock and, optionally, what the fault is:
    `1000.000 web1`. Another fault starts the period again.
    """

    marker: Path
    content: str | None = None  # None: there is no such file
    now_s: float = 0.0  # by the monotonic clock

    @classmethod
    def observe(cls, host: Host, marker: Path) -> GracePeriod:
        return cls(marker, host.files.read(marker), host.clock.monotonic())

    @property
    def is_started(self) -> bool:
        return self.content is not None

    @property
    def fault(self) -> str:
        """The fault for which the period was started."""
        return (self.content or "").partition(" ")[2]

    def elapsed_s(self, fault: str = "") -> float | None:
        """Return for how long this fault has persisted; None if the period has to be started."""
        if self.fault != fault:
            return None
        try:
            return self.now_s - json_text.valid_seconds((self.content or "").partition(" ")[0])
        except ValueError:  # there is no marker, or it is damaged
            return None

    def start(self, fault: str = "") -> WriteFile:
        """Return the change that starts the period now."""
        content = f"{self.now_s:.3f} {fault}" if fault else f"{self.now_s:.3f}"
        return WriteFile(self.marker, content, 0o600)

    def clear(self) -> RemoveFile:
        """Return the change that ends the period, which is due as soon as the fault is gone."""
        return RemoveFile(self.marker)

    def act_after(self, duration_s: float, *, fault: str, awaited: str, remedy: Change) -> Plan:
        """Start the period, wait for `awaited` while it lasts, and then apply the remedy."""
        elapsed_s = self.elapsed_s(fault)
        if elapsed_s is None:
            return change(self.start(fault))
        if elapsed_s < duration_s:
            return wait(awaited)
        return change(self.clear(), remedy)  # after a kill between the two, it waits once more


# -- Records that files have changed and a daemon has yet to read them.
#
# The agent can be killed between writing a file and the reload or restart that makes it take
# effect. In the next round the file would look right, and nothing would be reloaded. So a marker
# file below /run is written before the files, and removed after the reload.


@frozen_dataclass
class PendingReload:
    """A marker file as a step has observed it."""

    marker: Path
    is_pending: bool = False

    @classmethod
    def observe(cls, host: Host, marker: Path) -> PendingReload:
        return cls(marker, host.files.exists(marker))

    def after(self, *writes: Change) -> tuple[Change, ...]:
        """Return the changes that mark a reload as pending, and then write the files."""
        return (WriteFile(self.marker, "", 0o600), *writes)

    def finish(self, *reloads: Change) -> tuple[Change, ...]:
        """Return the changes that have the files read, and then remove the marker."""
        return (*reloads, RemoveFile(self.marker))

"""Marker files, in which a step keeps state between rounds, even if the agent is killed.

`GracePeriod` records when a fault was first seen, and `PendingReload` records that a daemon has not
yet read its changed files.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.agent.converge.plan import Plan, change
from nodeagent.core import json_text
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host


@frozen_dataclass
class GracePeriod:
    """The observed state of a grace period, after which a step acts on a persistent fault.

    Many faults clear up without help. The marker file is below /run, so a reboot restarts the
    period, and a restart of the agent does not. It contains the monotonic time at which the fault
    was first seen and, optionally, the fault: `1000.000 web1`. A different fault restarts the
    period.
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
        """Return the change that ends the period. Apply it as soon as the fault is gone."""
        return RemoveFile(self.marker)

    def act_after(self, duration_s: float, *, fault: str, waiting: Plan, remedy: Change) -> Plan:
        """Start the period, return `waiting` while it lasts, and then apply the remedy."""
        elapsed_s = self.elapsed_s(fault)
        if elapsed_s is None:
            return change(self.start(fault))
        if elapsed_s < duration_s:
            return waiting
        return change(self.clear(), remedy)  # after a kill between the two, it waits once more


@frozen_dataclass
class PendingReload:
    """The observed state of a marker for changed files that a daemon has not yet read.

    The agent can be killed between writing a file and the reload or restart that makes it take
    effect. In the next round the file would look right, and nothing would be reloaded. So a marker
    file below /run is written before the files, and removed after the reload.
    """

    marker: Path
    is_pending: bool = False

    @classmethod
    def observe(cls, host: Host, marker: Path) -> PendingReload:
        return cls(marker, host.files.exists(marker))

    def after(self, *writes: Change) -> tuple[Change, ...]:
        """Return the changes that mark a reload as pending, and then write the files."""
        return (WriteFile(self.marker, "", 0o600), *writes)

    def finish(self, *reloads: Change) -> tuple[Change, ...]:
        """Return the changes that reload the daemon, and then remove the marker."""
        return (*reloads, RemoveFile(self.marker))

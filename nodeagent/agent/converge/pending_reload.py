"""Records that files have changed and a daemon has yet to read them.

The agent can be killed between writing a file and the reload or restart that makes it take effect.
In the next round the file would look right, and nothing would be reloaded. So a marker file below
/run is written before the files, and removed after the reload.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent.agent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host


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

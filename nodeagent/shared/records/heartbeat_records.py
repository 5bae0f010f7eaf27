"""The servers' record of the heartbeat, and its message in `status`.

The URL itself is in `KvKeys.heartbeat_url`, which only servers can read. This record never contains
more of the URL than its host name.
"""

from __future__ import annotations

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_duration

INTERVAL_S = 120.0  # between two checks; each calls the URL if it finds no problem
OVERDUE_S = 3 * INTERVAL_S


@frozen_dataclass
class HeartbeatRecord:
    """The last check. Times are in s since 1970, and 0 for never."""

    checked_at: json_records.Seconds = 0.0
    server: str = ""  # the server that ran the check
    problem: str = ""  # why the URL was not called; "" if it was
    called_at: json_records.Seconds = 0.0  # the last call that has succeeded

    @classmethod
    def parse(cls, text: str | None) -> HeartbeatRecord:
        return json_records.parse(cls, text) or cls()

    def message(self, now: float) -> str:
        """Return when the URL was last called, and why it has not been called since."""
        is_overdue = self.checked_at and now - self.checked_at > OVERDUE_S
        problem = "no server is ready to call it" if is_overdue else self.problem
        if not self.called_at:
            return f"not called yet, because {problem}" if problem else "not called yet"
        last_call = f"last called {format_duration(max(now - self.called_at, 0))} ago"
        if problem:
            return f"stopped, because {problem}; {last_call}"
        return f"{last_call}, by {self.server}"

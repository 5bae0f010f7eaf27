"""What the servers record about the heartbeat, and how `status` words it.

The address itself is in `KvKeys.heartbeat_url`, which only servers can read. This record never has
more of it than the host's name.
"""

from __future__ import annotations

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_duration

INTERVAL_S = 120.0  # between two checks, each of which ends with a call if all is well
OVERDUE_S = 3 * INTERVAL_S


@frozen_dataclass
class HeartbeatRecord:
    """The last check. Times are in s since 1970, and 0 for never."""

    checked_at: json_records.Seconds = 0.0
    server: str = ""  # that has made it
    problem: str = ""  # why it has ended without a call; "" if there was one
    called_at: json_records.Seconds = 0.0  # the last call that has succeeded

    @classmethod
    def parse(cls, text: str | None) -> HeartbeatRecord:
        return json_records.parse(cls, text) or cls()

    def message(self, now: float) -> str:
        """Return when the address was last called, and why not since."""
        is_overdue = self.checked_at and now - self.checked_at > OVERDUE_S
        problem = "no server is ready to call it" if is_overdue else self.problem
        if not self.called_at:
            return f"not called yet, because {problem}" if problem else "not called yet"
        last_call = f"last called {format_duration(max(now - self.called_at, 0))} ago"
        if problem:
            return f"stopped, because {problem}; {last_call}"
        return f"{last_call}, by {self.server}"

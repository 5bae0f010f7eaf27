"""Unlocks a manager of a Swarm with autolock, after `adopt` or `reset` has restarted its Engine."""

from __future__ import annotations

import contextlib

from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.protocols import Host

POLL_S = 0.5
SWARM_LEADER_TIMEOUT_S = 90.0  # for the Swarm's managers to elect a leader


@frozen_dataclass
class Autolock:
    """Unlocks a manager that a command restarts. The key is held only in that command's memory."""

    host: Host
    key: Secret = Secret("")

    @classmethod
    def with_unlock_key(cls, host: Host) -> Autolock:
        """Fetch the unlock key, waiting for a leader: another manager may just have restarted."""
        for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=SWARM_LEADER_TIMEOUT_S):
            with contextlib.suppress(HostError):
                info = host.engine.info()
                if info is None or not info.swarm.is_manager:
                    break
                return cls(host, host.engine.swarm_unlock_key())
        return cls(host)

    def unlock(self) -> None:
        """Unlock a restarted Engine; return when it is unlocked, or after a timeout."""
        if not self.key.reveal():
            return
        for _ in polling.attempts(
            self.host.clock, interval_s=POLL_S, timeout_s=SWARM_LEADER_TIMEOUT_S
        ):
            with contextlib.suppress(HostError):
                info = self.host.engine.info()
                if info is None or info.swarm.state in ("active", "inactive"):
                    return
                if info.swarm.state == "locked":
                    self.host.engine.swarm_unlock(self.key)

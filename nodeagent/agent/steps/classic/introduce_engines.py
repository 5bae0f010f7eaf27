"""The change that only a classic Swarm needs; `changes.py` says what holds for all."""

from __future__ import annotations

import contextlib

from nodeagent.agent.converge.changes import watchdog_feeder
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host


@frozen_dataclass
class IntroduceEngine:
    """Make this node's Engine and other Engines of a classic Swarm known to each other.

    Those that do not answer are skipped: one that starts later is introduced by its own node.
    """

    address: str
    others: tuple[str, ...]

    def __str__(self) -> str:
        return f"introduce this Engine to {', '.join(self.others)}"

    def apply(self, host: Host) -> None:
        feed = watchdog_feeder(host)
        for other in self.others:
            feed()  # each may take until its time-out
            with contextlib.suppress(HostError):
                host.manager.merge_gossip(self.address, other)

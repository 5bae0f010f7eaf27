"""What the managers of one native Swarm agree on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from nodeagent.machine.docker.containers import RunningContainer
from nodeagent.machine.swarm.nodes import SwarmNode
from tests.unit.simulation.orchestrator import Orchestrator


@dataclass
class Swarm:
    """One Swarm. Its members are listed by the names of their machines."""

    id: str
    labels: Mapping[str, str]
    managers: set[str] = field(default_factory=set)
    workers: set[str] = field(default_factory=set)
    services: int = 0
    published: tuple[RunningContainer, ...] = ()  # those among them that all nodes pass on
    rotations: int = 0  # how often the join tokens were changed
    departed: list[SwarmNode] = field(default_factory=list)  # listed as down until removed
    outside_raft: set[str] = field(default_factory=set)  # ids of managers lost to a forced new raft
    continued_from: set[str] = field(default_factory=set)  # managers that were made the only one
    certificate_life_s: int = 90 * 86400
    heartbeat_ns: int = 5 * 10**9
    drained: set[str] = field(default_factory=set)
    paused: set[str] = field(default_factory=set)
    orchestrator: Orchestrator = field(default_factory=Orchestrator)  # services and their tasks
    node_labels: dict[str, dict[str, str]] = field(default_factory=dict)  # by the node's name
    lacking: int = 0  # tasks that its services are to have and do not
    is_slow: bool = False  # a drained node's tasks are still there
    falsely_down: set[str] = field(default_factory=set)  # listed as down, until they connect again
    mistaken: dict[str, str] = field(default_factory=dict)  # managers' wrong names, just as long
    tasks: dict[str, int] = field(default_factory=dict)  # how many run, by the node's name

    def availability(self, name: str) -> str:
        if name in self.drained:
            return "drain"
        return "pause" if name in self.paused else "active"

    @property
    def nodes(self) -> int:
        """How many nodes `docker node ls` lists."""
        return len(self.managers | self.workers) + len(self.departed)

    @property
    def voters(self) -> int:
        """How many managers the quorum counts, whether they run or not."""
        departed = [node for node in self.departed if node.id not in self.outside_raft]
        return len(self.managers) + sum(node.role == "manager" for node in departed)

    @property
    def tokens(self) -> tuple[str, str]:
        """The tokens to join as a worker and as a manager."""
        prefix = f"SWMTKN-1-{self.id}-{self.rotations}"
        return f"{prefix}-worker", f"{prefix}-manager"

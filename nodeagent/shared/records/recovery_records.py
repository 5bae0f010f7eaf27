"""What `nodeagent recover CLUSTER` asks of a node, and what the node answers.

Your computer decides (`laptop/recover/`), and the node acts (`agent/operations/recover/`).
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import field
from typing import Literal

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Interface, LogEnd, SwarmFiles

Action = Literal[
    "survey",
    "survey-consul",  # of servers; an Engine without a leader takes 20 s to answer
    "lead-consul",
    "follow-consul",
    "empty-consul",
    "lead-swarm",
    "follow-swarm",
    "restart-engine",
    "leave-swarm",
    "forget",
    "renew-token",
    "redirect-gossip",
]
# So many Consul servers correct their own addresses in the Raft, once they have a leader.
MIN_SELF_CORRECTING_SERVERS = 3


def laptop_command(cluster: str) -> str:
    """Return the command that nodes advise; a cluster's directory has its name by default."""
    return shlex.join(["nodeagent", "recover", cluster])


@frozen_dataclass
class RecoveryTask:
    """One action on one node. It can be repeated, and does nothing once its aim is reached."""

    action: Action
    address: str = ""  # this node's, which its spec may not select yet
    leader: str = ""  # the address of the manager to turn to
    log_end: LogEnd | None = None  # of the Swarm's log to give up; any other is kept
    servers: tuple[str, ...] = ()  # that are gone: names to forget, or addresses to redirect
    node_ids: tuple[str, ...] = ()  # of managers that are gone


@frozen_dataclass
class ConsulSurvey:
    """A node's Consul."""

    is_running: bool = False
    damage: str = ""  # its error, if it exits because it cannot read its database
    has_leader: bool = False
    log_end: LogEnd | None = None  # None: it has no data
    voters: Mapping[str, str] = field(default_factory=dict)  # their addresses by their names
    uses_own_token: bool = False  # a worker that was admitted
    # Only on a server with a leader:
    swarm_id: str = ""  # of the cluster's Swarm
    token_holders: tuple[str, ...] | None = None  # None: not known, or there is no security


@frozen_dataclass
class SwarmEntry:
    """A node as the Swarm's leader lists it."""

    id: str
    is_manager: bool
    is_raft_member: bool


@frozen_dataclass
class EngineSurvey:
    """A node's Engine, and what that has stored of its native Swarm."""

    is_running: bool = False
    files: SwarmFiles | None = None  # None: it is in no Swarm
    is_expired: bool = False  # its certificate, by this machine's clock
    address: str = ""  # that it advertises
    managers: tuple[str, ...] = ()  # the addresses of those that it knows
    # Only on a manager with a leader:
    entries: tuple[SwarmEntry, ...] = ()
    gossip_peers: tuple[str, ...] | None = None  # their addresses; None: not known

    @property
    def has_leader(self) -> bool:
        return bool(self.entries)

    @property
    def log_end(self) -> LogEnd | None:
        return self.files.log_end if self.files else None


@frozen_dataclass
class Survey:
    """What is left of the cluster on one node."""

    name: str
    is_server: bool
    address: str  # "": its spec selects none of the machine's
    interfaces: tuple[Interface, ...]
    consul: ConsulSurvey
    swarm: EngineSurvey | None = None  # None: the Swarm is a classic one, or was not asked for
    # Whether it can connect to the servers and managers that it knows, by `ip:port`.
    connections: Mapping[str, bool] = field(default_factory=dict)

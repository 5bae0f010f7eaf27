"""What `nodeagent recover CLUSTER` asks of a node, and what the node answers.

Your computer decides (`laptop/recover/`), and the node acts (`agent/operations/recover/`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import field
from typing import Literal, TypeVar

from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Interface, LogEnd, Pin, SwarmFiles, SwarmObjects

Action = Literal[
    "survey",
    "survey-consul",  # of servers; an Engine without a leader takes 20 s to answer
    "survey-copies",  # also finds a copy of the Swarm's state that was set aside
    "survey-log",  # also lists the services in the Swarm's log, or in that copy
    "put-back-swarm",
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
SURVEYS: tuple[Action, ...] = ("survey", "survey-consul", "survey-copies", "survey-log")
# With at least this many servers, Consul corrects their Raft addresses once it has a leader.
MIN_SELF_CORRECTING_SERVERS = 3
# How long a request that Consul leaves unanswered is repeated. While Consul tries to send a changed
# check to a lost leader, it also holds requests about itself (consul agent/local/state.go,
# `SyncChanges`). With Consul 1.8.7, such requests timed out for about a minute after the loss.
ANSWER_TIMEOUT_S = 120.0
# Unlike `docker swarm leave --force`, it keeps a copy, and refuses on the last manager.
REJOIN_COMMAND = "nodeagent recover --yes --rejoin"


# The rule of `with_newest_log`, for an operator who recovers on the servers: without a quorum, a
# server knows only its own log.
WHICH_SERVER_TO_RECOVER = (
    "Of the servers that answer, recover the one whose log ends at the highest term, then at the "
    "highest index, then the one whose name comes first: compare what each says of itself here."
)

Server = TypeVar("Server")


def with_newest_log(log_ends: Mapping[Server, LogEnd | None]) -> Server | None:
    """Return the server to recover from; None if no server has a log.

    That is the server whose log ends at the highest term, and then at the highest index. A tie goes
    to the first, so pass the servers in the order of their names.
    """
    positions = {server: (end.term, end.index) for server, end in log_ends.items() if end}
    return max(positions, key=positions.__getitem__, default=None)


def laptop_command(cluster: str) -> str:
    """Return the command that nodes suggest. By default, the directory has the cluster's name."""
    return shell_command("nodeagent", "recover", cluster)


def restore_command(cluster: str) -> str:
    """Return the command for a cluster without any server, from which nothing can be recovered."""
    return shell_command("nodeagent", "restore", cluster, "--machines", "FILE")


@frozen_dataclass
class LostServers:
    """`KvKeys.lost_servers`. Nothing else shows them, as `recover` lowers `servers` in specs."""

    servers: int  # how many the cluster had
    logins: Mapping[str, tuple[str, ...]]  # by name: the login, and any separate address

    def missing(self, voters: Collection[str]) -> list[str]:
        """Return the names of as many lost servers as are still to be replaced."""
        count = max(self.servers - len(voters), 0)
        return sorted(self.logins.keys() - set(voters))[:count]

    def describe(self, voters: Collection[str]) -> str:
        names = ", ".join(self.missing(voters))
        return f"`recover` has left {len(voters)} of {self.servers} servers, missing: {names}"

    def add_command(self, directory: str, name: str) -> str:
        options = ("--role", "server", "--replace")
        return shell_command("nodeagent", "add", directory, name, *self.logins[name], *options)


@frozen_dataclass
class RecoveryTask:
    """One action on one node. It can be repeated, and does nothing once it has taken effect."""

    action: Action
    address: str = ""  # this node's, which its spec may not select yet
    leader: str = ""  # the address of the manager to contact
    log_end: LogEnd | None = None  # of the Swarm log to discard; any other log is kept
    servers: tuple[str, ...] = ()  # lost servers: names to remove, or addresses to redirect
    node_ids: tuple[str, ...] = ()  # of lost managers
    pins: tuple[Pin, ...] = ()  # to write into the Swarm's log before it continues


@frozen_dataclass
class ConsulSurvey:
    """The state of a node's Consul."""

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
    """The state of a node's Engine, and its stored state of a native Swarm."""

    is_running: bool = False
    files: SwarmFiles | None = None  # None: it is in no Swarm
    is_expired: bool = False  # its certificate, by this machine's clock
    address: str = ""  # that it advertises
    managers: tuple[str, ...] = ()  # the addresses of the managers that it knows
    is_damaged: bool = False  # its snapshot, so that the Swarm cannot continue from it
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
class SetAsideSwarm:
    """A manager's state that is on a server, but that its Engine does not use."""

    directory: str
    files: SwarmFiles
    address: str  # that it advertised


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
    set_aside: SetAsideSwarm | None = None  # by `recover`; only for `survey-copies`
    quarantined: tuple[SetAsideSwarm, ...] = ()  # at boot, because the disk is a copy
    objects: SwarmObjects | None = None  # only for `survey-log`

"""What a surviving server can observe of a cluster that has lost its quorum.

`recover.py` decides by it. What needs a leader, in Consul or in the Swarm, can be observed only
after that part is recovered: the later fields of `RecoveryState` fill as the recovery goes on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine import consul_log
from nodeagent.machine.model import (
    MANAGER_SERVICE,
    Member,
    Raft,
    RaftPeer,
    SwarmInfo,
    SwarmNode,
)
from nodeagent.machine.protocols import Host
from nodeagent.spec.address import address_of
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul import voter_names
from nodeagent.steps.consul.consul_config import CONTAINER
from nodeagent.steps.records import kv_keys, swarm_record
from nodeagent.steps.swarm import mode

T = TypeVar("T")

# A leader counts as lost when none was there for so long. An election takes about two seconds.
QUIET_S = 10
LOG_LINES = 200  # with which Consul may end: a crash in Go shows what each of its threads did
UNKNOWN = "unknown"  # SwarmInfo.state of an Engine that waits for its leader and does not answer


@dataclass(frozen=True)
class RecoveryState:
    """What can be observed from this server."""

    address: str
    # Consul's; None if Consul does not answer here. Then only `damage` and `copies` are known.
    raft: Raft | None
    leader: str = ""  # Consul's, as `ip:port`
    former_address: str = ""  # of this server, where raft has it at another one
    answering: Set[str] = frozenset()  # other servers, in gossip or at their RPC port
    # Servers alive in gossip and never in this raft: machines made anew, whatever their names.
    strangers: tuple[str, ...] = ()
    alive: Set[str] = frozenset()  # all living members of gossip, this server included
    is_native: bool = True  # else the Swarm is a classic one, which has no raft
    swarm: SwarmInfo | None = None  # None if the Engine does not answer
    copies: tuple[str, ...] = ()  # what this run has copied or set aside, by name
    swarm_directory: Path = Path()  # where the Engine keeps its Swarm's state
    damage: str = ""  # what Consul says of its database, if it ends for that

    # With a leader in Consul only
    in_consul: Set[str] = frozenset()  # nodes of the catalogue, and `recorded_servers`
    recorded_servers: Set[str] = frozenset()  # names of servers with a key of their own
    swarm_id: str = ""  # of the cluster's one Swarm, by the record
    swarm_nodes: tuple[SwarmNode, ...] = ()
    managers: Set[str] = frozenset()  # of the Swarm, by name, as Consul's catalogue has them

    @property
    def others(self) -> tuple[RaftPeer, ...]:
        """The other servers with a vote in Consul."""
        if self.raft is None:
            return ()
        return tuple(peer for peer in self.raft.peers if peer.address != self.address)

    @property
    def has_lost_swarm(self) -> bool:
        return self.is_native and _has_no_leader(self.swarm)


def _has_no_leader(swarm: SwarmInfo | None) -> bool:
    """Whether the Engine is in a Swarm and reaches no leader of it."""
    if swarm is None:
        return False
    if swarm.error:
        return True
    return swarm.state in ("pending", "error", UNKNOWN)


def observe(spec: NodeSpec, host: Host, cold: Path) -> RecoveryState:
    """Look at this server and its cluster.

    `cold` is the directory for this run's copies. A missing leader is waited for, for `QUIET_S`.
    """
    address = address_of(spec, host)
    if host.consul.self() is None:
        damage = _damage_or_answer(spec, host)
        if damage or host.consul.self() is None:
            copies = host.files.names(cold)
            return RecoveryState(address, raft=None, copies=copies, damage=damage)
    raft = host.consul.raft()
    leader = _patiently(host, host.consul.leader, lambda leader: not leader)
    state = RecoveryState(address, raft, leader)
    state = _observe_servers(host, state, raft)
    swarm_mode = mode.decide(spec, host)
    state = replace(
        state,
        is_native=not swarm_mode.is_classic,
        copies=host.files.names(cold),
        swarm_directory=mode.data_root(host) / "swarm",
    )
    if leader:
        return _observe_with_leader(spec, host, state)
    if state.is_native:
        return replace(state, swarm=_swarm(host))
    return state


def _damage_or_answer(spec: NodeSpec, host: Host) -> str:
    """Wait until Consul answers, or has ended and says why; return what `_damage` does."""

    def is_open(damage: str) -> bool:
        return not damage and host.consul.self() is None

    return _patiently(host, lambda: _damage(spec, host), is_open)


def _damage(spec: NodeSpec, host: Host) -> str:
    """Return what a Consul that ends at each start says of its database; "" if that is whole.

    One that runs has begun anew since, whatever its log says.
    """
    lines: tuple[str, ...] = ()
    if spec.consul.runtime != "container":
        if host.systemd.unit(paths.CONSUL_UNIT).has_failed:
            lines = host.systemd.last_lines(paths.CONSUL_UNIT, LOG_LINES)
    else:
        container = host.system_engine.container(CONTAINER)
        if container is not None and container.status != "running":
            lines = container.last_lines
    return consul_log.database_damage(lines)


def _observe_servers(host: Host, state: RecoveryState, raft: Raft) -> RecoveryState:
    """Add the servers' names, who is alive in gossip, and which of the other servers answer."""
    members = host.consul.members()
    raft = voter_names.add_to(raft, members, host.files)
    own_ids = [member.node_id for member in members if member.address == state.address]
    own_addresses = [peer.address for peer in raft.peers if peer.id in own_ids]
    if own_addresses and own_addresses[0] != state.address:
        state = replace(state, former_address=own_addresses[0])
    state = replace(state, raft=raft)
    living = [member for member in members if member.alive]
    servers = [member for member in living if member.server]
    other_servers = [server for server in servers if server.address != state.address]
    strangers: Mapping[str, str] = {}
    if not state.leader:  # which would take them in
        strangers = _strangers(other_servers, raft)

    answering = {server.name for server in other_servers if server.address not in strangers}
    for peer in state.others:
        is_stranger = peer.address in strangers
        if not is_stranger and host.consul.is_open(peer.address):
            answering.add(peer.name)
    names_of_strangers = sorted(strangers.values())
    return replace(
        state,
        answering=answering,
        strangers=tuple(names_of_strangers),
        alive={member.name for member in living},
    )


def _strangers(servers: Sequence[Member], raft: Raft) -> Mapping[str, str]:
    """Return the names, by address, of the servers that have no vote in this server's raft."""
    voters = {peer.id for peer in raft.peers}
    if not voters:
        return {}
    strangers = [server for server in servers if server.node_id not in voters]
    return {server.address: server.name for server in strangers}


def _observe_with_leader(spec: NodeSpec, host: Host, state: RecoveryState) -> RecoveryState:
    """Add what only a Consul with a leader can tell, and the Swarm that it is compared with."""
    if state.is_native:
        swarm = _patiently(host, lambda: _swarm(host), _has_no_leader)
        state = replace(state, swarm=swarm)
    is_manager = state.swarm is not None and state.swarm.is_manager
    swarm_nodes: tuple[SwarmNode, ...] = ()
    if is_manager and not state.has_lost_swarm:
        swarm_nodes = host.engine.swarm_nodes()
    recorded_servers = _recorded_servers(spec, host)
    catalogue = host.consul.nodes()
    swarm_id = _recorded_swarm_id(spec, host)
    managers = host.consul.registrations(MANAGER_SERVICE)
    return replace(
        state,
        in_consul=recorded_servers.union(catalogue),
        recorded_servers=recorded_servers,
        swarm_id=swarm_id,
        swarm_nodes=swarm_nodes,
        managers=managers.keys(),
    )


def _recorded_servers(spec: NodeSpec, host: Host) -> set[str]:
    """Return the names of the servers that have a key of their own in Consul.

    A new leader takes servers that its gossip does not know out of the catalogue by itself. Their
    keys stay, and show that the recovery has not come to its end.
    """
    keys = kv_keys.Keys(spec.key_prefix)
    key_prefix = keys.server("")
    entries = host.consul.get(key_prefix)
    return {key.removeprefix(key_prefix) for key in entries}


def _recorded_swarm_id(spec: NodeSpec, host: Host) -> str:
    """Return the id of the cluster's Swarm; "" if the record has none or cannot be read."""
    key = swarm_record.Keys.of(spec).state
    entries = host.consul.get(key)
    try:
        record = swarm_record.Record.parse(entries.get(key))
    except (ValueError, KeyError, TypeError):
        return ""
    return record.swarm_id if record else ""


def _swarm(host: Host) -> SwarmInfo | None:
    """Return the Engine's Swarm; an Engine that waits for its leader counts as having lost it."""
    try:
        info = host.engine.info()
    except HostError as error:
        return SwarmInfo(UNKNOWN, error=str(error))
    return info.swarm if info else None


def _patiently(host: Host, ask: Callable[[], T], is_missing: Callable[[T], bool]) -> T:
    """Ask until nothing is missing in the answer, for `QUIET_S` at most; return the last answer."""
    clock = host.clock
    deadline = clock.monotonic() + QUIET_S
    answer = ask()
    while is_missing(answer) and clock.monotonic() < deadline:
        clock.wait(1)
        answer = ask()
    return answer

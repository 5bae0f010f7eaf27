"""Observes a cluster that has lost its quorum, from a surviving server.

Anything that needs a leader, in Consul or in the Swarm, can be observed only after that system has
been recovered. The later fields of `RecoveryState` are therefore filled in as the recovery
proceeds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from nodeagent.agent.converge import swarm_copies
from nodeagent.agent.operations import pinning
from nodeagent.agent.steps import secrets, swarm_mode, voters
from nodeagent.agent.steps.consul_config import CONTAINER
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.consul import responses
from nodeagent.machine.model import MANAGER_SERVICE, Member, Raft, RaftPeer, SwarmInfo
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm import raft_snapshots
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.records import kv_keys, swarm_records
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pin_plan import UNREADABLE_LOG, PinPlan
from nodeagent.spec.address import node_address
from nodeagent.spec.spec import NodeSpec

T = TypeVar("T")
# The leader counts as lost after this long without one. An election takes about two seconds.
LEADER_TIMEOUT_S = 10
# SwarmInfo.state of an Engine that waits for its leader and does not answer.
UNKNOWN_SWARM_STATE = "unknown"


@frozen_dataclass
class RecoveryState:
    """What can be observed from this server."""

    address: str
    # Consul's Raft state. It is None if Consul does not answer here, and then only `database_error`
    # and `copies` are known.
    raft: Raft | None
    leader: str = ""  # Consul's, as `ip:port`
    former_address: str = ""  # this server's address in Raft, if that differs
    answering: Set[str] = frozenset()  # other servers, in gossip or at their RPC port
    has_leader_elsewhere: bool = False  # this server has no leader, but one of those has
    # Servers that are alive in gossip but not in this Raft: recreated machines, under any name.
    unknown_servers: tuple[str, ...] = ()
    alive: Set[str] = frozenset()  # all living members of gossip, this server included
    is_native: bool = True  # else the Swarm is a classic one, which has no raft
    swarm: SwarmInfo | None = None  # None if the Engine does not answer
    copies: tuple[str, ...] = ()  # names of what this run has copied or moved away
    swarm_directory: Path = Path()  # where the Engine keeps its Swarm's state
    database_error: str = ""  # Consul's error, if it exits because of a damaged database
    # Only while the Swarm has no leader:
    pins: PinPlan = PinPlan()
    is_snapshot_damaged: bool = False
    can_send_snapshot: bool = True  # to the managers that will join

    # These are known only if Consul has a leader.
    in_consul: Set[str] = frozenset()  # nodes of the catalogue, and `recorded_servers`
    recorded_servers: Set[str] = frozenset()  # names of servers with a key of their own
    swarm_id: str = ""  # of the cluster's one Swarm, by the record
    swarm_nodes: tuple[SwarmNode, ...] = ()
    managers: Set[str] = frozenset()  # of the Swarm, by name, as Consul's catalogue has them
    has_last_copy: bool = False  # of the Swarm's state; known only if the Swarm has no leader

    @property
    def other_voters(self) -> tuple[RaftPeer, ...]:
        """The other servers with a vote in Consul."""
        if self.raft is None:
            return ()
        return tuple(peer for peer in self.raft.peers if peer.address != self.address)

    @property
    def needs_rewrite(self) -> bool:
        """Whether the Swarm's log has to be rewritten. That is not possible with autolock."""
        return bool(self.pins.pins) or not (self.can_send_snapshot or self.pins == UNREADABLE_LOG)

    @property
    def has_lost_swarm(self) -> bool:
        return self.is_native and _has_no_leader(self.swarm)


def _has_no_leader(swarm: SwarmInfo | None) -> bool:
    """Whether the Engine is in a Swarm and reaches no leader of it."""
    if swarm is None:
        return False
    if swarm.error:
        return True
    return swarm.state in ("pending", "error", UNKNOWN_SWARM_STATE)


def observe(spec: NodeSpec, host: Host, copies_directory: Path) -> RecoveryState:
    """Observe this server and its cluster.

    `copies_directory` is where this run keeps its copies. A missing leader is waited for, for up to
    `LEADER_TIMEOUT_S`.
    """
    address = node_address(spec, host)
    if host.consul.self() is None:
        error = wait_for_answer_or_database_error(spec, host)
        if error or host.consul.self() is None:
            copies = host.files.names(copies_directory)
            return RecoveryState(address, raft=None, copies=copies, database_error=error)
    raft = host.consul.raft()
    leader = _poll_while(host, host.consul.leader, lambda leader: not leader)
    state = RecoveryState(address, raft, leader)
    state = _observe_servers(spec, host, state, raft)
    mode = swarm_mode.decide(spec, host)
    state = replace(
        state,
        is_native=not mode.is_classic,
        copies=host.files.names(copies_directory),
        swarm_directory=swarm_copies.swarm_directory(host),
    )
    if leader:
        state = _observe_with_leader(spec, host, state)
    elif state.is_native:
        state = replace(state, swarm=observe_swarm(host))
    is_leaderless = state.has_lost_swarm or (state.swarm is not None and not leader)
    if not is_leaderless:
        return state
    snapshot = host.engine_program.swarm_snapshot(state.swarm_directory)
    return replace(
        state,
        pins=_plan_pins(host, state),
        is_snapshot_damaged=snapshot is not None and snapshot.is_damaged,
        can_send_snapshot=raft_snapshots.can_send(host.engine_program.version(), snapshot),
    )


def _plan_pins(host: Host, state: RecoveryState) -> PinPlan:
    """Plan from this manager's log, if that is the log of the cluster's Swarm."""
    directory = state.swarm_directory
    if not host.files.exists(directory / swarm_copies.MEMBERSHIP_FILE):
        return PinPlan()
    files = host.engine_program.swarm_files(directory)
    if files.log_end is None or state.swarm_id not in ("", files.swarm_id):
        return PinPlan()
    try:
        objects = host.engine_program.swarm_objects(directory)
    except HostError:  # as with autolock
        return UNREADABLE_LOG
    return pinning.plan(host, SwarmListing.of(objects))


def wait_for_answer_or_database_error(spec: NodeSpec, host: Host) -> str:
    """Wait until Consul answers or has exited with a database error; return that error, or ""."""

    def is_undecided(error: str) -> bool:
        return not error and host.consul.self() is None

    return _poll_while(host, lambda: _database_error(spec, host), is_undecided)


def _database_error(spec: NodeSpec, host: Host) -> str:
    """Return the database error with which Consul exits at each start; "" if there is none.

    A Consul that is running has been restarted since, so its log is ignored.
    """
    lines: tuple[str, ...] = ()
    if spec.consul.runtime != "container":
        if host.systemd.unit(paths.CONSUL_UNIT).has_failed:
            lines = host.systemd.last_lines(paths.CONSUL_UNIT, responses.RUN_LOG_LINES)
    else:
        container = host.system_engine.container(CONTAINER)
        if container is not None and container.status != "running":
            lines = container.last_lines
    return responses.database_damage(lines)


def _observe_servers(spec: NodeSpec, host: Host, state: RecoveryState, raft: Raft) -> RecoveryState:
    """Add the servers' names, who is alive in gossip, and which of the other servers answer."""
    members = host.consul.members()
    raft = voters.with_peer_names(raft, members, host.files)
    own_ids = [member.node_id for member in members if member.address == state.address]
    own_addresses = [peer.address for peer in raft.peers if peer.id in own_ids]
    if own_addresses and own_addresses[0] != state.address:
        state = replace(state, former_address=own_addresses[0])
    state = replace(state, raft=raft)
    living = [member for member in members if member.alive]
    servers = [member for member in living if member.server]
    other_servers = [server for server in servers if server.address != state.address]
    unknown: Mapping[str, str] = {}
    if not state.leader:  # a leader would admit them
        unknown = _unknown_servers(other_servers, raft)

    known_servers = [server for server in other_servers if server.address not in unknown]
    answering = {server.name for server in known_servers}
    addresses = {server.address for server in known_servers}
    for peer in state.other_voters:
        is_unknown = peer.address in unknown
        if not is_unknown and host.consul.is_rpc_port_open(peer.address):
            answering.add(peer.name)
            addresses.add(peer.address)
    if not state.leader:
        leaders = _ask_for_leaders(spec, host, addresses)
        state = replace(state, has_leader_elsewhere=bool(leaders - {"", state.address}))
    unknown_names = sorted(unknown.values())
    return replace(
        state,
        answering=answering,
        unknown_servers=tuple(unknown_names),
        alive={member.name for member in living},
    )


def _ask_for_leaders(spec: NodeSpec, host: Host, servers: Set[str]) -> set[str]:
    """Return the addresses of the leaders that the servers at these addresses follow."""
    name = secrets.certificate_names(spec, "")[0] if spec.is_secured else ""
    return {without_port(host.consul.probe_leader(server, name)) for server in servers}


def _unknown_servers(servers: Sequence[Member], raft: Raft) -> Mapping[str, str]:
    """Return the names, by address, of the servers that have no vote in this server's raft."""
    voters = {peer.id for peer in raft.peers}
    if not voters:
        return {}
    unknown = [server for server in servers if server.node_id not in voters]
    return {server.address: server.name for server in unknown}


def _observe_with_leader(spec: NodeSpec, host: Host, state: RecoveryState) -> RecoveryState:
    """Add what only a Consul with a leader can report, and the Swarm's state to compare it with."""
    if state.is_native:
        swarm = _poll_while(host, lambda: observe_swarm(host), _has_no_leader)
        state = replace(state, swarm=swarm)
    is_manager = state.swarm is not None and state.swarm.is_manager
    swarm_nodes: tuple[SwarmNode, ...] = ()
    if is_manager and not state.has_lost_swarm:
        swarm_nodes = host.engine.swarm_nodes()
    recorded_servers = _recorded_servers(spec, host)
    catalogue = host.consul.nodes()
    swarm_id = recorded_swarm_id(spec, host)
    managers = host.consul.registrations(MANAGER_SERVICE)
    return replace(
        state,
        in_consul=recorded_servers.union(catalogue),
        recorded_servers=recorded_servers,
        swarm_id=swarm_id,
        swarm_nodes=swarm_nodes,
        managers=managers.keys(),
        has_last_copy=state.has_lost_swarm
        and swarm_copies.is_only_copy(host, state.swarm_directory),
    )


def _recorded_servers(spec: NodeSpec, host: Host) -> set[str]:
    """Return the names of the servers that have their own key in Consul.

    A new leader automatically deregisters the servers that its gossip does not know. Their keys
    remain, and show that the recovery is unfinished.
    """
    keys = kv_keys.KvKeys(spec.key_prefix)
    key_prefix = keys.server("")
    entries = host.consul.get(key_prefix)
    return {key.removeprefix(key_prefix) for key in entries}


def recorded_swarm_id(spec: NodeSpec, host: Host) -> str:
    """Return the id of the cluster's Swarm; "" if the record has none or cannot be read."""
    key = swarm_records.SwarmKeys.from_spec(spec).state
    entries = host.consul.get(key)
    try:
        record = swarm_records.SwarmRecord.parse(entries.get(key))
    except (ValueError, KeyError, TypeError):
        return ""
    return record.swarm_id if record else ""


def observe_swarm(host: Host) -> SwarmInfo | None:
    """Return the Engine's Swarm; an Engine that waits for its leader counts as having lost it."""
    try:
        info = host.engine.info()
    except HostError as error:
        return SwarmInfo(UNKNOWN_SWARM_STATE, error=str(error))
    return info.swarm if info else None


def _poll_while(host: Host, read: Callable[[], T], is_missing: Callable[[T], bool]) -> T:
    """Repeat `read` while `is_missing`, up to `LEADER_TIMEOUT_S`; return the last result."""
    for _ in polling.attempts(host.clock, interval_s=1, timeout_s=LEADER_TIMEOUT_S):
        result = read()
        if not is_missing(result):
            break
    return result


def without_port(endpoint: str) -> str:
    return endpoint.partition(":")[0]

"""Chooses the one server that acts for the cluster, and observes the other nodes from there.

The steps `members`, `labels`, `drain` and `updates` all begin with this. The acting server is the
first by name among the servers that have a vote and whose own check passes.

`MembersState` combines four sources, because each alone can be wrong about a node: Consul's gossip
pool, the checks in Consul's catalogue, the Swarm's node list, and Consul's KV store.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import field, replace

from nodeagent.agent.converge.markers import GracePeriod
from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, NODE_SERVICE, Entries, Entry, Member, Token
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared import swarm_nodes
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.swarm_records import Traits
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.spec.value_types import NODE_NAME_PATTERN


@frozen_dataclass
class MembersState:
    """The cluster as one server sees it. Only the acting server fills the fields from `now` on."""

    node: str  # this server
    acting: str  # the server that manages the members; "" while no voter is alive
    members: tuple[Member, ...] = ()  # of Consul's gossip pool, dead ones included
    voters: tuple[str, ...] = ()  # Consul's servers with a vote, dead ones included
    has_vote: bool = True  # this server itself, and not an earlier machine of its name
    passing: frozenset[str] = frozenset()  # nodes whose own check passes
    registered: swarm_nodes.Registrations = field(default_factory=dict)  # each node's own service
    entries: Entries = field(default_factory=dict)  # the cluster's keys in Consul's KV
    swarm: tuple[SwarmNode, ...] = ()  # none in a classic Swarm
    token_holders: frozenset[str] | None = None  # workers with a token; None without security
    # When the Swarm began to list nodes wrongly: see `members.reconnect_falsely_down`.
    stale_status: GracePeriod = GracePeriod(paths.STALE_NODE_STATUS)

    now: float = 0.0  # in s since 1970
    catalogue: Mapping[str, str] = field(default_factory=dict)  # each node's registered id
    failed_foreign_members: tuple[str, ...] = ()  # in gossip, but not nodes, and without services
    join_tokens: tuple[Secret, ...] = ()  # the Swarm's, a worker's first; none for a classic one
    original_heartbeat_ns: int = 0  # while a demotion has lengthened the Swarm's period
    long_heartbeat: GracePeriod = GracePeriod(paths.LONG_HEARTBEAT)
    min_quorum: int = 0  # how many voters Consul keeps, dead ones included
    tasks: Mapping[str, int] = field(default_factory=dict)  # left on nodes that leave, by Swarm id
    # The provider's objection to removing a node, by its name; "" for no objection. Nodes that it
    # was not asked about are missing.
    provider_objections: Mapping[str, str] = field(default_factory=dict)
    # What each node whose grace period is over has the only copy of; missing if it has none.
    only_copies: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    tokens: Mapping[str, Token] = field(default_factory=dict)  # by accessor
    policies: Mapping[str, str] = field(default_factory=dict)  # each one's digest, by name

    @property
    def alive(self) -> frozenset[str]:
        """The names of the nodes that are alive in Consul's gossip pool."""
        names = [member.name for member in self.members if member.alive]
        return frozenset(names)

    def entry(self, key: str) -> Entry:
        """Return a key of Consul's KV; ABSENT if it is not there."""
        return self.entries.get(key, ABSENT)

    def swarm_entries(self, node: str) -> list[SwarmNode]:
        """Return all entries of a node in the Swarm: a rebuilt machine has an old one, too."""
        return swarm_nodes.by_name(self.swarm, node)

    def is_at_node_address(self, node: str, entry: SwarmNode) -> bool:
        """Whether the managers see this entry at the address that the node has in gossip.

        Root on a worker can choose its Engine's hostname and what is registered under a name, but
        not this address.
        """
        addresses = []
        for member in self.members:
            if member.alive and member.name == node:
                addresses.append(member.address)
        return entry.address in addresses

    def own_entry(self, node: str) -> SwarmNode | None:
        """Return the ready entry that a node registered as its own, if the managers confirm it."""
        own_id = swarm_nodes.registered_id(self.registered[node])
        entry = swarm_nodes.by_id(self.swarm_entries(node), own_id)
        if entry is None or entry.state != swarm_nodes.READY:
            return None
        return entry if self.is_at_node_address(node, entry) else None

    def is_gone(self, node: str) -> bool:
        """Whether a node shows no sign of life: no gossip, no passing check, no ready entry."""
        if node in self.alive or node in self.passing:
            return False
        swarm_states = [entry.state for entry in self.swarm_entries(node)]
        return swarm_nodes.READY not in swarm_states


@frozen_dataclass
class Departure:
    """A node that leaves on purpose, as it and the servers record in `nodes/NODE/leaving`."""

    node: str
    phase: str  # asked (to be drained) | drained | left | released
    swarm_id: str  # its node id in the Swarm

    @property
    def is_to_be_drained(self) -> bool:
        return self.phase == "asked"

    @property
    def has_left(self) -> bool:
        return self.phase == "left"

    @property
    def is_released(self) -> bool:
        """Whether nodeagent was removed from an adopted node, whose Engine stays in the Swarm."""
        return self.phase == "released"


# -- Observation


def observe_nodes(
    spec: NodeSpec, host: Host, state: MembersState, *, is_classic: bool
) -> MembersState:
    """Add the nodes' registrations, the cluster's keys in Consul and the Swarm's node list."""
    return replace(
        state,
        registered=host.consul.registrations(NODE_SERVICE),
        entries=host.consul.get(spec.key_prefix),
        swarm=() if is_classic else host.engine.swarm_nodes(),
    )


def observe_on_drain_server(spec: NodeSpec, host: Host) -> MembersState | None:
    """Return the cluster's state on the acting server of a native Swarm; else None."""
    if not spec.is_server:
        return None
    state = observe_servers(host)
    if state.acting != state.node or swarm_mode.decide(spec, host, host.engine.info()).is_classic:
        return None
    return observe_nodes(spec, host, state, is_classic=False)


def observe_servers(host: Host) -> MembersState:
    """Return a state with Consul's members and voters, and the acting server chosen among them."""
    node = host.network.hostname()
    passing = host.consul.passing_nodes(NODE_SERVICE)
    voters = host.consul.voters()  # names by node ids
    state = MembersState(
        node,
        acting="",
        members=host.consul.members(),
        voters=tuple(voters.values()),
        passing=passing,
    )
    own_members = [member for member in state.members if member.name == node]
    has_vote = any(member.node_id in voters for member in own_members)
    candidates = state.alive.intersection(state.voters)
    if candidates & passing:  # else they may all be waiting for this very step
        candidates &= passing
    acting = min(candidates, default="")
    return replace(state, acting=acting, has_vote=has_vote)


# -- Queries


def known_node_names(
    spec: Spec, registered: swarm_nodes.Registrations, entries: Entries
) -> list[str]:
    """Return every node that has been in the cluster and was not removed from it, sorted.

    Gossip is not enough: a rebooted server does not learn of nodes that died before.
    """
    known_names = set(registered)
    for key in entries:
        path = key.removeprefix(spec.key_prefix)
        node_key = re.match(r"(?:nodes|servers|gone)/([^/]+)", path)
        if node_key:
            known_names.add(node_key[1])
    valid_names = [name for name in known_names if re.fullmatch(NODE_NAME_PATTERN, name)]
    return sorted(valid_names)


def node_names(spec: NodeSpec, state: MembersState) -> list[str]:
    return known_node_names(spec, state.registered, state.entries)


def is_disposable(spec: NodeSpec, state: MembersState, node: str) -> bool:
    """Whether a node's traits say that it is one of a group of workers that come and go."""
    traits = Traits.parse(state.entry(KvKeys(spec.key_prefix).traits(node)).value)
    return traits is not None and traits.is_disposable and node not in state.voters


def departures(spec: NodeSpec, state: MembersState) -> Iterator[Departure]:
    """Yield the nodes that are leaving, or have left, on purpose."""
    keys = KvKeys(spec.key_prefix)
    for node in node_names(spec, state):
        leaving = state.entry(keys.leaving(node))
        phase, _, swarm_id = leaving.value.partition(" ")
        if swarm_nodes.is_id(swarm_id):
            yield Departure(node, phase, swarm_id)

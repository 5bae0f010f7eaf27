"""What a server knows of the cluster's other nodes, for the step `members`.

Four sources are compared, because each alone can be wrong about a node: Consul's gossip pool, the
checks in Consul's catalogue, the Swarm's list of its nodes, and what stands in Consul's KV. The
functions here only read that state; `members.py` collects it and decides.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from nodeagent.errors import Secret
from nodeagent.machine.consul_api import majority
from nodeagent.machine.model import ABSENT, Entries, Entry, Member, SwarmNode, Token
from nodeagent.spec.spec import NodeSpec, Spec
from nodeagent.steps.node.identity import NODE_NAME
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.records.node_traits import Traits
from nodeagent.steps.swarm import swarm_nodes
from nodeagent.steps.swarm.swarm_nodes import Registrations


@dataclass(frozen=True)
class MembersState:
    """The cluster as one server sees it; from `now` on, only the acting server asks for it."""

    node: str  # this server
    acting: str  # the server whose turn it is; "" while none with a vote is alive
    members: tuple[Member, ...] = ()  # of Consul's gossip pool, dead ones included
    voters: tuple[str, ...] = ()  # Consul's servers with a vote, dead ones included
    has_vote: bool = True  # this server itself, and not an earlier machine of its name
    passing: frozenset[str] = frozenset()  # nodes whose own check passes
    registered: Registrations = field(default_factory=dict)  # who each node says it is
    entries: Entries = field(default_factory=dict)  # the cluster's keys in Consul's KV
    swarm: tuple[SwarmNode, ...] = ()  # none in a classic Swarm
    token_holders: frozenset[str] | None = None  # workers with a token; None without security
    unheard: str | None = None  # what stands in paths.UNHEARD; see unheard.py
    monotonic_s: float = 0.0

    now: float = 0.0  # in s since 1970
    catalogue: Mapping[str, str] = field(default_factory=dict)  # the id each was registered under
    failed_outsiders: tuple[str, ...] = ()  # in gossip, but no nodes, and without services
    join_tokens: tuple[Secret, ...] = ()  # the Swarm's, a worker's first; none for a classic one
    min_quorum: int = 0  # how many voters Consul keeps, dead ones included
    tasks: Mapping[str, int] = field(default_factory=dict)  # left on nodes that leave, by Swarm id
    # What the provider says against removing a node, by its name: "" is no objection. Nodes that
    # it was not asked about are missing.
    evidence: Mapping[str, str] = field(default_factory=dict)
    tokens: Mapping[str, Token] = field(default_factory=dict)  # by accessor
    policies: Mapping[str, str] = field(default_factory=dict)  # each one's digest, by name

    @property
    def alive(self) -> frozenset[str]:
        """Who answers in Consul's gossip pool."""
        names = [member.name for member in self.members if member.alive]
        return frozenset(names)

    def entry(self, key: str) -> Entry:
        """Return a key of Consul's KV; ABSENT if it is not there."""
        return self.entries.get(key, ABSENT)

    def in_swarm(self, node: str) -> list[SwarmNode]:
        """All entries of a node in the Swarm: a machine that was made anew has an old one, too."""
        return swarm_nodes.entries_of(self.swarm, node)

    def is_at(self, node: str, entry: SwarmNode) -> bool:
        """Whether the managers see this entry at the address where gossip has the node.

        A worker's root can choose its Engine's host name and what is registered under a name, but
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
        entry = swarm_nodes.by_id(self.in_swarm(node), own_id)
        if entry is None or entry.state != swarm_nodes.READY:
            return None
        return entry if self.is_at(node, entry) else None

    def is_gone(self, node: str) -> bool:
        """Whether nothing speaks for a node: no gossip, no passing check, no ready entry."""
        if node in self.alive or node in self.passing:
            return False
        swarm_states = [entry.state for entry in self.in_swarm(node)]
        return swarm_nodes.READY not in swarm_states


@dataclass(frozen=True)
class Departure:
    """A node that leaves on purpose, as it and the servers note under `nodes/NODE/leaving`."""

    node: str
    phase: str  # asked (to be drained) | drained | left | released
    swarm_id: str  # its entry in the Swarm

    @property
    def is_to_be_drained(self) -> bool:
        return self.phase == "asked"

    @property
    def has_left(self) -> bool:
        return self.phase == "left"

    @property
    def is_released(self) -> bool:
        """Whether nodeagent has gone from an adopted node, whose Engine stays in the Swarm."""
        return self.phase == "released"


def names(spec: Spec, registered: Registrations, entries: Entries) -> list[str]:
    """Return every node that has been in the cluster and was not taken out of it, sorted.

    Gossip does not tell: a server that was rebooted does not hear of nodes that died before.
    """
    known_names = set(registered)
    for key in entries:
        path = key.removeprefix(spec.key_prefix)
        key_of_node = re.match(r"(?:nodes|servers|gone)/([^/]+)", path)
        if key_of_node:
            known_names.add(key_of_node[1])
    valid_names = [name for name in known_names if re.fullmatch(NODE_NAME, name)]
    return sorted(valid_names)


def node_names(spec: NodeSpec, state: MembersState) -> list[str]:
    return names(spec, state.registered, state.entries)


def is_disposable(spec: NodeSpec, state: MembersState, node: str) -> bool:
    """Whether a node says that it is one of a group of workers that come and go."""
    traits = Traits.parse(state.entry(Keys(spec.key_prefix).traits(node)).value)
    return traits is not None and traits.is_disposable and node not in state.voters


def departures(spec: NodeSpec, state: MembersState) -> Iterator[Departure]:
    keys = Keys(spec.key_prefix)
    for node in node_names(spec, state):
        notice = state.entry(keys.leaving(node))
        phase, _, swarm_id = notice.value.partition(" ")
        if swarm_nodes.is_id(swarm_id):
            yield Departure(node, phase, swarm_id)


def why_needed(state: MembersState, node: str) -> str:
    """Return why a node cannot be removed now, or "".

    The other managers and the other voters that answer have to be a majority of all there are now.
    Then they are a majority of those that remain, too.
    """
    objection = why_managers_needed(state, state.in_swarm(node))
    if objection or node not in state.voters:
        return objection
    other_voters = [voter for voter in state.voters if voter != node]
    answering = [voter for voter in other_voters if voter in state.alive]
    remaining = len(answering)
    voters = len(state.voters)
    if remaining >= majority(voters):
        return ""
    return f"only {remaining} of {voters} Consul servers answer without it"


def why_managers_needed(state: MembersState, entries: Sequence[SwarmNode]) -> str:
    """Return why these entries cannot be demoted now, or ""; workers among them do not matter."""
    managers = swarm_nodes.managers(state.swarm)
    if not any(entry in managers for entry in entries):
        return ""
    other_managers = [manager for manager in managers if manager not in entries]
    answering = [manager for manager in other_managers if manager.is_reachable]
    remaining = len(answering)
    if remaining >= majority(len(managers)):
        return ""
    return f"only {remaining} of {len(managers)} Swarm managers answer without it"

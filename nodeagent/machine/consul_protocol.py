"""The protocol of the local Consul agent: what the program asks of Consul, and has it do.

The adapter is `adapters/consul.py`, and the tests' stand-in is `FakeConsul`. The rules that hold
for all protocols (time-outs, errors, what is absent) are in `protocols.py`.

Calls differ in what they need of the cluster, and an adapter must keep them apart:

- About the agent itself: `self`, `members`, `join`, `leave`, `raft` and `reload`. The agent answers
  them alone, so they work while Consul has no leader. They show the agent's recovery token.
- About the cluster: nearly all others. Take it that they need a leader, and raise HostError without
  one. They show this node's own token, and Consul leaves out of its answers whatever that token may
  not read.
- Past Consul's API: `is_open`, `knock` and `greet` talk to other nodes directly, to find out why
  there is no leader.
"""

from __future__ import annotations

from collections.abc import Mapping
from threading import Event
from typing import Protocol

from nodeagent.errors import Secret
from nodeagent.machine.model import (
    Callback,
    ConsulSelf,
    Entries,
    Health,
    JsonObject,
    KeyringAction,
    Member,
    Op,
    Policy,
    Raft,
    Registered,
    Service,
    Token,
)


class ConsulAgent(Protocol):
    """The local Consul agent's HTTP API."""

    # The agent and the gossip pool

    def self(self) -> ConsulSelf | None:
        """Describe the agent; None when nothing listens on its port.

        Raises HostError when something listens there that is not Consul, and Denied when it has
        another recovery token than this node shows.
        """

    def leader(self) -> str:
        """Return the leader's `ip:port`; "" when Consul has none."""

    def members(self) -> tuple[Member, ...]:
        """List the gossip pool, dead members included, but not those that left for good."""

    def join(self, address: str) -> None:
        """Join the gossip pool of the node at this address."""

    def leave(self) -> None:
        """Leave the cluster for good: a server gives up its vote. The agent's process ends."""

    def force_leave(self, name: str) -> None:
        """Count a dead member as one that left, which takes a server's vote from it.

        `min_quorum` does not hold it back. A member that Consul does not know is no error, and one
        that is alive comes back by itself.
        """

    def reload(self) -> None:
        """Have the agent read its gossip key, its tokens and its certificates again."""

    # Raft: the servers' quorum

    def voters(self) -> Mapping[str, str]:
        """Return the servers with a vote: their names by their node ids.

        This can be fewer than the servers in the gossip pool. Consul finds the names by the
        servers' addresses, so a new machine can have the name of one that had its address before.
        """

    def raft(self) -> Raft:
        """Return what this server has on its disk of the quorum, whether or not there is a leader.

        The servers have their addresses for names.
        """

    def min_quorum(self) -> int:
        """Return the autopilot's `MinQuorum`.

        The autopilot takes the vote from dead servers, but never leaves fewer voters than this.
        """

    def set_min_quorum(self, servers: int) -> None:
        """Set the autopilot's `MinQuorum` and keep its other settings."""

    # Other nodes, asked directly

    def is_open(self, address: str) -> bool:
        """Whether a server's RPC port takes connections at this address.

        A server that is cut off from gossip can still answer there, so it is not gone.
        """

    def knock(self, address: str) -> str:
        """Try to join the node at this address, and return why it refuses this node's gossip key.

        "" stands for all else: the key is right, and the two are in one pool now, or nobody
        answers.
        """

    def greet(self, address: str, name: str) -> str:
        """Try a TLS connection to a server, and return what is wrong with the certificates.

        `name` is the DNS name that the server's certificate must have. "" stands for all else: the
        certificates are right, or nobody answers.
        """

    # The catalogue: nodes, services and their checks

    def nodes(self) -> Mapping[str, str]:
        """Return every node of the catalogue, alive or not: addresses by names."""

    def node_ids(self) -> Mapping[str, str]:
        """Return the id with which each node of the catalogue registered, by names.

        A machine that was made anew under an old name has another id than the catalogue.
        """

    def has_services(self, name: str) -> bool:
        """Whether the catalogue has any service on this node, also one of the owner's."""

    def deregister_node(self, name: str) -> None:
        """Take a node and its services out of the catalogue; one that is alive comes back."""

    def registrations(self, service: str) -> Mapping[str, Service]:
        """Return this service as each node registered it, healthy or not, by the node's name."""

    def passing(self, service: str) -> frozenset[str]:
        """Return the names of the nodes where this service's checks and the node's own all pass."""

    def instances(self, service: str) -> Mapping[str, bool]:
        """Return the `ip:port` of each instance, and whether its and its node's checks all pass."""

    def services(self) -> Mapping[str, Service]:
        """Return the services that this program registered on this node, by their ids.

        A service whose check is gone has neither `tcp` nor `ttl_s`, so it differs from what was
        registered and is registered anew.
        """

    def register(self, service: Service) -> None:
        """Register a service of this node, or replace it. Its check is passing at first."""

    def deregister(self, service_id: str) -> None:
        """Take a service of this node away; one that is not there is no error."""

    def update_ttl_check(self, service_id: str, health: Health, note: str) -> None:
        """Set the state of a service's TTL check.

        Consul's pages show `note` beside it. Without a new call within the service's `ttl_s` the
        check becomes critical.
        """

    def container_services(self) -> Mapping[str, Registered]:
        """Return the services of this node's containers, by their ids."""

    def register_container(self, definition: JsonObject) -> None:
        """Register a service of a container, or replace it with all its checks.

        `definition` is what Consul's API takes for a service, and says how its checks stand.
        """

    # The key-value store and its sessions

    def get(self, *prefixes: str) -> Entries:
        """Return all keys that begin with one of `prefixes`, by their full names.

        It is a consistent read: the leader asks a majority first. So an answer, even an empty one,
        proves a working quorum.
        """

    def transact(self, *ops: Op) -> bool:
        """Do all operations or none: True if they are done, False if a check or lock failed.

        Consul takes 64 operations at most. A refusal for want of a permission raises HostError.
        """

    def create_session(self, name: str, ttl_s: int) -> str:
        """Open a session and return its id, with which `transact` takes locks.

        Consul ends the session, and releases its locks at once, if it is not renewed within
        `ttl_s` (10 s at least; the end can come after twice that) or when this node dies.
        """

    def renew_session(self, session: str) -> bool:
        """Return False if the session has ended, and its locks with it."""

    def destroy_session(self, session: str) -> None:
        """End a session and release its locks; one that has ended is no error."""

    def watch(self, prefix: str, wake: Callback, stop: Event) -> None:
        """Block until `stop`, and call `wake` whenever a key below `prefix` has changed.

        Also after an outage, because what changed in the meantime is unknown.
        """

    # Access control and encryption

    def knows_token(self) -> bool | None:
        """Whether Consul has the token that this node shows.

        None while a new cluster's first leader is still making its tokens.
        """

    def policies(self) -> Mapping[str, str]:
        """Return the policies that this program made: their `Policy.digest` by their names."""

    def put_policy(self, policy: Policy) -> None:
        """Make a policy, or replace the rules of the one with this name."""

    def delete_policy(self, name: str) -> None:
        """Delete a policy; one that is not there is no error."""

    def tokens(self) -> Mapping[str, Token]:
        """Return all tokens by their accessors, without their secrets."""

    def put_token(self, token: Token) -> None:
        """Make a token, or give the one with this accessor these policies.

        A token that exists keeps its secret.
        """

    def delete_token(self, accessor: str) -> None:
        """Delete a token; one that is not there is no error."""

    def change_keyring(self, action: KeyringAction, key: Secret) -> None:
        """Install, use or remove a gossip key on every living member."""

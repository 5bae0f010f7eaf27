"""The protocol of the local Consul agent: the requests that the program makes to Consul.

The adapter is in `client.py`, and the tests use `FakeConsul`. The rules for all protocols
(timeouts, errors, missing objects) are in `machine/protocols.py`.

The calls differ in what they need from the cluster, and an adapter must preserve the difference:

- Calls about the agent itself: `self`, `members`, `join`, `leave`, `raft` and `reload`. The agent
  answers them locally, so they work while Consul has no leader. They send the agent's recovery
  token.
- Calls about the cluster: nearly all others. Assume that they need a leader, and raise HostError
  without one. They send this node's own token, and Consul leaves out of its responses whatever that
  token may not read.
- Probes of other nodes: `is_rpc_port_open` and the methods `probe_…` contact those nodes
  directly, to find out why there is no leader.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from threading import Event
from typing import Protocol

from nodeagent.core.errors import Secret
from nodeagent.machine.model import (
    ConsulSelf,
    Entries,
    Health,
    JsonObject,
    KeyringAction,
    Member,
    Op,
    Policy,
    Raft,
    RegisteredContainer,
    Service,
    Token,
)

#: Receives the keys that have changed; None if they are not known.
KeysCallback = Callable[[frozenset[str] | None], None]


class ConsulAgent(Protocol):
    """The local Consul agent's HTTP API."""

    # -- Agent and gossip pool

    def self(self) -> ConsulSelf | None:
        """Describe the agent; None when nothing listens on its port.

        Raises HostError when something other than Consul listens there, and AccessDenied when the
        agent does not accept this node's recovery token.
        """

    def leader(self) -> str:
        """Return the leader's `ip:port`; "" when Consul has none."""

    def members(self) -> tuple[Member, ...]:
        """List the gossip pool, including failed members but not members that have left."""

    def join(self, address: str) -> None:
        """Join the gossip pool of the node at this address."""

    def leave(self) -> None:
        """Leave the cluster permanently: a server gives up its vote. The agent's process exits."""

    def force_leave(self, name: str) -> None:
        """Mark a failed member as having left, which removes a server's vote.

        `min_quorum` does not prevent this. An unknown member is not an error, and a member that is
        alive rejoins automatically.
        """

    def reload(self) -> None:
        """Make the agent reload its gossip key, tokens and certificates."""

    # -- Raft

    def voters(self) -> Mapping[str, str]:
        """Return the names of the servers that have a vote, by their node ids.

        These can be fewer than the servers in the gossip pool. Consul finds the names by the
        servers' addresses, so a new machine can be listed under the name of the machine that
        previously had its address.
        """

    def raft(self) -> Raft:
        """Return the Raft state on this server's disk, whether or not there is a leader.

        The name of each peer is its address.
        """

    def min_quorum(self) -> int:
        """Return the autopilot's `MinQuorum`.

        The autopilot removes dead servers from the voters, but never leaves fewer than this.
        """

    def set_min_quorum(self, servers: int) -> None:
        """Set the autopilot's `MinQuorum` and keep its other settings."""

    # -- Probes of other nodes

    def is_rpc_port_open(self, address: str) -> bool:
        """Whether a server's RPC port accepts connections at this address.

        A server that is cut off from gossip can still answer there, which shows that it still
        exists.
        """

    def probe_gossip(self, address: str) -> str:
        """Try to join the node at this address; return the error if it rejects our gossip key.

        Returns "" in all other cases: the key is right and the two nodes are now in one pool, or
        nothing answers.
        """

    def probe_tls(self, address: str, name: str) -> str:
        """Try a TLS handshake with a server, and return what is wrong with the certificates.

        `name` is the DNS name that the server's certificate must have. Returns "" in all other
        cases: the certificates are valid, or nothing answers.
        """

    def probe_leader(self, address: str, name: str) -> str:
        """Ask another server for its leader's `ip:port`; "" if it has none, or does not answer.

        `name` is as in `probe_tls`, or "" in a cluster without security.
        """

    # -- Nodes, services and checks

    def nodes(self) -> Mapping[str, str]:
        """Return the address of every node in the catalogue, alive or not, by node name."""

    def node_ids(self) -> Mapping[str, str]:
        """Return the id with which each node in the catalogue registered, by node name.

        A machine that was recreated under an old name has a different id from the one listed here.
        """

    def has_services(self, name: str) -> bool:
        """Whether the catalogue has any service on this node, including the user's own services."""

    def deregister_node(self, name: str) -> None:
        """Remove a node and its services from the catalogue; a live node registers again."""

    def registrations(self, service: str) -> Mapping[str, Service]:
        """Return this service as each node registered it, healthy or not, by the node's name."""

    def passing_nodes(self, service: str) -> frozenset[str]:
        """Return the names of the nodes where this service's checks and the node's own all pass."""

    def instances(self, service: str) -> Mapping[str, bool]:
        """Return the `ip:port` of each instance, and whether its and its node's checks all pass."""

    def services(self) -> Mapping[str, Service]:
        """Return the services that this program registered on this node, by their ids.

        A service whose check is missing has neither `tcp` nor `ttl_s`, so it differs from the
        desired service and is registered again.
        """

    def register(self, service: Service) -> None:
        """Register a service of this node, or replace it. Its check is passing at first."""

    def deregister(self, service_id: str) -> None:
        """Deregister a service of this node, if it exists."""

    def update_ttl_check(self, service_id: str, health: Health, output: str) -> None:
        """Set the status of a service's TTL check.

        Consul shows `output` with the check. Without another call within the service's
        `ttl_s`, the check becomes critical.
        """

    def container_services(self) -> Mapping[str, RegisteredContainer]:
        """Return the services of this node's containers, by their ids."""

    def register_container(self, definition: JsonObject) -> None:
        """Register a service of a container, or replace it with all its checks.

        `definition` is a service definition of Consul's API, and includes the status of its checks.
        """

    # -- Keys and sessions

    def get(self, *prefixes: str) -> Entries:
        """Return all keys that begin with one of `prefixes`, by their full names.

        It is a consistent read: the leader first confirms with a majority that it is the leader. So
        any response, even an empty one, proves a working quorum.
        """

    def transact(self, *ops: Op) -> bool:
        """Apply all operations or none: True if they were applied, False if a check or lock failed.

        Consul accepts at most 64 operations. A missing permission raises HostError.
        """

    def create_session(self, name: str, ttl_s: int) -> str:
        """Create a session and return its id, with which `transact` acquires locks.

        Consul invalidates the session, and releases its locks at once, when this node fails or the
        session is not renewed within `ttl_s` (at least 10 s; Consul may wait twice as long).
        """

    def renew_session(self, session: str) -> bool:
        """Renew a session; return False if it has expired, which has released its locks."""

    def destroy_session(self, session: str) -> None:
        """Destroy a session and release its locks. An expired session is not an error."""

    def watch(self, prefix: str, on_change: KeysCallback, stop: Event) -> None:
        """Block until `stop`, and call `on_change` with the changed keys below `prefix`.

        Deleted keys are included. When the watch begins, and after an outage, `on_change` is called
        with None, because any key may have changed since the caller last read it.
        """

    # -- ACLs and gossip encryption

    def knows_token(self) -> bool | None:
        """Whether the token that this node sends exists in Consul.

        None while a new cluster's first leader is still creating its tokens.
        """

    def denies_token(self) -> bool:
        """Whether the local agent refuses to let this node's token read the agent's own state.

        The agent decides this from its cache of policies, while the servers decide `knows_token`.
        """

    def policies(self) -> Mapping[str, str]:
        """Return the `Policy.digest` of each policy that this program created, by policy name."""

    def put_policy(self, policy: Policy) -> None:
        """Create a policy, or replace the rules of the existing policy with this name."""

    def delete_policy(self, name: str) -> None:
        """Delete a policy, if it exists."""

    def tokens(self) -> Mapping[str, Token]:
        """Return all tokens by their accessors, without their secrets."""

    def put_token(self, token: Token) -> None:
        """Create a token, or set the policies of the existing token with this accessor.

        An existing token keeps its secret.
        """

    def delete_token(self, accessor: str) -> None:
        """Delete a token, if it exists."""

    def change_keyring(self, action: KeyringAction, key: Secret) -> None:
        """Install, use or remove a gossip key on every live member."""

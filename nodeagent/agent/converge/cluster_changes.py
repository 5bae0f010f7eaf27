"""The changes that a plan can ask for in the cluster: in Consul, and in the Swarm.

They are records like the changes in `changes.py`, and follow the same rules. In addition:

- Several nodes may decide on the same change at the same time, so keys in Consul are written by
  compare-and-set. `seen_index` is the key's ModifyIndex when it was read (0: it did not exist). If
  somebody else has written the key since, nothing happens, and the next round reads it again.
- A change that only one node at a time may make needs a lock in Consul. `session` holds the lock,
  and the change fails if the session has expired.
- `reason` is for people. If a change has no text of its own, `reason` is the whole message.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from dataclasses import field
from typing import ClassVar

from nodeagent.agent.converge.changes import renew_lock_session, try_until_success
from nodeagent.agent.converge.dispatcher_heartbeat import extend_own_deadline
from nodeagent.agent.converge.retirement import retire_jobs_on
from nodeagent.agent.converge.swarm_copies import refuse_last_copy
from nodeagent.core import json_text
from nodeagent.core.errors import Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.machine.model import ABSENT, MAX_OPS, JsonObject, Op, Policy, Service, Token
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared import swarm_nodes

log = logging.getLogger(__name__)

MAX_BYTES = 400_000  # of keys in one transaction: Consul accepts a body of 512 KiB
CLUSTER_LABEL = "nodeagent.cluster"  # on a Swarm: the cluster whose agents created it
# Marks a Swarm whose certificate validity nodeagent has set once. Any later value is the owner's
# choice.
CERTIFICATE_LIFE_LABEL = "nodeagent.cert-expiry"


# -- Consul


@frozen_dataclass
class ReloadConsul:
    """Make Consul reload its configuration; a new agent token takes effect at once."""

    def __str__(self) -> str:
        return "have Consul read its keys and certificates again"

    def apply(self, host: Host) -> None:
        host.consul.reload()


@frozen_dataclass
class PutPolicy:
    """Create an ACL policy in Consul, or update the one with its name."""

    leaves_daemons_alone: ClassVar[bool] = True

    policy: Policy

    def __str__(self) -> str:
        return f"set Consul's access policy {self.policy.name}"

    def apply(self, host: Host) -> None:
        host.consul.put_policy(self.policy)


@frozen_dataclass
class PutToken:
    """Create an ACL token in Consul, or update the one with its accessor."""

    leaves_daemons_alone: ClassVar[bool] = True

    token: Token

    def __str__(self) -> str:
        return f"set Consul's token for {self.token.description}"

    def apply(self, host: Host) -> None:
        host.consul.put_token(self.token)


@frozen_dataclass
class DeleteToken:
    """Delete a token from Consul, if it exists."""

    leaves_daemons_alone: ClassVar[bool] = True

    accessor: str  # the token's id; its secret is not needed
    description: str
    unless_changed: str = ""  # the key that the decision is based on; `seen_index` is its index
    seen_index: int = 0

    def __str__(self) -> str:
        return f"delete Consul's token for {self.description}"

    def apply(self, host: Host) -> None:
        key = self.unless_changed
        if not key or host.consul.get(key).get(key, ABSENT).index == self.seen_index:
            host.consul.delete_token(self.accessor)


@frozen_dataclass
class DeletePolicy:
    """Delete an ACL policy from Consul, if it exists."""

    leaves_daemons_alone: ClassVar[bool] = True

    name: str

    def __str__(self) -> str:
        return f"delete Consul's access policy {self.name}"

    def apply(self, host: Host) -> None:
        host.consul.delete_policy(self.name)


@frozen_dataclass
class DeleteKeys:
    """Delete keys from Consul's KV store unconditionally, without compare-and-set."""

    leaves_daemons_alone: ClassVar[bool] = True

    keys: tuple[str, ...]
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        deletions: list[Op] = []
        size_bytes = 0
        for key in self.keys:
            key_bytes = len(json.dumps(key))  # a worker's root may have made it very long
            is_full = len(deletions) == MAX_OPS or size_bytes + key_bytes > MAX_BYTES
            if deletions and is_full:
                host.consul.transact(*deletions)
                deletions = []
                size_bytes = 0
            deletions.append(Op("delete", key))
            size_bytes += key_bytes
        if deletions:
            host.consul.transact(*deletions)


@frozen_dataclass
class DeleteRecord:
    """Delete one of the cluster's keys in Consul, unless it has been written since it was read."""

    leaves_daemons_alone: ClassVar[bool] = True

    key: str
    seen_index: int
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        check = Op("check-index", self.key, index=self.seen_index)
        host.consul.transact(check, Op("delete", self.key))


@frozen_dataclass
class RemoveFromConsul:
    """Force a dead node to leave Consul's gossip pool, and deregister it from the catalogue."""

    node: str

    def __str__(self) -> str:
        return f"remove {self.node} from Consul"

    def apply(self, host: Host) -> None:
        host.consul.force_leave(self.node)
        host.consul.deregister_node(self.node)


@frozen_dataclass
class DeregisterFormerNode:
    """Deregister an earlier machine with the same name from Consul's catalogue.

    Consul refuses all registrations of the new machine while the earlier one's node check passes
    ("Node name … is reserved by node …"). That check never fails if the new machine joins before
    gossip has declared the earlier one failed.
    """

    node: str

    def __str__(self) -> str:
        return f"remove the registration of the former {self.node} from Consul's catalogue"

    def apply(self, host: Host) -> None:
        host.consul.deregister_node(self.node)


@frozen_dataclass
class SetMinQuorum:
    """Set autopilot's MinQuorum: it removes no dead server if fewer voters would remain."""

    leaves_daemons_alone: ClassVar[bool] = True

    servers: int

    def __str__(self) -> str:
        return f"have Consul keep at least {self.servers} servers, dead ones until replaced"

    def apply(self, host: Host) -> None:
        host.consul.set_min_quorum(self.servers)


@frozen_dataclass
class JoinConsul:
    """Join Consul's gossip pool through the first of these nodes that answers."""

    addresses: tuple[str, ...]

    def __str__(self) -> str:
        return f"join Consul through {', '.join(self.addresses)}"

    def apply(self, host: Host) -> None:
        try_until_success(self.addresses, host.consul.join, host)


@frozen_dataclass
class RegisterService:
    """Register a service of this node in Consul's catalogue, or replace its registration."""

    leaves_daemons_alone: ClassVar[bool] = True

    service: Service

    def __str__(self) -> str:
        return f"register service {self.service.name} in Consul"

    def apply(self, host: Host) -> None:
        host.consul.register(self.service)


@frozen_dataclass
class DeregisterService:
    """Deregister a service of this node from Consul, if it is registered."""

    leaves_daemons_alone: ClassVar[bool] = True

    service_id: str

    def __str__(self) -> str:
        return f"deregister service {self.service_id} from Consul"

    def apply(self, host: Host) -> None:
        host.consul.deregister(self.service_id)


@frozen_dataclass
class TakeLock:
    """Acquire the lock on `key` with a new session and write `value`, if the checks pass.

    The next round sees from the key's session whether that succeeded.
    """

    key: str
    value: str  # usually the name of this node: see `Entry.held_by`
    checks: tuple[Op, ...]  # see `Entry.unchanged`
    reason: str
    ttl_s: int = 30  # a killed holder keeps the lock for this long, or up to twice as long

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        session = host.consul.create_session(self.key, self.ttl_s)
        lock = Op("lock", self.key, self.value, session=session)
        is_locked = host.consul.transact(*self.checks, lock)
        if not is_locked:  # another node was first
            host.consul.destroy_session(session)


@frozen_dataclass
class ReleaseLock:
    """Destroy the session that holds a lock; the key keeps its value."""

    leaves_daemons_alone: ClassVar[bool] = True

    key: str  # for the message
    session: str

    def __str__(self) -> str:
        return f"release {self.key}"

    def apply(self, host: Host) -> None:
        host.consul.destroy_session(self.session)


@frozen_dataclass
class UpdateRecord:
    """Write one of the cluster's keys in Consul by compare-and-set."""

    leaves_daemons_alone: ClassVar[bool] = True

    key: str
    value: str = field(repr=False)  # it may contain a service's passwords
    seen_index: int
    reason: str
    checks: tuple[Op, ...] = ()  # of other keys: see `Entry.unchanged`

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.consul.transact(*self.checks, Op("cas", self.key, self.value, index=self.seen_index))


@frozen_dataclass
class LeaveConsul:
    """Make this node's Consul leave its cluster permanently; a server gives up its vote."""

    def __str__(self) -> str:
        return "leave Consul"

    def apply(self, host: Host) -> None:
        host.consul.leave()


# -- Swarm membership


@frozen_dataclass
class InitSwarm:
    """Create the cluster's Swarm, with this Engine as its first manager."""

    address: str  # this machine's address, which it advertises to other nodes
    cluster: str
    session: str  # holds the lock that allows this node to do it
    pool: str = ""  # for its networks, such as 10.64.0.0/10; "": the Engine's default

    def __str__(self) -> str:
        return f"initialise the cluster's Swarm on {self.address}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        labels = {CLUSTER_LABEL: self.cluster}
        host.engine.swarm_init(self.address, labels, self.pool)


@frozen_dataclass
class SetCertificateLife:
    """Set the validity of the certificates that the Swarm issues from now on.

    A running leader keeps the value that it started with (swarmkit ca/server.go, `UpdateRootCA`).
    """

    life_s: int

    def __str__(self) -> str:
        return f"have the Swarm issue certificates for {self.life_s // DAY_S} days"

    def apply(self, host: Host) -> None:
        host.engine.swarm_set_certificate_life(self.life_s, {CERTIFICATE_LIFE_LABEL: "set"})


@frozen_dataclass
class PublishSwarm:
    """Put the join tokens and the final state into the record, in one transaction.

    Only a manager can do this: the tokens are read from its Engine when the change is made.
    """

    leaves_daemons_alone: ClassVar[bool] = True

    key: str  # of the record
    value: str  # the record, in JSON
    seen_index: int
    worker_entry: str  # the one key of the record that workers can read
    manager_token: str
    reason: str = "publish the Swarm's join tokens to the cluster"

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        worker_token, manager_token = host.engine.swarm_tokens()
        record = json_text.parse(self.value)
        worker_entry = json.dumps({**record, "token": worker_token})
        host.consul.transact(
            Op("cas", self.key, self.value, index=self.seen_index),
            Op("set", self.worker_entry, worker_entry),
            Op("set", self.manager_token, manager_token),
        )


@frozen_dataclass
class JoinSwarm:
    """Join the Swarm through the first of its managers that accepts this node."""

    address: str  # this machine's address, which it advertises to other nodes
    managers: tuple[str, ...]  # ip:port of each; tried in this order
    role: str  # manager | worker, as the token decides
    token: Secret
    session: str = ""  # of the lock that serialises managers; workers need none

    def __str__(self) -> str:
        return f"join the cluster's Swarm as {self.role} through {' or '.join(self.managers)}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)

        def join(manager: str) -> None:
            token = self.token.reveal()
            host.engine.swarm_join(self.address, manager, token)

        try_until_success(self.managers, join, host)


@frozen_dataclass
class ChangeSwarmNode:
    """Change the role or the availability of a Swarm node, or add labels to it."""

    node_id: str
    reason: str
    role: str = ""  # manager | worker; "": unchanged
    availability: str = ""  # active | pause | drain; "": unchanged
    labels: Mapping[str, str] = field(default_factory=dict)
    is_forced: bool = False  # drain it even if services have data there

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        if self.role == "worker":
            node = swarm_nodes.by_id(host.engine.swarm_nodes(), self.node_id)
            if node is not None and not node.is_raft_member:  # demoting it removes it
                retire_jobs_on(host, self.node_id)
        host.engine.swarm_update_node(
            self.node_id,
            role=self.role,
            availability=self.availability,
            labels=self.labels,
        )


@frozen_dataclass
class DemoteThisNode:
    """Make this manager a worker, like `docker node demote` with its own id."""

    node_id: str
    node: str  # its name, for the message
    has_tasks: bool = False  # that have to keep running
    reason: str = "others are the managers now"

    def __str__(self) -> str:
        return f"demote {self.node}: {self.reason}"

    def apply(self, host: Host) -> None:
        if self.has_tasks:
            extend_own_deadline(host)
        host.engine.swarm_demote_self(self.node_id)


@frozen_dataclass
class RemoveSwarmNode:
    """Remove a node from the Swarm, like `docker node rm`; the Swarm refuses that for a manager."""

    node_id: str
    node: str  # its name, for the message
    can_wait: bool = False  # for a job that has run there, and is still running on other nodes

    def __str__(self) -> str:
        return f"remove {self.node} from the Swarm's list (its entry {self.node_id})"

    def apply(self, host: Host) -> None:
        retire_jobs_on(host, self.node_id, can_wait=self.can_wait)
        host.engine.swarm_remove_node(self.node_id)


@frozen_dataclass
class LeaveSwarm:
    """Leave the Swarm. Its last manager refuses, unless the Swarm is empty or is meant to end."""

    reason: str
    session: str = ""  # of the lock that serialises managers; workers need none
    may_end_swarm: bool = False  # the owner has asked for that

    def __str__(self) -> str:
        return f"leave this Engine's Swarm: {self.reason}"

    def apply(self, host: Host) -> None:
        if not self.may_end_swarm:
            refuse_last_copy(host)
        renew_lock_session(self.session, host)
        host.engine.swarm_leave()


# -- Versioned updates


@frozen_dataclass
class UpdateService:
    """Update a service's spec, or roll the service back if `spec` is None.

    If the Swarm refuses the update, the refusal is recorded, so that the update is not retried with
    this version of the service and delays no other change.

    The update carries the observed version, and does nothing if somebody else has changed the
    service since.
    """

    service: SwarmService
    spec: JsonObject | None = field(repr=False)
    reason: str
    refusal_key: str  # in Consul's KV, for the service's version and the Swarm's error
    record: Op | None = None  # is written first; if its compare-and-set fails, nothing is updated

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        if self.record is not None and not host.consul.transact(self.record):
            return
        refusal = host.engine.swarm_update_service(self.service, self.spec)
        if refusal:
            log.warning("cannot %s: %s", self.reason, refusal)
            host.consul.transact(Op("set", self.refusal_key, f"{self.service.version} {refusal}"))


@frozen_dataclass
class SetSwarmNode:
    """Set a node's availability and all its labels in one update.

    The update carries the observed version, and does nothing if somebody else has changed the node
    since.
    """

    node: SwarmNode
    availability: str
    labels: Mapping[str, str]
    reason: str
    is_forced: bool = False  # drain it even if services have data there

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        host.engine.swarm_set_node(self.node, self.availability, self.labels)

"""The changes that a plan can ask for in Consul: to its ACLs, keys, locks and members.

They are records like those in `changes.py`, which says what holds for all changes. In addition:

- Several nodes may decide on the same change at the same time. So a key in Consul is written by
  compare-and-set: `seen_index` is the key's ModifyIndex when it was read (0: it did not exist). If
  somebody else has written the key since, nothing happens, and the next round reads it again.
- What only one node at a time may do happens under a lock in Consul. `session` holds the lock, and
  the change fails if it has expired.
- `reason` is for people. If a change has no text of its own, it is the whole message.
"""

from __future__ import annotations

import json
from dataclasses import field
from typing import ClassVar

from nodeagent.agent.converge.changes import compare_and_set, try_until_success
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Op, Policy, Service, Token
from nodeagent.machine.protocols import Host

MAX_OPS = 64  # in one transaction: https://developer.hashicorp.com/consul/api-docs/txn
MAX_BYTES = 400_000  # of keys in one: Consul takes a body of 512 KiB


@frozen_dataclass
class ReloadConsul:
    """Have Consul reload its configuration; a new agent token takes effect at once."""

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
    """Delete a token from Consul; one that is gone already is fine."""

    leaves_daemons_alone: ClassVar[bool] = True

    accessor: str  # the token's id; its secret is not needed
    description: str

    def __str__(self) -> str:
        return f"delete Consul's token for {self.description}"

    def apply(self, host: Host) -> None:
        host.consul.delete_token(self.accessor)


@frozen_dataclass
class DeletePolicy:
    """Delete an ACL policy from Consul; one that is gone already is fine."""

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
    """Take a service of this node out of Consul; one that is gone already is fine."""

    leaves_daemons_alone: ClassVar[bool] = True

    service_id: str

    def __str__(self) -> str:
        return f"deregister service {self.service_id} from Consul"

    def apply(self, host: Host) -> None:
        host.consul.deregister(self.service_id)


@frozen_dataclass
class TakeLock:
    """Acquire the lock on `key` with a new session and write `value`, if the key is unchanged.

    The next round sees from the key's session whether that succeeded.
    """

    key: str
    value: str  # as a rule the name of this node: see `Entry.held_by`
    seen_index: int  # 0: the key must not exist
    reason: str
    ttl_s: int = 30  # the lock is free this long after its holder was killed, or up to twice that

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        session = host.consul.create_session(self.key, self.ttl_s)
        if self.seen_index:
            is_unchanged = Op("check-index", self.key, index=self.seen_index)
        else:
            is_unchanged = Op("check-not-exists", self.key)
        lock = Op("lock", self.key, self.value, session=session)
        is_locked = host.consul.transact(is_unchanged, lock)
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
    value: str = field(repr=False)  # it may have a service's passwords in it
    seen_index: int
    reason: str

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
        compare_and_set(host, self.key, self.value, self.seen_index)


@frozen_dataclass
class LeaveConsul:
    """Have this node's Consul leave its cluster for good; a server gives up its vote."""

    def __str__(self) -> str:
        return "leave Consul"

    def apply(self, host: Host) -> None:
        host.consul.leave()

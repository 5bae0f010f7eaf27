"""The changes that a plan can ask for in the cluster: to its secrets, its Consul and its Swarm.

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
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import ClassVar

from nodeagent.agent.converge.changes import renew_lock_session
from nodeagent.core import json_text
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import Op, Policy, Service, Token
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from nodeagent.spec.cluster_secrets import ENGINE_CERTIFICATE_LIFETIME_S, NodeTokens, ServerSecrets
from nodeagent.spec.credential_requests import EngineRequest, TokenRequest
from nodeagent.spec.spec import NodeSpec

MAX_OPS = 64  # in one transaction: https://developer.hashicorp.com/consul/api-docs/txn
MAX_BYTES = 400_000  # of keys in one: Consul takes a body of 512 KiB
CLUSTER_LABEL = "nodeagent.cluster"  # on a Swarm: the cluster whose agents made it


# Certificates and secrets


@frozen_dataclass
class IssueCertificate:
    """Create a new key and certificate for this server, signed by one of the cluster's CAs.

    Only servers can do so: they have the seed from which the CA's key is derived.
    """

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path  # of the file that has both, in PEM
    seed: Secret
    authority: str = field(repr=False)  # the CA's certificate, in PEM
    names: tuple[str, ...]  # DNS names; the last one is shown
    lifetime_s: int
    reason: str
    addresses: tuple[str, ...] = ()

    def __str__(self) -> str:
        at_address = f" at {self.addresses[0]}" if self.addresses else ""
        return f"issue a certificate for {self.names[-1]}{at_address}: {self.reason}"

    def apply(self, host: Host) -> None:
        certificate_and_key = host.pki.issue(
            self.seed,
            self.authority,
            self.names,
            self.lifetime_s,
            host.clock.now(),
            self.addresses,
        )
        text = certificate_and_key.reveal()
        host.files.write(self.path, text, 0o600)


@frozen_dataclass
class CreateNodeToken:
    """Generate this node's own ACL tokens, or one more for a new generation of tokens.

    The servers create such a token in Consul later, at the node's request.
    """

    leaves_daemons_alone: ClassVar[bool] = True

    path: Path
    present: NodeTokens | None  # what the file holds now
    generation: str  # of the cluster's tokens; "": none, for servers need only the recovery token
    recovery: Secret | None = None  # the recovery token that Consul knows, where this file was lost

    def __str__(self) -> str:
        return "create this node's own token"

    def apply(self, host: Host) -> None:
        def new_token() -> Secret:
            seed = host.pki.seed()
            return cluster_secrets.derive_token(host.pki, seed, "node token")

        own_tokens = self.present
        if own_tokens is None:
            own_tokens = NodeTokens(self.recovery or new_token(), {})
        if self.generation:
            tokens = dict(own_tokens.tokens)
            tokens[self.generation] = new_token()
            own_tokens = replace(own_tokens, tokens=tokens)
        text = own_tokens.dump().reveal()
        host.files.write(self.path, text, 0o600)


@frozen_dataclass
class SendWorkerRequest:
    """Write a worker's request to Consul, with a secret that only servers can decrypt."""

    leaves_daemons_alone: ClassVar[bool] = True

    key: str
    request: TokenRequest | EngineRequest = field(repr=False)
    secret: Secret
    authority: str = field(repr=False)  # the certificate of the CA whose key servers alone have
    seen_index: int
    what: str  # completes "ask the servers for …"

    def __str__(self) -> str:
        return f"ask the servers for {self.what}"

    def apply(self, host: Host) -> None:
        sealed_secret = host.pki.seal(self.authority, self.secret)
        request = replace(self.request, sealed=sealed_secret)
        text = request.dump()
        _compare_and_set(host, self.key, text, self.seen_index)


@frozen_dataclass
class CreateEngineKey:
    """Create a new key for this worker's Engine, and store it with its signing request."""

    path: Path
    name: str  # the node's
    reason: str

    def __str__(self) -> str:
        return f"create a key for the Engine's port: {self.reason}"

    def apply(self, host: Host) -> None:
        key_and_request = host.pki.request(self.name)
        text = key_and_request.reveal()
        host.files.write(self.path, text, 0o600)


@frozen_dataclass
class SignCertificate:
    """Answer a worker's request with a certificate that is valid only for its Engine's port.

    The step `signing` has already checked that the node is a member with the requested address.
    """

    key: str  # of the request in Consul; the answer is written to it, too
    request: EngineRequest = field(repr=False)
    name: str  # the worker's
    seed: Secret  # of the CA
    authorities: tuple[str, ...] = field(repr=False)  # the CA, and the other one while it changes
    seen_index: int

    def __str__(self) -> str:
        return f"sign the certificate of the Engine's port of {self.name}"

    def apply(self, host: Host) -> None:
        certificate = host.pki.sign(
            self.seed,
            self.authorities[0],
            self.request.request,
            (self.name,),
            (self.request.address,),
            ENGINE_CERTIFICATE_LIFETIME_S,
            host.clock.now(),
        )
        answer = replace(
            self.request,
            refusal="",
            certificate=certificate,
            authorities="".join(self.authorities),
        )
        text = answer.dump()
        _compare_and_set(host, self.key, text, self.seen_index)


@frozen_dataclass
class PublishWorkerSecrets:
    """Write the workers' part of the secrets to a key in Consul that workers can read."""

    key: str
    secrets: ServerSecrets = field(repr=False)
    spec: NodeSpec
    seen_index: int

    def __str__(self) -> str:
        return f"publish the workers' part of secrets no. {self.secrets.serial}"

    def apply(self, host: Host) -> None:
        now = host.clock.now()
        worker_secrets = cluster_secrets.for_workers(self.secrets, self.spec, host.pki, now)
        text = cluster_secrets.dump(worker_secrets).reveal()
        _compare_and_set(host, self.key, text, self.seen_index)


@frozen_dataclass
class ReduceSecrets:
    """Reduce a server's secrets to those of a worker, when it becomes one."""

    path: Path
    secrets: ServerSecrets = field(repr=False)
    spec: NodeSpec

    def __str__(self) -> str:
        return f"take the cluster's key out of {self.path}: a worker may not have it"

    def apply(self, host: Host) -> None:
        now = host.clock.now()
        worker_secrets = cluster_secrets.for_workers(self.secrets, self.spec, host.pki, now)
        text = cluster_secrets.dump(worker_secrets).reveal()
        host.files.write(self.path, text, 0o600)


# Consul: ACLs, keys and locks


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
        _try_until_success(self.addresses, host.consul.join, host)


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


# The Swarm


@frozen_dataclass
class InitSwarm:
    """Create the cluster's Swarm, with this Engine as its first manager."""

    address: str  # of this machine, which the others reach it at
    cluster: str
    session: str  # of the lock under which this node may do it
    pool: str = ""  # for its networks, such as 10.64.0.0/10; "": the Engine's default

    def __str__(self) -> str:
        return f"initialise the cluster's Swarm on {self.address}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        labels = {CLUSTER_LABEL: self.cluster}
        host.engine.swarm_init(self.address, labels, self.pool)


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
        _compare_and_set(host, self.key, self.value, self.seen_index)


@frozen_dataclass
class PublishSwarm:
    """Put the join tokens and the final state into the record, in one transaction.

    Only a manager can: the tokens are read from its Engine when the change is made.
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

    address: str  # of this machine, which the others reach it at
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

        _try_until_success(self.managers, join, host)


@frozen_dataclass
class ChangeSwarmNode:
    """Change the role or the availability of a Swarm node, or add labels to it."""

    node_id: str
    reason: str
    role: str = ""  # manager | worker; "": as it is
    availability: str = ""  # active | pause | drain; "": as it is
    labels: Mapping[str, str] = field(default_factory=dict)
    is_forced: bool = False  # drain it even if services have data there

    def __str__(self) -> str:
        return self.reason

    def apply(self, host: Host) -> None:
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

    def __str__(self) -> str:
        return f"demote {self.node}: others are the managers now"

    def apply(self, host: Host) -> None:
        host.engine.swarm_demote_self(self.node_id)


@frozen_dataclass
class RemoveSwarmNode:
    """Remove a node from the Swarm, like `docker node rm`; the Swarm refuses that for a manager."""

    node_id: str
    node: str  # its name, for the message

    def __str__(self) -> str:
        return f"remove {self.node} from the Swarm's list (its entry {self.node_id})"

    def apply(self, host: Host) -> None:
        host.engine.swarm_remove_node(self.node_id)


@frozen_dataclass
class LeaveSwarm:
    """Leave the Swarm, even as its last manager, in which case the Swarm's state is lost."""

    reason: str
    session: str = ""  # of the lock that serialises managers; workers need none

    def __str__(self) -> str:
        return f"leave this Engine's Swarm: {self.reason}"

    def apply(self, host: Host) -> None:
        renew_lock_session(self.session, host)
        host.engine.swarm_leave()


@frozen_dataclass
class LeaveConsul:
    """Have this node's Consul leave its cluster for good; a server gives up its vote."""

    def __str__(self) -> str:
        return "leave Consul"

    def apply(self, host: Host) -> None:
        host.consul.leave()


def _compare_and_set(host: Host, key: str, value: str, seen_index: int) -> None:
    """Write a key, unless somebody else has written it since it was read."""
    host.consul.transact(Op("cas", key, value, index=seen_index))


def _try_until_success(targets: Sequence[str], act: Callable[[str], None], host: Host) -> None:
    """Call `act` for one target after another until it succeeds; else raise the last HostError."""
    for position, target in enumerate(targets, start=1):
        host.systemd.notify(WATCHDOG="1")  # each may take until its time-out
        try:
            act(target)
            return
        except HostError:
            if position == len(targets):
                raise

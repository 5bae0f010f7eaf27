"""What stands where in the cluster's record, which is kept in Consul's KV."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Keys:
    """The keys of the cluster's record in Consul's KV. The policies say who may use which."""

    prefix: str

    def readable(self, node: str, *, is_server: bool) -> tuple[str, ...]:
        """Return the prefixes of all that a node may read.

        Consul would go through all that other nodes have there for each worker that asks for more.
        """
        if is_server:
            return (self.prefix,)
        own_prefixes = (self.of_node(node), self.first_request(node), self.restart_lock)
        return (f"{self.prefix}worker/", *own_prefixes)

    @property
    def state(self) -> str:
        """The servers' secrets, once anything was rotated."""
        return f"{self.prefix}secrets/state"

    @property
    def for_workers(self) -> str:
        """What workers need of these secrets."""
        return f"{self.prefix}worker/secrets"

    @property
    def published(self) -> str:
        """The services that the Swarm publishes on every node."""
        return f"{self.prefix}worker/published"

    @property
    def update_turn(self) -> str:
        """Which node is updated now. Servers write it, and all nodes read it."""
        return f"{self.prefix}worker/updates"

    @property
    def set_aside(self) -> str:
        """The nodes that somebody has drained or paused in the Swarm, which workers cannot see."""
        return f"{self.prefix}worker/set-aside"

    @property
    def stranded(self) -> str:
        """The services whose tasks have left a node and run nowhere, which workers cannot see."""
        return f"{self.prefix}worker/stranded"

    @property
    def releases(self) -> str:
        """The prefix of the releases that servers have for all nodes."""
        return f"{self.prefix}worker/releases/"

    @property
    def mtu(self) -> str:
        """The smallest MTU of any node, where that is below 1500."""
        return f"{self.prefix}worker/mtu"

    @property
    def backups(self) -> str:
        """The prefix of the next two: see steps/records/backup_records.py."""
        return f"{self.prefix}worker/backups/"

    @property
    def backup_index(self) -> str:
        return f"{self.backups}index"

    @property
    def restored(self) -> str:
        return f"{self.backups}restored"

    @property
    def backup_claim(self) -> str:
        """Which server takes, sends or restores a backup now."""
        return f"{self.prefix}backup-claim"

    @property
    def balance(self) -> str:
        """What the servers remember while they spread tasks."""
        return f"{self.prefix}swarm/balance"

    @property
    def moves(self) -> str:
        """The prefix of what the servers record about their updates of services."""
        return f"{self.prefix}swarm/moves/"

    @property
    def no_earlier_moves(self) -> str:
        """There once the Swarm has no task that release 0.2.0 has moved."""
        return f"{self.prefix}swarm/no-earlier-moves"

    @property
    def restart_lock(self) -> str:
        """The lock of the node whose Engine is restarted. All nodes may write it."""
        return f"{self.prefix}engine-restart"

    def move_record(self, service_id: str) -> str:
        """The last update of this service by a server: see features/drain/move_records.py."""
        return f"{self.moves}{service_id}"

    def refused_update(self, service_id: str) -> str:
        """The version of this service that the Swarm has refused to update, and why."""
        return f"{self.moves}{service_id}/refused"

    def applied(self, node: str) -> str:
        """The serial of the secrets that this node uses."""
        return f"{self.prefix}nodes/{node}/secrets"

    def server(self, node: str) -> str:
        """There since this server first was one: gossip forgets who is away, and this does not."""
        return f"{self.prefix}servers/{node}"

    def release(self, node: str) -> str:
        """The nodeagent that this server has for all nodes, as `VERSION SHA256`."""
        return f"{self.releases}{node}"

    def engine(self, node: str) -> str:
        """The id in the Swarm of a server that is to be made a manager there, as it says itself."""
        return f"{self.prefix}swarm/engines/{node}"

    def of_node(self, node: str) -> str:
        """The prefix of what this node and the servers may write, and no other node."""
        return f"{self.prefix}nodes/{node}/"

    def leaving(self, node: str) -> str:
        """How far a node that leaves on purpose has come: asked | drained | left, and its id."""
        return f"{self.of_node(node)}leaving"

    def drain(self, node: str) -> str:
        """That this node is to be drained, and why."""
        return f"{self.of_node(node)}drain"

    def drained(self, node: str) -> str:
        """How far the servers have come with that."""
        return f"{self.of_node(node)}moved"

    def traits(self, node: str) -> str:
        """What this node says of itself by its spec."""
        return f"{self.of_node(node)}traits"

    def refused_labels(self, node: str) -> str:
        """Why it does not have a label that it has asked for."""
        return f"{self.of_node(node)}refused-labels"

    def updates(self, node: str) -> str:
        """What this node says of its updates."""
        return f"{self.of_node(node)}updates"

    def timeline(self, node: str) -> str:
        """What its last boot's time went into."""
        return f"{self.of_node(node)}timeline"

    def changes(self, node: str) -> str:
        """The last changes of this node, for people."""
        return f"{self.of_node(node)}changes"

    def sketch(self, role: str) -> str:
        """What a node of this role is like while it is well. Servers write it."""
        return f"{self.prefix}worker/sketch" if role == "worker" else f"{self.prefix}servers-sketch"

    def offered_sketch(self, node: str) -> str:
        """Where a worker puts its own, for a server to pass it on."""
        return f"{self.of_node(node)}sketch"

    def gone(self, node: str) -> str:
        """For how long this node has been seen to be gone."""
        return f"{self.prefix}gone/{node}"

    def first_request(self, node: str) -> str:
        """Where a new worker asks for its token: whoever has workers' user-data can write there."""
        return f"{self.prefix}enrol/{node}"

    def next_request(self, node: str) -> str:
        """Where a node asks for its next token: nobody else can write there."""
        return f"{self.prefix}nodes/{node}/token"

    def engine_request(self, node: str) -> str:
        """Where a worker asks for its Engine's certificate: nobody else can write there."""
        return f"{self.prefix}nodes/{node}/engine"

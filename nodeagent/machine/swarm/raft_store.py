"""The Raft store of a native Swarm, with each object in the encoding that the managers wrote.

The field numbers are those of moby/swarmkit, api/{snapshot,raft,objects,specs,types}.proto.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from nodeagent.machine.model import Pin
from nodeagent.machine.swarm import protobuf

# For each kind of object, its field number in `StoreSnapshot` and in `StoreAction`.
_KINDS = {
    "node": (1, 2),
    "service": (2, 3),
    "network": (3, 5),
    "task": (4, 4),
    "cluster": (5, 6),
    "secret": (6, 7),
    "resource": (7, 8),
    "extension": (8, 9),
    "config": (9, 10),
    "volume": (10, 11),
}
_SNAPSHOT_FIELDS = {in_action: in_snapshot for in_snapshot, in_action in _KINDS.values()}
_NUMEROUS_KINDS = ("node", "service", "task", "secret", "config")
_CREATE, _REMOVE = 1, 3  # `StoreActionKind`; the other one updates
_MANAGER, _ACCEPTED, _ISSUED = 1, 1, 3  # `NodeRole`, `NodeSpec.Membership`, `IssuanceStatus.State`
_COMPLETE = 576  # `TaskState`
_PAUSED = 1  # `NodeSpec.Availability`
_LAMPORT_CLOCK, _DATA_PATH_PORT = 6, 13  # fields of `Cluster`
# A rotation of the Swarm's keys takes two ticks, so this covers a year of rotations.
_LAMPORT_TICKS_SKIPPED = 2 * 2 * 365


@dataclass
class SwarmStore:
    """The Swarm's objects as of the Raft log entry with this index and term."""

    index: int = 0
    term: int = 0
    objects: dict[tuple[int, bytes], bytes] = field(default_factory=dict)  # by kind and id

    @classmethod
    def parse(cls, index: int, term: int, snapshot: bytes) -> SwarmStore:
        """Parse a `StoreSnapshot`. Like all methods, it raises ValueError for malformed data."""
        store = cls(index, term)
        for kind, content in protobuf.fields(snapshot):
            if not isinstance(content, bytes):
                raise ValueError("a number among the Swarm's objects")
            store.objects[kind, protobuf.bytes_field(content, 1)] = content
        return store

    def dump(self) -> bytes:
        """Encode the objects as a `StoreSnapshot`."""
        return protobuf.message(*((kind, content) for (kind, _), content in self.objects.items()))

    def apply(self, request: bytes) -> None:
        """Apply one entry of the Raft log, an `InternalRaftRequest`."""
        for number, action in protobuf.fields(request):
            if number != 2 or not isinstance(action, bytes):
                continue
            [target] = dict(protobuf.fields(action)).keys() - {1}
            if target not in _SNAPSHOT_FIELDS:
                raise ValueError(f"objects of a kind ({target}) that needs a newer nodeagent")
            content = protobuf.bytes_field(action, target)
            key = (_SNAPSHOT_FIELDS[target], protobuf.bytes_field(content, 1))
            if protobuf.int_field(action, 1) == _REMOVE:
                self.objects.pop(key, None)
            else:
                self.objects[key] = content

    def as_log(self, request_bytes: int) -> tuple[SwarmStore, list[bytes]]:
        """Return a small store, and the requests of about this size that `apply` completes it with.

        The store keeps the kinds that are few, and that other objects or a manager's start need.
        """
        action_fields = dict(_KINDS[kind] for kind in _NUMEROUS_KINDS)
        kept = {}
        batches: list[list[bytes]] = []
        batch_bytes = 0
        for key, content in self.objects.items():
            if key[0] not in action_fields:
                kept[key] = content
                continue
            if batch_bytes + len(content) > request_bytes or not batches:
                batches.append([])
                batch_bytes = 0
            action = protobuf.message((1, _CREATE), (action_fields[key[0]], content))
            batches[-1].append(protobuf.message((2, action)))
            batch_bytes += len(content)
        return replace(self, objects=kept), [b"".join(batch) for batch in batches]

    def of_kind(self, kind: str) -> list[bytes]:
        return [content for key, content in self.objects.items() if key[0] == _KINDS[kind][0]]

    def version(self, kind: str, id_: str) -> int:
        """Return an object's `Version.Index`; -1 if it does not exist."""
        content = self._find_object(kind, id_)
        return protobuf.int_field(content, 2, 1, 1) if content else -1

    def data(self, kind: str, id_: str) -> bytes:
        """Return the content of a secret or a config."""
        return protobuf.bytes_field(self._find_object(kind, id_), 3, 2)

    def registry_auth(self, service_id: str) -> str:
        """Return a service's credentials from `--with-registry-auth` as the API's header; or ""."""
        return protobuf.bytes_field(
            self._find_object("service", service_id), 3, 2, 1, 10, 64
        ).decode()

    def completed_replicas(self, service_id: str) -> tuple[int, int]:
        """Return how many of a service's replicas have completed their last task, and of how many.

        A global service has a replica on each node.
        """
        is_complete = {}
        tasks = self.of_kind("task")
        own = [each for each in tasks if protobuf.bytes_field(each, 4) == service_id.encode()]
        for task in sorted(own, key=_created_at):
            replica = protobuf.int_field(task, 5) or protobuf.bytes_field(task, 6)
            is_complete[replica] = protobuf.int_field(task, 9, 2) == _COMPLETE
        return sum(is_complete.values()), len(is_complete)

    def has_own_subnet(self, network_id: str) -> bool:
        """Whether a network's subnet was specified by the user, not allocated by the Swarm."""
        return bool(protobuf.bytes_field(self._find_object("network", network_id), 3, 5, 3))

    def network_driver(self, network_id: str) -> str:
        """Return a network's driver, or "". The API does not list the Swarm's network `host`."""
        network = self._find_object("network", network_id)
        allocated = protobuf.bytes_field(network, 4, 1)
        return (allocated or protobuf.bytes_field(network, 3, 2, 1)).decode()

    @property
    def swarm_id(self) -> str:
        return protobuf.bytes_field(self._cluster_object(), 1).decode()

    @property
    def authority(self) -> tuple[bytes, bytes]:
        """The certificate and the key of the Swarm's CA, in PEM; an external one has no key."""
        root = protobuf.bytes_field(self._cluster_object(), 4)
        return protobuf.bytes_field(root, 2), protobuf.bytes_field(root, 1)

    def with_manager(self, node_id: str, created_at: int) -> SwarmStore:
        """Return a copy with a node object for a new manager; `created_at` is in s since 1970.

        A leader that has to create its own node object treats the Swarm as new: it uses the default
        data path port, and creates a network `ingress` (manager.go, `becomeLeader`).

        The node is paused. A global service's task that is created while the leader starts may be
        allocated none of its host-mode ports (allocator/network.go, `allocateTasks`).
        """
        id_ = node_id.encode()
        version = protobuf.message((1, self.index))
        time = protobuf.message((1, created_at))
        meta = protobuf.message((1, version), (2, time), (3, time))
        spec = protobuf.message((2, _MANAGER), (3, _ACCEPTED), (4, _PAUSED))
        certificate = protobuf.message((1, _MANAGER), (3, protobuf.message((1, _ISSUED))), (5, id_))
        port = protobuf.int_field(self._cluster_object(), _DATA_PATH_PORT)
        node = protobuf.message(
            (1, id_), (2, meta), (3, spec), (8, certificate), (9, _MANAGER), (11, port)
        )
        return self._with_object("node", node)

    def with_lamport_clock_advanced(self) -> SwarmStore:
        """Return a copy whose next gossip and IPsec keys get Lamport times that no key has had.

        An Engine identifies keys only by their Lamport times. An Engine that has outlived its
        managers may have a key from after the backup, and would mistake a new key with the same
        time for the old key (moby daemon/libnetwork/agent.go, `handleKeyChange`).
        """
        cluster = self._cluster_object()
        clock = protobuf.int_field(cluster, _LAMPORT_CLOCK) + _LAMPORT_TICKS_SKIPPED
        # If an integer field occurs twice in a message, the last value counts.
        return self._with_object("cluster", cluster + protobuf.message((_LAMPORT_CLOCK, clock)))

    def with_constraint(self, service_id: str, constraint: str) -> SwarmStore:
        """Return a copy in which a service has one more placement constraint."""
        placement = protobuf.message((1, constraint.encode()))
        return self._with_merged("service", service_id, (3, 2, 5), placement)

    def with_pin(self, pin: Pin) -> SwarmStore:
        """Return a copy in which a service is pinned. Its version stays, and so do its tasks.

        Those without a node are dropped, because a task keeps the constraints that it began with.
        """
        store = self.with_constraint(pin.service_id, pin.constraint)
        if pin.limit:
            limit = protobuf.message((4, pin.limit))
            store = store._with_merged("service", pin.service_id, (3, 2, 5), limit)
        for node_id in pin.unlabelled_ids:
            store = store.with_node_label(node_id, pin.label, "true")
        return store.without_unassigned_tasks(pin.service_id)

    def without_unassigned_tasks(self, service_id: str) -> SwarmStore:
        """Return a copy without the tasks of a service that have no node yet."""
        objects = {}
        for key, content in self.objects.items():
            is_task = key[0] == _KINDS["task"][0]
            is_own = is_task and protobuf.bytes_field(content, 4) == service_id.encode()
            if not is_own or protobuf.bytes_field(content, 6):
                objects[key] = content
        return replace(self, objects=objects)

    def with_node_label(self, node_id: str, name: str, value: str) -> SwarmStore:
        """Return a copy in which a node has this label."""
        label = protobuf.message((1, name.encode()), (2, value.encode()))
        return self._with_merged("node", node_id, (3, 1), protobuf.message((2, label)))

    def _with_merged(self, kind: str, id_: str, path: tuple[int, ...], more: bytes) -> SwarmStore:
        content = self._find_object(kind, id_)
        return self._with_object(kind, protobuf.appended(content, path, more)) if content else self

    def _with_object(self, kind: str, content: bytes) -> SwarmStore:
        key = (_KINDS[kind][0], protobuf.bytes_field(content, 1))
        return replace(self, objects={**self.objects, key: content})

    def _find_object(self, kind: str, id_: str) -> bytes:
        """Return an encoded object; empty if it does not exist."""
        return self.objects.get((_KINDS[kind][0], id_.encode()), b"")

    def _cluster_object(self) -> bytes:
        for (kind, _), content in self.objects.items():
            if kind == _KINDS["cluster"][0]:
                return content
        raise ValueError("no Swarm among the objects")


def _created_at(content: bytes) -> tuple[int, int]:
    """Return the seconds and nanoseconds of an object's `Meta.CreatedAt`."""
    return protobuf.int_field(content, 2, 2, 1), protobuf.int_field(content, 2, 2, 2)

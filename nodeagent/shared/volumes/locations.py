"""Determines which node has the live copy of each volume, and finds what contradicts that record.

The record is a label on that node in the Swarm (`location_label`). It exists for the volumes of
services with a single task. If several nodes have the label, the owner has deliberately given each
its own copy. A label disappears with its node, so the servers also keep a `LocationHistory` in
Consul.

The step `locations` writes both. All code that needs to know where data is asks `Locations`. This
module has no side effects.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.backups.backup_volumes import (
    backed_up_mounts,
    is_single,
    is_source_of,
    single_volumes,
)
from nodeagent.shared.records.kv_keys import KvKeys, records_below
from nodeagent.shared.records.volume_records import (
    LOCATION_PREFIX,
    LocalVolumes,
    Location,
    LocationHistory,
    RepositoryRecord,
    VolumeRestore,
    location_label,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.mounts import NOTHING_SHARED, SharedStorage


@frozen_dataclass
class Locations:
    """The volumes' locations as a manager reads them; `entries` are the keys in Consul."""

    swarm: SwarmListing
    keys: KvKeys
    entries: Entries

    def nodes_of(self, volume: str) -> list[SwarmNode]:
        """Return the nodes that have a volume's label."""
        label = location_label(volume)
        return [node for node in self.swarm.nodes if label in node.labels]

    def location_of(self, volume: str) -> Location | None:
        """Return where a volume is, or was lost; None unless that is exactly one node."""
        nodes, last = self.nodes_of(volume), self.history.volumes.get(volume)
        if len(nodes) > 1:
            return None
        if nodes:
            is_known = last is not None and last.swarm_id == nodes[0].id
            return last if is_known else Location(nodes[0].name, nodes[0].id)
        # If the node is still listed, the owner has removed the label.
        return last if last and self.node_at(last) is None else None

    def location_of_service(self, service: SwarmService) -> Location | None:
        """Return where a service's recorded volumes are; None if there are none, or they differ."""
        found = {self.location_of(name) for name in self.volumes_of(service)} - {None}
        return found.pop() if len({each.swarm_id for each in found if each}) == 1 else None

    def node_at(self, location: Location) -> SwarmNode | None:
        return next((node for node in self.swarm.nodes if node.id == location.swarm_id), None)

    def is_lost(self, location: Location) -> bool:
        """Whether a location's node was removed, or another machine has taken its name."""
        node = self.node_at(location)
        ready = [each.name for each in self.swarm.nodes if each.state == "ready"]
        return node is None or (node.state != "ready" and node.name in ready)

    def is_unreachable(self, volume: str) -> bool:
        """Whether a volume's node is lost or down."""
        location = self.location_of(volume)
        node = self.node_at(location) if location else None
        return location is not None and (node is None or node.state != "ready")

    def is_recorded(self, volume: str) -> bool:
        return bool(self.nodes_of(volume) or self.location_of(volume))

    def volumes_of(self, service: SwarmService) -> list[str]:
        """Return the volumes of a service that have one live copy in the cluster."""
        return single_volumes(service, self.shared)

    @cached_property
    def users(self) -> dict[str, list[SwarmService]]:
        """The services with one task, by the volumes that they mount."""
        users: dict[str, list[SwarmService]] = {}
        for service in sorted(self.swarm.services, key=lambda each: each.name):
            for volume in self.volumes_of(service):
                users.setdefault(volume, []).append(service)
        return users

    @cached_property
    def volumes(self) -> list[str]:
        """All volumes that have or need a record. A bind mount's path is not in its label."""
        labels = [label for node in self.swarm.nodes for label in node.labels]
        named = {
            each.removeprefix(LOCATION_PREFIX)
            for each in labels
            if each.startswith(LOCATION_PREFIX)
        }
        named = {name for name in named if not name.startswith("_")}
        return sorted({*self.users, *self.history.volumes, *named})

    @cached_property
    def history(self) -> LocationHistory:
        """The stored history. If there is none, a new one that ignores the restores that ended."""
        text = self.entries.get(self.keys.volume_locations, ABSENT).value
        ended = tuple(
            each.id for each in self.restores if each.state == "ended" and not each.forgets
        )
        return json_records.parse(LocationHistory, text) or LocationHistory({}, ended)

    @cached_property
    def restores(self) -> list[VolumeRestore]:
        found = records_below(self.entries, self.keys.volume_restore(""), VolumeRestore)
        return sorted(found, key=lambda restore: (restore.at, restore.id))

    @property
    def unapplied_restores(self) -> list[VolumeRestore]:
        """The restores that have relocated volumes, and are not yet reflected in the labels."""
        new = [each for each in self.restores if each.id not in self.history.restore_ids]
        return [each for each in new if each.has_succeeded or each.forgets]

    def is_being_restored(self, volume: str) -> bool:
        active = [each for each in self.restores if each.state != "ended"]
        return any(volume in each.names for each in (*active, *self.unapplied_restores))

    # -- Copies

    def reported_volumes(self, node: SwarmNode) -> Sequence[str] | None:
        """Return the volumes that a node has; None if it has not reported, or is not ready."""
        reported = self._reports.get(node.name)
        return reported.names if reported and node.state == "ready" else None

    def strays_of(self, volume: str) -> list[SwarmNode]:
        """Return the nodes on which a copy of this volume would be a stray."""
        if any(is_source_of(source, volume) for source in self._sources_per_node):
            return []
        if not self.is_recorded(volume) or self.is_being_restored(volume):
            return []
        return [node for node in self.swarm.nodes if location_label(volume) not in node.labels]

    def candidates(self, volume: str) -> list[SwarmNode]:
        """Return the nodes that may have the live copy of a volume without a record.

        There are none until a task has used it. A copy on another node makes that ambiguous,
        unless the constraints allow only the node on which the services run.
        """
        users = [each for each in self.users.get(volume, ()) if not self.wrong_nodes(each)]
        tasks = [task for user in users for task in self.swarm.all_tasks_of(user) if _has_run(task)]
        tasks = [task for task in tasks if volume in _sources(task)]
        running_on = {task.node_id for task in tasks if task.is_running}
        if len(running_on) == 1 and all(self._allowed_ids(user) == running_on for user in users):
            return [node for node in self.swarm.nodes if node.id in running_on]
        used_on = {task.node_id for task in tasks}
        return [
            node
            for node in self.swarm.nodes
            if node.id in used_on or (used_on and self._has_copy(node, volume))
        ]

    def nodes_with_copy(self, volume: str) -> list[SwarmNode]:
        return [node for node in self.swarm.nodes if self._has_copy(node, volume)]

    def was_never_created(self, volume: str) -> bool:
        """Whether a volume has a record, but no node has or has had the volume itself."""
        location = self.location_of(volume)
        node = self.node_at(location) if location and not location.was_reported else None
        is_known = node is not None and self.reported_volumes(node) is not None
        return is_known and not volume.startswith("/") and not self.nodes_with_copy(volume)

    def wrong_nodes(self, service: SwarmService) -> dict[str, SwarmNode]:
        """Return the nodes on which a service uses a copy that is not the live one, by volume.

        A task that has completed, such as a job's, counts for as long as that copy exists.
        """
        tasks = sorted(self.swarm.all_tasks_of(service), key=lambda task: task.created_at)
        wrong = {}
        for volume in filter(self.is_recorded, self.volumes_of(service)):
            for node in self.swarm.nodes:
                own = [task for task in tasks if task.node_id == node.id]
                if not own or node in self.nodes_of(volume):
                    continue
                is_running = any(t.is_wanted and t.state in ("starting", "running") for t in own)
                has_completed = own[-1] is tasks[-1] and own[-1].state == "complete"
                if is_running or (has_completed and self._has_copy(node, volume)):
                    wrong[volume] = node
        return wrong

    def has_backup(self, volume: str, location: Location) -> bool:
        """Whether a volume has a backup. For a newly restored volume, its source counts."""
        stored = records_below(self.entries, self.keys.repository(""), RepositoryRecord)
        states = [state for each in stored for state in each.volumes if not state.is_stray]
        restored = [each for each in self.restores if each.node == location.node]
        return any(each.name == volume and each.taken_at for each in states) or any(
            each.has_succeeded and volume in each.names for each in restored
        )

    def _has_copy(self, node: SwarmNode, volume: str) -> bool:
        """Whether a node last reported the volume, even if it is down, unless it was replaced."""
        reported, is_replaced = self._reports.get(node.name), self.is_lost(Location("", node.id))
        return reported is not None and volume in reported.names and not is_replaced

    def _allowed_ids(self, service: SwarmService) -> set[str]:
        return {node.id for node in self.swarm.nodes if not pins.unmet_constraints(service, node)}

    @cached_property
    def _sources_per_node(self) -> set[str]:
        """The mounts of global services and of replicas, which have a copy on each node."""
        services = [each for each in self.swarm.services if not is_single(each)]
        return {m.source for each in services for m in backed_up_mounts(each)}

    @cached_property
    def _reports(self) -> dict[str, LocalVolumes | None]:
        names = {node.name for node in self.swarm.nodes}
        texts = {name: self.entries.get(self.keys.local_volumes(name), ABSENT) for name in names}
        return {name: json_records.parse(LocalVolumes, texts[name].value) for name in names}

    @cached_property
    def shared(self) -> SharedStorage:
        keys = [self.keys.shared_storage(node.name) for node in self.swarm.nodes]
        parsed = [
            json_records.parse(SharedStorage, self.entries.get(k, ABSENT).value) for k in keys
        ]
        return SharedStorage.union([each or NOTHING_SHARED for each in parsed])


def _has_run(task: SwarmTask) -> bool:
    """Whether a task has used its volumes. A starting task may still fail and go elsewhere."""
    return (
        task.state == "running"
        or task.has_run
        or (task.state == "shutdown" and bool(task.container_id))
    )


def _sources(task: SwarmTask) -> set[str]:
    return {mount.source.rstrip("/") for mount in task.template.mounts}

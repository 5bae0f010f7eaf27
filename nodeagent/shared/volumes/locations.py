"""The records of where each volume is, and what the nodes report about their volumes.

The record is a label on the volume's node in the Swarm (`location_label`). If several nodes have
the label, the owner has deliberately given each its own copy. A label disappears with its node, and
has no room for the volume's identity, so the servers also keep a `LocationHistory` in Consul.

The step `locations` writes both, and judge.py draws the conclusions. This module has no side
effects.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, data_name
from nodeagent.shared.backups.backup_volumes import (
    is_pinned,
    is_source_of,
    named_volumes,
)
from nodeagent.shared.records.directory_records import DirectoryDisk
from nodeagent.shared.records.kv_keys import KvKeys, records_below
from nodeagent.shared.records.volume_records import (
    LOCATION_PREFIX,
    LocalVolumes,
    Location,
    LocationHistory,
    RepositoryRecord,
    VolumeIdentity,
    VolumeRestore,
    location_label,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.mounts import (
    NOTHING_SHARED,
    SharedStorage,
    local_mounts,
    tasks_per_node,
    writes_to,
)


class _Use(NamedTuple):
    """Where a service may run, and its tasks that have used each volume."""

    allowed_ids: set[str]
    tasks: dict[str, list[SwarmTask]]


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

    def has_rejoined(self, volume: str, location: Location) -> bool:
        """Whether a volume's machine has a new entry in the Swarm, which has yet to be labelled."""
        former, entry = self.node_at(location), self.swarm.ready_node(location.node)
        identities = self.identities_on(entry) if former and entry else None
        present = (identities or {}).get(volume)
        return present is not None and present.created == location.identity != ""

    def is_unreachable(self, volume: str) -> bool:
        """Whether a volume's node is lost or down."""
        location = self.location_of(volume)
        node = self.node_at(location) if location else None
        return location is not None and (node is None or node.state != "ready")

    def is_recorded(self, volume: str) -> bool:
        return bool(self.nodes_of(volume) or self.location_of(volume))

    def is_deleted(self, volume: str) -> bool:
        """Whether the live copy was deleted by mistake, even if an empty one has replaced it.

        It was deleted on purpose if the services that used it had been removed before.
        """
        location = self.location_of(volume)
        node = self.node_at(location) if location else None
        if location is None or node is None or not location.identity:
            return False
        if self.is_being_restored(volume) or self.is_lost(location):
            return False
        identities = self.identities_on(node)
        if identities is None:
            return location.is_deleted
        present = identities.get(volume)
        if present and (present.created in ("", location.identity) or present.is_restored):
            return False
        if not location.service_ids:  # it was restored, and no task has run on it since
            return location.is_deleted or volume in self.mounted_by
        services = [each for each in self.swarm.services if each.id in location.service_ids]
        return location.is_deleted or any(volume in named_volumes(each) for each in services)

    @cached_property
    def deleted_volumes(self) -> dict[str, Location]:
        """The records of the volumes that were deleted by mistake, with their former identities."""
        recorded = self.history.volumes
        return {volume: recorded[volume] for volume in filter(self.is_deleted, recorded)}

    # -- Services

    @cached_property
    def mounted_by(self) -> dict[str, list[SwarmService]]:
        """All services that mount a volume, whatever their mode and number of replicas."""
        services: dict[str, list[SwarmService]] = {}
        for service in sorted(self.swarm.services, key=lambda each: each.name):
            for volume in named_volumes(service, self.shared):
                services.setdefault(volume, []).append(service)
        return services

    @cached_property
    def users(self) -> dict[str, list[SwarmService]]:
        """The services that need the live copy of a volume, by that volume."""
        users: dict[str, list[SwarmService]] = {}
        for service in sorted(self.swarm.services, key=lambda each: each.name):
            for volume in self.volumes_of(service):
                users.setdefault(volume, []).append(service)
        return users

    def volumes_of(self, service: SwarmService) -> list[str]:
        """Return the volumes of which a service needs the one live copy."""
        if wants_copy_per_node(service):
            return []
        named = named_volumes(service, self.shared)
        volumes = [volume for volume in named if not self.has_own_copy(service, volume)]
        if service.replicas == 1 or is_pinned(service):
            return volumes
        return [
            volume
            for volume in volumes
            if len(self.nodes_of(volume)) == 1 or not self.is_per_node(volume)
        ]

    def has_own_copy(self, service: SwarmService, path: str) -> bool:
        """Whether a service's bind mount only has the same path as another's on another node.

        Unrelated services often use a path such as /data, each on its own node.
        """
        if not path.startswith("/") or pins.has_pin(service, path):
            return False
        others = [each for each in self.mounted_by.get(path, []) if each.name != service.name]
        homes = {node.id for node in self.nodes_of(path)}
        if not others or homes & self.allowed_ids(service):
            return False
        return any(self._are_apart(service, other) for other in others)

    def has_own_copies(self, service: SwarmService, volumes: Collection[str]) -> bool:
        return any(
            self.has_own_copy(service, volume)
            for volume in named_volumes(service)
            if volume in volumes
        )

    def _are_apart(self, service: SwarmService, other: SwarmService) -> bool:
        """Whether constraints separate two services, or they are unrelated and run apart."""
        if self.allowed_ids(service).isdisjoint(self.allowed_ids(other)):
            return True
        own_ids = {task.node_id for task in self.swarm.assigned_tasks(service)}
        other_ids = {task.node_id for task in self.swarm.assigned_tasks(other)}
        is_related = bool(service.stack) and service.stack == other.stack
        return not is_related and bool(own_ids and other_ids) and own_ids.isdisjoint(other_ids)

    def is_per_node(self, volume: str) -> bool:
        """Whether replicas have used a volume on several nodes, so that each copy has its own data.

        That lasts when they are scaled down or removed, until a service is pinned to one copy.
        """
        services = self.mounted_by.get(volume, [])
        if any(self.has_own_copy(service, volume) for service in services):
            return True
        for service in _writers_or_all(services, volume):
            node_ids = {task.node_id for task in self.swarm.assigned_tasks(service)}
            if wants_copy_per_node(service) or (service.replicas > 1 and len(node_ids) > 1):
                return True
        return volume in self.history.per_node and not any(map(is_pinned, services))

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
        replicated = [
            volume
            for volume, services in self.mounted_by.items()
            if not all(service.is_global and not is_pinned(service) for service in services)
        ]
        return sorted({*replicated, *self.history.volumes, *self.history.per_node, *named})

    @cached_property
    def history(self) -> LocationHistory:
        """The stored history. If there is none, a new one that ignores the restores that ended."""
        stored = self._stored_history
        if stored is None:
            ended = [it.id for it in self.restores if it.state == "ended" and not it.forgets]
            return LocationHistory({}, tuple(ended))
        cleaned = {data_name(name): location for name, location in stored.volumes.items()}
        return replace(stored, volumes=cleaned, per_node=tuple(map(data_name, stored.per_node)))

    @cached_property
    def _stored_history(self) -> LocationHistory | None:
        text = self.entries.get(self.keys.volume_locations, ABSENT).value
        return json_records.parse(LocationHistory, text)

    @cached_property
    def spellings(self) -> dict[str, str]:
        """The name of each path with extra slashes or dots, which 0.7.0 recorded as it was."""
        stored = self._stored_history.volumes if self._stored_history else ()
        mounted = [it for each in self.swarm.services for it in pins.spelled_sources(each)]
        return {it: data_name(it) for it in (*stored, *mounted) if it != data_name(it)}

    def nodes_by_spelling(self, path: str) -> list[SwarmNode]:
        """Return the nodes that have the label of one of a path's `spellings`."""
        spelled = [spelling for spelling, name in self.spellings.items() if name == path]
        return [node for spelling in spelled for node in self.nodes_of(spelling)]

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
        report = self.report_of(node)
        return report.names if report else None

    def identities_on(self, node: SwarmNode) -> Mapping[str, VolumeIdentity] | None:
        """Return the identities of a node's volumes; None if they are not known."""
        report = self.report_of(node)
        return report.identities if report else None

    def report_of(self, node: SwarmNode) -> LocalVolumes | None:
        return self._reports.get(node.name) if node.state == "ready" else None

    def aliases_on(self, node: str) -> Mapping[str, str]:
        """Return `NodePaths.aliases` as a node has last reported them, even if it is down."""
        report = self._reports.get(node)
        return report.aliases if report else {}

    def directory_on(self, node: SwarmNode, source: str) -> str:
        """Return the name under which all sources with the same files on a node are equal."""
        return self.aliases_on(node.name).get(source, source)

    def absent_disks(self, node: SwarmNode) -> Sequence[DirectoryDisk]:
        report = self.report_of(node)
        return report.absent_disks if report else ()

    def strays_of(self, volume: str) -> list[SwarmNode]:
        """Return the nodes on which a copy of this volume would be a stray."""
        is_of_each_node = any(is_source_of(source, volume) for source in self._sources_per_node)
        if is_of_each_node or self.is_per_node(volume):
            return []
        if not self.is_recorded(volume) or self.is_being_restored(volume):
            return []
        # A machine that has just joined again has two ready entries, and its report fits both.
        homes = {node.name for node in self.nodes_of(volume) if node.state == "ready"}
        others = [node for node in self.swarm.nodes if location_label(volume) not in node.labels]
        return [node for node in others if node.name not in homes]

    def candidates(self, volume: str) -> list[SwarmNode]:
        """Return the nodes that may have the live copy of a volume without a record.

        There are none until a task has used it. A copy on another node makes that ambiguous,
        unless the constraints allow only the node on which the services run.
        """
        users = _writers_or_all(self.users.get(volume, []), volume)
        uses = [use for each in users if (use := self._use_of(each))]
        tasks = [task for use in uses for task in use.tasks.get(volume, ())]
        running_on = {task.node_id for task in tasks if task.is_running}
        if len(running_on) == 1 and all(use.allowed_ids == running_on for use in uses):
            return [node for node in self.swarm.nodes if node.id in running_on]
        used_on = {task.node_id for task in tasks}
        return [
            node
            for node in self.swarm.nodes
            if node.id in used_on or (used_on and self._has_copy(node, volume))
        ]

    def _use_of(self, service: SwarmService) -> _Use | None:
        """Return None if it uses a wrong copy. This is worked out once for all its volumes."""
        if service.name not in self._uses:
            use = _Use(self.allowed_ids(service), {})
            for task in filter(_has_run, self.swarm.all_tasks_of(service)):
                for mount in task.template.mounts:
                    use.tasks.setdefault(mount.data_name, []).append(task)
            self._uses[service.name] = None if self.wrong_nodes(service) else use
        return self._uses[service.name]

    @cached_property
    def _uses(self) -> dict[str, _Use | None]:
        return {}

    def nodes_with_copy(self, volume: str) -> list[SwarmNode]:
        return [node for node in self.swarm.nodes if self._has_copy(node, volume)]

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
                is_running = any(task.is_wanted and task.has_container for task in own)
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
        is_reported = volume in self._reported_names.get(node.name, ())
        return is_reported and not self.is_lost(Location("", node.id))

    def allowed_ids(self, service: SwarmService) -> set[str]:
        """Return the nodes that the owner's constraints allow, even those that are down."""
        return {node.id for node in self.swarm.nodes if not pins.unmet_constraints(service, node)}

    @cached_property
    def _sources_per_node(self) -> set[str]:
        """The mounts of the services whose specs ask for a copy on each node, even readers."""
        services = filter(wants_copy_per_node, self.swarm.services)
        return {mount.source for each in services for mount in local_mounts(each)}

    @cached_property
    def _reports(self) -> dict[str, LocalVolumes | None]:
        names = {node.name for node in self.swarm.nodes}
        texts = {name: self.entries.get(self.keys.local_volumes(name), ABSENT) for name in names}
        return {name: json_records.parse(LocalVolumes, texts[name].value) for name in names}

    @cached_property
    def _reported_names(self) -> dict[str, set[str]]:
        return {name: set(report.names) for name, report in self._reports.items() if report}

    @cached_property
    def shared(self) -> SharedStorage:
        keys = [self.keys.shared_storage(node.name) for node in self.swarm.nodes]
        parsed = [
            json_records.parse(SharedStorage, self.entries.get(k, ABSENT).value) for k in keys
        ]
        return SharedStorage.union([each or NOTHING_SHARED for each in parsed])


def wants_copy_per_node(service: SwarmService) -> bool:
    """Whether a service's spec spreads its tasks over nodes that each have their own volume."""
    is_spread = service.replicas > 1 and tasks_per_node(service) > 0
    return (service.is_global or is_spread) and not is_pinned(service)


def _writers_or_all(services: Sequence[SwarmService], volume: str) -> Sequence[SwarmService]:
    """Return the services that show where a volume's data is: its writers, if it has any."""
    if len(services) == 1:
        return services
    return [service for service in services if writes_to(service, volume)] or services


def _has_run(task: SwarmTask) -> bool:
    """Whether a task has used its volumes. A starting task may still fail and go elsewhere."""
    return (
        task.state == "running"
        or task.has_run
        or (task.state == "shutdown" and bool(task.container_id))
    )

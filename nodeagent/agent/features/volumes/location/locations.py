"""The step `locations`: records on which node each volume lives, as a label of that node.

Each node publishes its volumes with their identities, and the plain containers that write to them.
One server sets the label when a service first uses a volume, moves it after a restore, and reports
what contradicts it (shared/volumes/problems.py).
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from nodeagent.agent.converge.changes import Change, StartTransientUnit
from nodeagent.agent.converge.cluster_changes import SetSwarmNode, UpdateRecord
from nodeagent.agent.converge.plan import Plan, Step, change, done
from nodeagent.agent.converge.swarm_copies import data_root
from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.location import bind_mounts, identity
from nodeagent.agent.steps.acting_server import MembersState, observe_on_drain_server
from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import safe_line
from nodeagent.machine.docker.image_names import repository_of
from nodeagent.machine.model import ABSENT, Entries, Entry
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import Volume
from nodeagent.machine.volumes.new_files import has_new_file
from nodeagent.shared.backups import backup_volumes, restore_advice
from nodeagent.shared.records.directory_records import DISK_ABSENT
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    LOCATION_PREFIX,
    LocalVolumes,
    Location,
    LocationHistory,
    VolumeRestore,
    location_constraint,
    location_label,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import anonymous, locks, node_report, pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import has_data
from nodeagent.shared.volumes.problems import DataProblem, find_problems
from nodeagent.spec.spec import NodeSpec

SUMMARY = "this node has reported its volumes"
JOB_POLL_S = 1.0


@frozen_dataclass
class LocationsState:
    """This node's volumes, and on the server that sets labels, the whole cluster."""

    node: str
    published: Entry
    report: LocalVolumes | None = None  # None: the Engine does not answer
    record_changes: Sequence[Change] = ()  # of this node's own files
    due_jobs: Sequence[StartTransientUnit] = ()
    is_job_running: bool = False
    cluster: tuple[MembersState, Locations] | None = None


def observe(spec: NodeSpec, host: Host) -> LocationsState:
    node, keys = host.network.hostname(), KvKeys(spec.key_prefix)
    own_entries = host.consul.get(keys.node_prefix(node))
    state = LocationsState(node, own_entries.get(keys.local_volumes(node), ABSENT))
    with contextlib.suppress(HostError):  # a volume plugin may hang
        state = _with_own_volumes(state, host, keys, own_entries)
    cluster = observe_on_drain_server(spec, host)
    if cluster is None:
        return state
    return replace(state, cluster=(cluster, read_locations(spec, host, cluster.entries)))


def read_locations(spec: NodeSpec, host: Host, entries: Entries) -> Locations:
    """Read the Swarm on a manager. Its tasks are listed only if a service has data."""
    services = host.engine.swarm_services()
    tasks = host.engine.swarm_service_tasks() if any(map(has_data, services)) else ()
    swarm = SwarmListing(services, tasks, host.engine.swarm_nodes())
    return Locations(swarm, KvKeys(spec.key_prefix), entries)


def _with_own_volumes(
    state: LocationsState, host: Host, keys: KvKeys, own_entries: Entries
) -> LocationsState:
    files = host.files
    volumes = [Volume(entry) for entry in host.engine.volumes()]
    volumes += _unlisted_volumes(host, state.published, volumes)
    containers = host.engine.listed_containers()
    local = node_report.named_local_volumes(volumes)
    blocked = {each.name for each in local if not files.exists(Path(each.mount_point or "/"))}
    identities = {each.name: identity.read(files, each) for each in local}
    created = {name: text for name, text in identities.items() if text is not None}
    restored = schedule.read_report(files).restored if created else {}
    report = node_report.build_report(volumes, containers, blocked, created, restored)
    by_name = {each.name: each for each in volumes}
    report = replace(report, anonymous=anonymous.find_written(containers, by_name, has_new_file))
    directories = bind_mounts.observe(host, keys, own_entries, by_name, containers)
    jobs = [*directories.jobs]
    jobs += [identity.JOB] if identity.unidentified(files, volumes, containers) else []
    units = [(job, host.systemd.unit(job.unit)) for job in jobs]
    return replace(
        state,
        report=directories.added_to(report),
        record_changes=directories.record_changes,
        due_jobs=[job for job, unit in units if unit.active == "inactive"],
        is_job_running=any(unit.is_active for _, unit in units),
    )


def _unlisted_volumes(host: Host, published: Entry, listed: Sequence[Volume]) -> list[Volume]:
    """Return the reported volumes that the Engine no longer lists, but that are still on the disk.

    They must not be recorded as deleted: the Engine uses their directories again by name.
    """
    reported = json_records.parse(LocalVolumes, published.value)
    unlisted = set(reported.names if reported else ()) - {volume.name for volume in listed}
    volumes = []
    for name in sorted(unlisted):
        directory = data_root(host) / "volumes" / name / "_data"
        volume = Volume({"Name": name, "Driver": "local", "Mountpoint": str(directory)})
        if host.files.exists(directory) and identity.read(host.files, volume):
            volumes.append(volume)
    return volumes


def diff(spec: NodeSpec, state: LocationsState) -> Plan:
    keys = KvKeys(spec.key_prefix)
    if bind_mounts.GUARD_JOB in state.due_jobs:  # a task may be about to start
        return change(bind_mounts.GUARD_JOB, code="report-due")
    if state.report is not None:
        text = json_records.dump(state.report)
        if text != state.published.value:
            key, reason = keys.local_volumes(state.node), "report which volumes this node has"
            return change(UpdateRecord(key, text, state.published.index, reason), code="report-due")
    if state.record_changes or state.due_jobs:
        return change(*state.record_changes, *state.due_jobs, code="report-due")
    plan = done(SUMMARY) if state.cluster is None else _plan_records(spec, *state.cluster)
    if state.is_job_running and not plan.changes:
        return replace(plan, is_pending=True, poll_s=JOB_POLL_S)
    return plan


def _plan_records(spec: NodeSpec, cluster: MembersState, locations: Locations) -> Plan:
    # This comes first: a node must learn that a hold ends before the label lets a task start.
    if changes := list(bind_mounts.tell_nodes(locations)):
        return change(*changes)
    if changes := list(_Recorder(cluster, locations).changes()):
        return change(*changes)
    problems = find_problems(locations, restore_advice.directory_name(spec))
    if changes := list(_ask_for_reports(cluster, locations, problems)):
        return change(*changes)
    if notice := _notice(problems):
        return done(notice, notice=notice, code="data-fault" if problems[0].is_fault else "")
    return done(SUMMARY)


def _ask_for_reports(
    cluster: MembersState, locations: Locations, problems: Sequence[DataProblem]
) -> Iterator[Change]:
    """Wake the nodes when a task has started on a volume whose report may be out of date.

    A new volume needs its identity, so that a deletion is noticed. A second writer may be a
    container that was stopped just before the task started.
    """
    volumes = {name for name, at in locations.history.volumes.items() if not at.identity}
    volumes.update(*(each.volumes for each in problems if each.kind == "two-writers"))
    task_ids = [
        (volume, task.id)
        for volume in volumes
        for service in locations.users.get(volume, ())
        for task in locations.swarm.running_tasks(service)
    ]
    key = locations.keys.unidentified_volumes
    digest = hashlib.sha256(repr(sorted(task_ids)).encode()).hexdigest()[:16]
    if task_ids and digest != cluster.entry(key).value:
        reason = "ask the nodes for new reports on their volumes"
        yield UpdateRecord(key, digest, cluster.entry(key).index, reason)


def _notice(problems: Sequence[DataProblem]) -> str:
    """Return the first problem for the status line; for a lost volume, with its restore command."""
    if not problems:
        return ""
    first = problems[0]
    command = "".join(f": {fix.command}" for fix in first.fix if first.is_loss)
    which = f"this and {len(problems) - 1} more" if problems[1:] else "this"
    return f"{safe_line(first.message)} (nodeagent diagnose explains {which}){command}"


@frozen_dataclass
class _Recorder:
    """Plans the changes to the node labels, and to the history once the labels are correct."""

    cluster: MembersState
    locations: Locations

    def changes(self) -> Iterator[Change]:
        locations = self.locations
        restore = next(iter(locations.unapplied_restores), None)
        if restore is None:
            wanted = {volume: self._wanted_nodes(volume) for volume in locations.volumes}
        else:
            wanted = self._nodes_after(restore)
        if changes := list(self._label_changes(self._with_spellings(wanted))):
            yield from changes
            return
        volumes = {volume: self._remembered(volume) for volume in locations.volumes}
        ids = [each.id for each in locations.restores if each.id in locations.history.restore_ids]
        if restore is not None:
            ids.append(restore.id)
            lost = None if restore.forgets else Location(restore.node, "", restore.consul_id)
            volumes |= {volume: lost for volume, nodes in wanted.items() if not nodes}
            for volume in restore.forgets or restore.names:  # its node reports the new identity
                if location := volumes.get(volume):
                    volumes[volume] = replace(location, identity="", is_deleted=False)
        recorded = {name: location for name, location in volumes.items() if location}
        history = LocationHistory(recorded, tuple(ids), tuple(self._per_node_volumes()))
        key = locations.keys.volume_locations
        entry, text = self.cluster.entry(key), json_records.dump(history)
        if entry.value != text and (
            entry.value or recorded or history.per_node or locations.restores
        ):
            yield UpdateRecord(key, text, entry.index, "remember on which node each volume is")

    def _wanted_nodes(self, volume: str) -> list[SwarmNode]:
        locations = self.locations
        nodes, last = locations.nodes_of(volume), locations.location_of(volume)
        if last and locations.is_lost(last):  # the same machine may have joined the Swarm again
            entry = self._entry_of(last.node, last.machine_id) if last.machine_id else None
            return [entry] if entry and entry.state == "ready" else nodes
        if locations.is_being_restored(volume) or volume in self._locked_volumes:
            return nodes
        if not nodes and (as_spelled := locations.nodes_by_spelling(volume)):
            return as_spelled
        if not nodes:
            candidates = locations.candidates(volume)
            return candidates if len(candidates) == 1 and self._have_all_reported else []
        return [node for node in nodes if not self._was_removed(volume, node)]

    @cached_property
    def _locked_volumes(self) -> set[str]:
        """`deploy` labels a volume's node before it creates the volume's service."""
        claims = locks.claims_in(self.locations.keys, self.cluster.entries)
        return {volume for claim in claims for volume in claim.volumes}

    def _per_node_volumes(self) -> Iterator[str]:
        """Yield the volumes to remember as per-node, for as long as a service or a copy exists."""
        locations = self.locations
        for volume in filter(locations.is_per_node, locations.volumes):
            if volume in locations.mounted_by or locations.nodes_with_copy(volume):
                yield volume

    @cached_property
    def _have_all_reported(self) -> bool:
        """Whether all live nodes have reported. An older release may have an unreported copy."""
        names = self.cluster.alive.intersection(self.cluster.registered)
        return all(self.locations.keys.local_volumes(n) in self.cluster.entries for n in names)

    def _was_removed(self, volume: str, node: SwarmNode) -> bool:
        """Whether the owner has removed both the volume and its services."""
        report, last = self.locations.report_of(node), self.locations.location_of(volume)
        if report is None:
            return False
        if volume.startswith("/"):
            is_gone = volume in report.deleted or self._has_other_name(volume, node)
            services = self.locations.swarm.services
            is_gone = is_gone and not any(pins.has_pin(each, volume) for each in services)
        else:
            is_gone = volume not in report.names and bool(last and last.was_reported)
        return is_gone and not backup_volumes.users(self.locations.swarm.by_name, [volume])

    def _has_other_name(self, path: str, node: SwarmNode) -> bool:
        """Whether services now mount a directory by another path, which has its own label."""
        locations = self.locations
        directory = locations.directory_on(node, path)
        same = [it for it in locations.mounted_by if locations.directory_on(node, it) == directory]
        return any(node in locations.nodes_of(name) for name in same)

    def _with_spellings(
        self, wanted: Mapping[str, Sequence[SwarmNode]]
    ) -> dict[str, Sequence[SwarmNode]]:
        """A label that 0.7.0 made of an unclean path follows its data while a service needs it."""
        found = dict(wanted)
        services = self.locations.swarm.services
        constraints = [text for each in services for text in each.template.constraints]
        for spelling, name in self.locations.spellings.items():
            if name in wanted:
                is_needed = pins.is_among(location_constraint(spelling), constraints)
                found[spelling] = wanted[name] if is_needed else []
        return found

    def _nodes_after(self, restore: VolumeRestore) -> dict[str, list[SwarmNode]]:
        """Return the nodes that should have each recorded volume's label after a restore."""
        if restore.forgets:
            return self._nodes_after_giving_up(restore.forgets)
        locations, wanted = self.locations, {}
        target = self._entry_of(restore.node, restore.consul_id)
        replaced = (restore.node, restore.source, restore.repository.rpartition("-")[0])
        for volume in (*restore.names, *restore.abandons):
            users = {service.name for service in locations.users.get(volume, ())}
            is_unused = not (restore.services and users) and locations.is_recorded(volume)
            if not (is_unused or users.intersection(restore.services)):
                continue
            nodes = locations.nodes_of(volume) if users.difference(restore.services) else []
            wanted[volume] = [node for node in nodes if node.name not in replaced]
            wanted[volume] += [target] if target else []
        return wanted

    def _nodes_after_giving_up(self, volumes: Sequence[str]) -> dict[str, list[SwarmNode]]:
        """Return the nodes for volumes whose data is given up with --empty.

        The label goes to the node of a service's other volumes, to the node on which it runs, or
        else to a node on which it may run.
        Without a label, a service that is pinned to the volume could never start. The label of a
        deleted volume stays where it is.
        """
        swarm, wanted = self.locations.swarm, {}
        for volume in filter(self.locations.is_unreachable, volumes):
            users = self.locations.users.get(volume, [])
            ids = {service.id for service in users}
            running = {t.node_id for t in swarm.tasks if t.service_id in ids and t.is_running}
            suitable = pins.suitable_nodes(users, swarm.nodes) if users else []
            nodes = [
                node for node in swarm.nodes if node.state == "ready" and node.name in suitable
            ]
            pin = location_constraint(volume)
            is_pinned = any(pin in each.template.constraints for each in users)
            others = [name for each in users for name in self.locations.volumes_of(each)]
            homes = {node.id for name in others for node in self.locations.nodes_of(name)}
            nodes.sort(key=lambda n: (n.id not in homes, n.id not in running, n.role, n.name))
            wanted[volume] = [n for n in nodes[:1] if is_pinned or n.id in running | homes]
        return wanted

    def _entry_of(self, node: str, machine_id: str) -> SwarmNode | None:
        """Return a machine's node in the Swarm; None if another machine has taken its name."""
        if machine_id and self._machine_id(node) not in ("", machine_id):
            return None
        entries = self.cluster.swarm_entries(node)
        return min(entries, key=lambda entry: entry.state != "ready", default=None)

    def _machine_id(self, node: str) -> str:
        ids = (each.node_id for each in self.cluster.members if each.name == node and each.alive)
        return next(ids, "")

    def _label_changes(self, wanted: Mapping[str, Sequence[SwarmNode]]) -> Iterator[Change]:
        """Return the label changes. Additions come before removals, so no volume is unlabelled."""
        added, removed = [], []
        for node in self.locations.swarm.nodes:
            here = {location_label(volume) for volume, nodes in wanted.items() if node in nodes}
            stale = (set(map(location_label, wanted)) - here) & node.labels.keys()
            if here - node.labels.keys():
                labels = {**dict.fromkeys(sorted(here), "true"), **node.labels}
                reason = f"record that {node.name} has the live copy of a volume"
                added.append(SetSwarmNode(node, node.availability, labels, reason))
            elif (labels := self._with_disks(node)) != node.labels:
                reason = f"record which directories of {node.name} lack their disk"
                added.append(SetSwarmNode(node, node.availability, labels, reason))
            elif stale:
                labels = {name: text for name, text in node.labels.items() if name not in stale}
                reason = f"record that {node.name} no longer has the live copy of a volume"
                removed.append(SetSwarmNode(node, node.availability, labels, reason))
        return iter(added or removed)

    def _with_disks(self, node: SwarmNode) -> dict[str, str]:
        """Return a node's labels, where no pin matches those of directories without their disk."""
        labels, locations = dict(node.labels), self.locations
        if locations.report_of(node) is None:
            return labels
        names = {source for disk in locations.absent_disks(node) for source in disk.sources}
        names.update([spelling for spelling, it in locations.spellings.items() if it in names])
        absent = set(map(location_label, names))
        for label, value in node.labels.items():
            if label in absent:
                labels[label] = DISK_ABSENT
            elif label.startswith(LOCATION_PREFIX) and value == DISK_ABSENT:
                labels[label] = "true"
        return labels

    def _remembered(self, volume: str) -> Location | None:
        """Return a volume's location for the history, with its machine's ids if that is running."""
        location = self.locations.location_of(volume)
        node = self.locations.node_at(location) if location else None
        if location is None or node is None or self.locations.is_lost(location):
            return location
        machine_id = location.machine_id or self._machine_id(node.name)
        if node.state != "ready" or machine_id != self._machine_id(node.name):
            return location
        records = ClusterRecords(self.locations.keys, self.cluster.entries, {})
        reported = self.locations.reported_volumes(node) or ()
        return replace(
            self._with_identity(volume, location, node),
            node=node.name,
            machine_id=machine_id,
            repository=records.repository_of(node.name),
            was_reported=location.was_reported or volume in reported,
            images=self._images_of(volume),
        )

    def _images_of(self, volume: str) -> tuple[str, ...]:
        """Return the last image of each repository. It outlasts its service, and a move."""
        last = self.locations.history.volumes.get(volume)
        users = sorted(self.locations.mounted_by.get(volume, ()), key=lambda each: not each.is_job)
        used = [*(last.images if last else ()), *(each.template.image for each in users)]
        return tuple(sorted({repository_of(image): image for image in used if image}.values()))

    def _with_identity(self, volume: str, location: Location, node: SwarmNode) -> Location:
        """Adopt the identity that the node reports, unless that would hide a deletion."""
        identities = self.locations.identities_on(node)
        if identities is None or self.locations.is_being_restored(volume):
            return location
        if self.locations.is_deleted(volume):
            return replace(location, is_deleted=True)
        present = identities.get(volume)
        if present is None:
            return replace(location, identity="", service_ids=(), is_deleted=False)
        if not present.created:
            return location
        is_same = present.created == location.identity
        service_ids = present.service_ids or (location.service_ids if is_same else ())
        return replace(
            location, identity=present.created, service_ids=service_ids, is_deleted=False
        )


STEP = Step("locations", requires=("services",), observe=observe, diff=diff, is_vital=False)

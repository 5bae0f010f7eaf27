"""The volumes' part of `nodeagent backup`: lists their last backups, and requests new ones."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace

from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.location.locations import read_locations
from nodeagent.core.errors import HostError
from nodeagent.machine import polling
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import backup_volumes, restore_advice
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY, IMAGE_REPOSITORY
from nodeagent.shared.records.volume_records import RepositoryRecord, VolumeState
from nodeagent.shared.reports.backup_list import BackupListing, ListedVolume
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.problems import find_problems
from nodeagent.spec.spec import NodeSpec

POLL_S = 0.5
START_TIMEOUT_S = 120.0  # for a node to start; it may be paused, or its agent may be stopped
OUTAGE_TIMEOUT_S = 60.0  # for Consul to answer again


# -- Listing


def add_to(listing: BackupListing, spec: NodeSpec, host: Host) -> BackupListing:
    """Add the volumes of all nodes, or only this node's on a worker or without Consul."""
    grant = schedule.read_grant(host.files)
    if grant is None:
        return listing
    node, report = host.network.hostname(), schedule.read_report(host.files)
    own = RepositoryRecord(grant.repository, node, report.volumes)
    volumes = [_listed(own, volume, is_lost=False) for volume in own.volumes]
    reports = {node: report}
    failures: dict[str, str] = {}
    notes: list[str] = []
    if spec.is_server:
        with contextlib.suppress(HostError):
            records = ClusterRecords.read(spec, host)
            volumes = list(_list_all_volumes(records))
            reports = {name: live.report for name, live in records.nodes.items()}
            if damage := _describe_damage(records):
                failures["the storage"] = damage
            notes += filter(None, [records.maintenance.error, records.image_maintenance.error])
            services, nodes = host.engine.swarm_services(), host.engine.swarm_nodes()
            notes += restore_advice.describe(
                services, nodes, records.restores, restore_advice.directory_name(spec)
            )
            locations = read_locations(spec, host, records.entries)
            volumes = [_with_users(each, locations) for each in _mark_strays(volumes, locations)]
            for problem in find_problems(locations, restore_advice.directory_name(spec)):
                notes += [problem.message, *(f"  {fix}" for fix in problem.fix)]
    for name, each in reports.items():
        if each.failures(name):
            failures[f"volumes on {name}"] = "; ".join(each.failures(name))
        for volume in each.volumes:
            if volume.problems:
                failures[f"{volume.name} on {name}"] = "; ".join(volume.problems)
        if each.maintenance.error:
            notes.append(f"{name}: {each.maintenance.error}")
    return replace(
        listing,
        stored_volumes=tuple(sorted(volumes, key=lambda each: (each.name, each.node))),
        failures=listing.failures | failures,
        notes=tuple(notes),
    )


def _describe_damage(records: ClusterRecords) -> str:
    checks = {CLUSTER_REPOSITORY: records.maintenance, IMAGE_REPOSITORY: records.image_maintenance}
    return "; ".join(
        f"its repository {name} is damaged: {each.damage}"
        for name, each in checks.items()
        if each.damage
    )


def _list_all_volumes(records: ClusterRecords) -> Iterator[ListedVolume]:
    for repository in records.repositories:
        if records.is_live(repository.name):
            yield from (_listed(repository, each, is_lost=False) for each in repository.volumes)
    for repository, volume in records.lost_volumes():
        yield _listed(repository, volume, is_lost=True)


def _mark_strays(volumes: Iterable[ListedVolume], locations: Locations) -> Iterator[ListedVolume]:
    """Mark stray copies, and omit the copies that a move or a restore has replaced."""
    for volume in volumes:
        strays = [node for node in locations.strays_of(volume.name) if node.name == volume.node]
        location = locations.location_of(volume.name)
        is_elsewhere = location is not None and location.repository not in ("", volume.repository)
        has_one_copy = volume.name in locations.users or not locations.is_per_node(volume.name)
        if strays and not volume.is_lost:
            reported = locations.reported_volumes(strays[0])
            if reported is None or volume.name in reported:
                yield replace(volume, is_stray=True)
        elif not (volume.is_lost and is_elsewhere and has_one_copy):
            yield volume


def _with_users(volume: ListedVolume, locations: Locations) -> ListedVolume:
    """Keep only the services that still mount a volume, since restoring those brings it back."""
    users = {each.name for each in backup_volumes.users(locations.swarm.by_name, [volume.name])}
    return replace(volume, services=tuple(name for name in volume.services if name in users))


def _listed(repository: RepositoryRecord, volume: VolumeState, *, is_lost: bool) -> ListedVolume:
    return ListedVolume(
        volume.name,
        repository.node,
        repository.name,
        is_lost,
        volume.services,
        volume.taken_at,
        volume.size,
        "incomplete" if volume.lacks else volume.consistency,
        volume.paused_s,
        volume.problems,
        volume.is_stray,
    )


# -- backup --now


def back_up_now(spec: NodeSpec, host: Host) -> list[str]:
    """Ask all nodes to back up their volumes, wait, and return a line for each failure."""
    records = ClusterRecords.read(spec, host)
    requested_at = int(max(host.clock.now(), records.requested_at + 1))
    host.consul.transact(Op("set", records.keys.volumes_requested, str(requested_at)))
    members = {member.name for member in host.consul.members() if member.alive}
    for waited_s, records in poll(spec, host):
        reports = {name: node.report for name, node in records.nodes.items()}
        begun = {name for name, each in reports.items() if each.requested_at >= requested_at}
        is_running = any(report.is_running for report in reports.values())
        if not is_running and (members <= begun or waited_s > START_TIMEOUT_S):
            break
    lines = [
        f"{name}: its backup has not started; see its status" for name in sorted(members - begun)
    ]
    for name in sorted(begun):
        report = reports[name]
        lines += [f"{name}: {failure}" for failure in report.failures(name)]
        if not report.error:
            for volume in report.volumes:
                lines += [f"{volume.name} on {name}: {problem}" for problem in volume.problems]
    return lines


def poll(spec: NodeSpec, host: Host) -> Iterator[tuple[float, ClusterRecords]]:
    """Yield the elapsed time and the records indefinitely, tolerating a leader election."""
    answered_s = 0.0
    for waited_s in polling.attempts(host.clock, interval_s=POLL_S):
        try:
            records = ClusterRecords.read(spec, host)
        except HostError:
            if waited_s - answered_s > OUTAGE_TIMEOUT_S:
                raise
            continue
        answered_s = waited_s
        yield waited_s, records

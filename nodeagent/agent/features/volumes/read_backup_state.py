"""Reads each volume's last backup, and what is wrong with it, for `nodeagent backup`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.features.volumes import node_files
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
from nodeagent.shared.backups import holds
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY
from nodeagent.shared.records.volume_records import Repository, VolumeState
from nodeagent.shared.reports.backup_list import BackupListing, ListedVolume
from nodeagent.spec.spec import NodeSpec


def add_to(listing: BackupListing, spec: NodeSpec, host: Host) -> BackupListing:
    """Add all nodes' volumes; on a worker, or if Consul does not answer, this node's own."""
    grant = node_files.read_grant(host.files)
    if grant is None:
        return listing
    node, report = host.network.hostname(), node_files.read_report(host.files)
    own = Repository(grant.repository, node, report.volumes)
    volumes = [_listed(own, volume, is_lost=False) for volume in own.volumes]
    reports = {node: report}
    failures: dict[str, str] = {}
    notes: list[str] = []
    if spec.is_server:
        with contextlib.suppress(HostError):
            records = ClusterRecords.read(spec, host)
            volumes = list(_of_cluster(records))
            reports = {name: live.report for name, live in records.nodes.items()}
            if damage := records.maintenance.damage:
                failures["the storage"] = (
                    f"its repository {CLUSTER_REPOSITORY} is damaged: {damage}"
                )
            notes += filter(None, [records.maintenance.error])
            services, nodes = host.engine.swarm_services(), host.engine.swarm_nodes()
            notes += holds.describe(services, nodes, records.restores, holds.directory_name(spec))
    for name, each in reports.items():
        if each.failures(name):
            failures[f"volumes on {name}"] = "; ".join(each.failures(name))
        if each.maintenance.error:
            notes.append(f"{name}: {each.maintenance.error}")
    return replace(
        listing,
        stored_volumes=tuple(sorted(volumes, key=lambda each: (each.name, each.node))),
        failures=listing.failures | failures,
        notes=tuple(notes),
    )


def _of_cluster(records: ClusterRecords) -> Iterator[ListedVolume]:
    for repository in records.repositories:
        if records.is_live(repository.name):
            yield from (_listed(repository, each, is_lost=False) for each in repository.volumes)
    for repository, volume in records.lost_volumes():
        yield _listed(repository, volume, is_lost=True)


def _listed(repository: Repository, volume: VolumeState, *, is_lost: bool) -> ListedVolume:
    return ListedVolume(
        volume.name,
        repository.node,
        repository.name,
        is_lost,
        volume.services,
        volume.taken_at,
        volume.size,
        volume.consistency,
        volume.paused_s,
        volume.problems,
    )

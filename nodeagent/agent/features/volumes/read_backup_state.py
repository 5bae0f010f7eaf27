"""Reads each volume's last backup, and what is wrong with it, for `nodeagent backup`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from nodeagent.agent.features.volumes import hold_services, node_files
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Host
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
    notes: list[str] = []
    if spec.is_server:
        with contextlib.suppress(HostError):
            records = ClusterRecords.read(spec, host)
            volumes = [
                _listed(repository, volume, is_lost=not records.is_live(repository))
                for repository, volume in records.volumes()
            ]
            reports = {name: live.report for name, live in records.nodes.items()}
            notes += _describe_restores(records, host)
    errors = {f"volumes on {name}": each.error for name, each in reports.items() if each.error}
    return replace(
        listing,
        stored_volumes=tuple(sorted(volumes, key=lambda each: (each.name, each.node))),
        failures=listing.failures | errors,
        notes=tuple(notes),
    )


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


def _describe_restores(records: ClusterRecords, host: Host) -> Iterator[str]:
    for order in records.orders:
        if order.state == "pending":
            failure = f"; the last attempt has failed: {order.message}" if order.message else ""
            volumes = order.volume or "the volumes"
            yield f"{order.node} is restoring {volumes} from {order.repository}{failure}"
    for service in filter(hold_services.is_held, host.engine.swarm_services()):
        yield (
            f"{service.name} starts only where its volumes have been restored. Run this if it is "
            "to start without them: docker service update --detach --constraint-rm "
            f"{hold_services.constraint(service.name)} {service.name}"
        )

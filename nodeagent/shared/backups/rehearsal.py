"""Finds the services that an isolated rehearsal must not start, and blocks them.

A rehearsal's firewall (agent/features/isolation.py) filters what a node forwards for containers.
It cannot filter storage that the node itself mounts, or a container that is on the node's own
network. Such services get a constraint that no node meets.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.volumes.mounts import SharedStorage, classify_source

if TYPE_CHECKING:
    from nodeagent.machine.swarm.raft_store import SwarmStore
    from nodeagent.shared.backups.contents import Backup

OPTION = "--no-isolation"  # of `restore --rehearse`
CONSTRAINT = "node.labels.nodeagent.rehearsal==not-isolated"
_FILTERED_DRIVERS = ("", "overlay", "bridge", "null")  # "" is the default, an overlay


def services_to_block(backup: Backup) -> dict[str, str]:
    """Return what each service uses to get past the firewall, by the service's name."""
    if backup.store is None:
        return {}
    shared = SharedStorage.union(list(backup.manifest.shared.values()))
    found = {}
    for name, service in sorted(backup.services.items()):
        if reasons := list(_unfiltered_paths(service, shared, backup.store)):
            found[name] = " and ".join(reasons)
    return found


def with_blocks(store: SwarmStore, backup: Backup) -> SwarmStore:
    """Return the backup's store, changed so that those services get no task on any node."""
    services = backup.services
    for name in services_to_block(backup):
        store = store.with_constraint(services[name].id, CONSTRAINT)
        # A task keeps the constraints with which it was created.
        store = store.without_unassigned_tasks(services[name].id)
    return store


def is_blocked(service: SwarmService) -> bool:
    return CONSTRAINT in service.template.constraints


def _unfiltered_paths(
    service: SwarmService, shared: SharedStorage, store: SwarmStore
) -> Iterator[str]:
    for mount in service.template.mounts:
        # Not `classify`: storage that is labelled as disposable is still the real cluster's.
        if classify_source(mount, shared) == "shared":
            yield f"the shared storage {mount.source or mount.target}"
    for network in service.networks:
        driver = store.network_driver(network.network_id)
        if driver == "host":
            yield "the host's network"
        elif driver not in _FILTERED_DRIVERS:
            yield f"a network with the driver {driver}"

"""Reads the locations of volumes from your computer, and advises on lost or removed nodes."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.json_records import dump
from nodeagent.laptop import backup
from nodeagent.laptop.disruption import read_storage
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.machine.model import MAX_OPS, Entry
from nodeagent.shared.backups import backup_volumes
from nodeagent.shared.disruption import FORCE_ADVICE
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.volume_records import LocalVolumes
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import SharedStorage
from nodeagent.shared.volumes.problems import find_problems


def read_locations(
    cluster: RemoteCluster, servers: Sequence[Target], listing: SwarmListing
) -> Locations:
    """Return the volumes' locations. If Consul does not answer, only node labels are used."""
    keys = keys_of(cluster.directory.cluster_name())
    if any(map(backup_volumes.single_volumes, listing.services)):
        consul = RemoteConsul(cluster, list(servers), patience_s=0)
        with contextlib.suppress(HostError):
            prefixes = (keys.volume_locations, keys.volume_restore(""), keys.repository(""))
            return Locations(listing, keys, consul.get(*prefixes))
    return Locations(listing, keys, {})


def with_records(
    cluster: RemoteCluster, servers: Sequence[Target], locations: Locations
) -> Locations:
    """Add all volume records from Consul.

    Raises HostError if they cannot be read, because a lost volume would then look like a new one.
    """
    keys, names = locations.keys, {node.name for node in locations.swarm.nodes}
    prefixes = [keys.volume_locations, keys.volume_restore(""), keys.repository("")]
    prefixes += [*map(keys.local_volumes, names), *map(keys.shared_storage, names)]
    consul = RemoteConsul(cluster, list(servers), purpose="read the volumes' records in")
    entries: dict[str, Entry] = {}
    for start in range(0, len(prefixes), MAX_OPS):
        entries |= consul.get(*prefixes[start : start + MAX_OPS])
    return replace(locations, entries=entries)


def with_present_volumes(cluster: RemoteCluster, locations: Locations) -> Locations:
    """Ask the ready nodes for their volumes: reports lag, and earlier releases send none."""
    ready = [node for node in locations.swarm.nodes if node.state == "ready"]
    names = {machine: node.name for node in ready if (machine := cluster.machine_of(node))}
    entries = dict(locations.entries)
    for machine, report in cluster.on_each(partial(read_storage, cluster), list(names)).items():
        if not isinstance(report, HostError):
            own = LocalVolumes(tuple(str(volume.get("Name")) for volume in report.volumes))
            shared = SharedStorage.find(report.mounts, report.volumes)
            entries[locations.keys.local_volumes(names[machine])] = Entry(dump(own), 0)
            entries[locations.keys.shared_storage(names[machine])] = Entry(dump(shared), 0)
    return replace(locations, entries=entries)


def refuse_to_remove_data(cluster: RemoteCluster, locations: Locations, node: str) -> None:
    """Raise RefusedError if the node has the live copy of a volume, even of a stopped service."""
    lines = []
    moved: set[str] = set()
    for volume, users in locations.users.items():
        if volume in moved or node not in [each.name for each in locations.nodes_of(volume)]:
            continue
        moved.update(name for user in users for name in locations.volumes_of(user))
        nodes = locations.swarm.nodes
        workers_first = sorted(nodes, key=lambda each: (each.role != "worker", each.name))
        ready = [each.name for each in workers_first if each.state == "ready" and each.name != node]
        suitable = pins.suitable_nodes(users, nodes)
        target = min(ready, key=lambda name: name not in suitable, default="NODE")
        lines.append(one_line(f"{users[0].name} has data on {node}. To move it with its data:"))
        lines.append(f"  {one_line(cluster.directory.command('move', users[0].name, target))}")
    if lines:
        raise RefusedError("\n".join([*lines, FORCE_ADVICE]))


def describe_lost_volumes(
    cluster: RemoteCluster, locations: Locations, nodes: Collection[str], onto: str
) -> Iterator[str]:
    """Yield lines about recorded volumes on lost nodes, and about other volumes of `nodes`."""
    problems = find_problems(locations, str(cluster.directory.path))
    lost = [problem for problem in problems if problem.kind == "lost"]
    for problem in lost:
        yield f"The {problem.message}." + " To restore its last backup:" * bool(problem.fix)
        yield from (f"  {fix.command}" for fix in problem.fix)
        yield from (f"{note[0].upper()}{note[1:]}" for note in problem.notes)
    named = {volume for problem in lost for volume in problem.volumes}
    for node in nodes:
        yield from describe_backups_of(cluster, node, onto, except_volumes=named)


def describe_backups_of(
    cluster: RemoteCluster, name: str, onto: str = "NODE", except_volumes: Collection[str] = ()
) -> Iterator[str]:
    """Yield the commands that restore a removed machine's volumes onto another node."""
    if not cluster.directory.storage_address():
        return
    together: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    with contextlib.suppress(HostError):
        for volume in backup.read_listing(cluster)[1].stored_volumes:
            is_wanted = volume.taken_at and not volume.is_stray
            if volume.node == name.lower() and is_wanted and volume.name not in except_volumes:
                users = volume.services or (f"volume/{volume.name}",)
                together.setdefault((volume.repository, users), []).append(volume.name)
    for (repository, users), names in together.items():
        subject = users[0] if names[1:] else f"volume/{names[0]}"
        yield f"To restore the last backup of {' and '.join(names)}:"
        options = ("--from", repository, "--node", onto)
        yield f"  {cluster.directory.command('restore', subject, *options)}"

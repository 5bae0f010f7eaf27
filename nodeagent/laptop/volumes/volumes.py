"""Reads the locations of volumes from your computer, and advises on lost or removed nodes."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.consul import RemoteConsul
from nodeagent.machine.model import MAX_OPS, Entry
from nodeagent.shared.disruption import FORCE_ADVICE
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.judge import VolumeFacts, judge_volumes
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.problems import find_problems


def read_locations(
    cluster: RemoteCluster, servers: Sequence[Target], listing: SwarmListing
) -> Locations:
    """Return the volumes' locations. If Consul does not answer, only node labels are used."""
    keys = keys_of(cluster.directory.cluster_name())
    labels = Locations(listing, keys, {})
    with contextlib.suppress(HostError):
        return with_records(cluster, servers, labels, patience_s=0)
    return labels


def with_records(
    cluster: RemoteCluster,
    servers: Sequence[Target],
    locations: Locations,
    patience_s: float = RemoteConsul.patience_s,
) -> Locations:
    """Add all volume records from Consul.

    Raises HostError if they cannot be read, because a lost volume would then look like a new one.
    """
    keys, names = locations.keys, {node.name for node in locations.swarm.nodes}
    prefixes = [keys.volume_locations, keys.volume_restore(""), keys.repository("")]
    prefixes += [*map(keys.local_volumes, names), *map(keys.shared_storage, names)]
    consul = RemoteConsul(
        cluster, list(servers), patience_s, purpose="read the volumes' records in"
    )
    entries: dict[str, Entry] = {}
    for start in range(0, len(prefixes), MAX_OPS):
        entries |= consul.get(*prefixes[start : start + MAX_OPS])
    return replace(locations, entries=entries)


def refuse_to_remove_data(cluster: RemoteCluster, locations: Locations, node: str) -> None:
    """Raise RefusedError if the node has the live copy of a volume, even if nothing uses it."""
    lines = []
    moved: set[str] = set()
    for volume in judge_volumes(locations).values():
        if volume.name in moved or not _is_kept_on(locations, volume, node):
            continue
        moved.update(name for user in volume.users for name in locations.volumes_of(user))
        lines += _how_to_keep(cluster, locations, volume, node)
    if lines:
        raise RefusedError([*lines, FORCE_ADVICE])


def _is_kept_on(locations: Locations, volume: VolumeFacts, node: str) -> bool:
    """Whether a node has data that would be lost with it. Running replicas may replicate theirs."""
    if node not in [each.name for each in volume.homes] or volume.status == "new":
        return False
    services = locations.mounted_by.get(volume.name, [])
    if volume.status == "per-node":
        return not any(service.is_global or service.replicas for service in services)
    sources = {m.source for each in locations.swarm.services for m in each.template.mounts}
    is_disposable = volume.name in sources and not services
    return bool(volume.users) or not (is_disposable or volume.status == "unrecorded")


def _how_to_keep(
    cluster: RemoteCluster, locations: Locations, volume: VolumeFacts, node: str
) -> list[Line]:
    nodes = locations.swarm.nodes
    if len(volume.homes) > 1 and not volume.users:
        return [one_line(f"{node} has its own copy of {volume.name}, which cannot be moved.")]
    workers_first = sorted(nodes, key=lambda each: (each.role != "worker", each.name))
    ready = [each.name for each in workers_first if each.state == "ready" and each.name != node]
    suitable = pins.suitable_nodes(volume.users, nodes)
    target = min(ready, key=lambda name: name not in suitable, default="NODE")
    if volume.users:
        subject = volume.users[0].name
        sentence = f"{subject} has data on {node}. To move it with its data:"
    else:
        subject = f"volume/{volume.name}"
        sentence = (
            f"{node} has the only live copy of {volume.name}, which no service uses. To move it:"
        )
    move = shell_command("nodeagent", "move", cluster.directory.path, subject, target)
    return [one_line(sentence), Fix(move)]


def describe_lost_volumes(
    cluster: RemoteCluster, locations: Locations, nodes: Collection[str], onto: str
) -> Iterator[Line]:
    """Yield lines about recorded volumes on lost nodes, and about other volumes of `nodes`."""
    problems = find_problems(locations, str(cluster.directory.path))
    lost = [problem for problem in problems if problem.kind == "lost"]
    for problem in lost:
        yield f"The {problem.message}." + " To restore its last backup:" * bool(problem.fix)
        yield from (Fix(fix.command) for fix in problem.fix)
        yield from (f"{note[0].upper()}{note[1:]}" for note in problem.notes)
    named = {volume for problem in lost for volume in problem.volumes}
    for node in nodes:
        yield from describe_backups_of(cluster, node, onto, except_volumes=named)


def describe_backups_of(
    cluster: RemoteCluster, name: str, onto: str = "NODE", except_volumes: Collection[str] = ()
) -> Iterator[Line]:
    """Yield the commands that restore a removed machine's volumes onto another node."""
    from nodeagent.laptop import backup  # slow to load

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
        restore = shell_command("nodeagent", "restore", cluster.directory.path, subject, *options)
        yield Fix(restore)

"""The part of the step `locations` that concerns the users' directories.

A worker cannot read its labels, so one server tells each node which directories it is recorded to
have. The node reports what these and its containers' paths really are, records their disks, and
starts the jobs that its sandbox cannot do: the guard of disks.py, and the checks of ownership.py.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from nodeagent.agent.converge.changes import Change, RemoveFile, StartTransientUnit, WriteFile
from nodeagent.agent.converge.cluster_changes import UpdateRecord
from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.location import disks
from nodeagent.agent.features.volumes.location.disks import Disks
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import ABSENT, Entries, Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.shared.records.directory_records import (
    DISK_ABSENT,
    DirectoryCheck,
    DirectoryDisk,
    RecordedDirectories,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import LocalVolumes, location_label
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import classify_path
from nodeagent.shared.volumes.node_paths import NodePaths, bind_sources, container_paths
from nodeagent.spec.spec import NodeSpec

GUARD_JOB = StartTransientUnit(
    paths.GUARD_DIRECTORIES_UNIT,
    "keep tasks off the directories whose disks are absent",
    (str(paths.LAUNCHER), "guard-directories"),
    ("Restart=on-failure", "RestartSec=10", "RuntimeMaxSec=120"),
)
CHECK_JOB = StartTransientUnit(
    paths.CHECK_DIRECTORIES_UNIT,
    "check the directories that a move or a restore would replace",
    (str(paths.LAUNCHER), "check-directories"),
    ("Restart=on-failure", "RestartSec=10", "RuntimeMaxSec=120", "LogLevelMax=notice"),
)


@frozen_dataclass
class OwnDirectories:
    """What this node has found out about its directories."""

    aliases: Mapping[str, str]
    deleted: Sequence[str]
    absent_disks: Sequence[DirectoryDisk]
    record_changes: Sequence[Change]  # bring the records of the disks up to date
    jobs: Sequence[StartTransientUnit]  # that have work

    def added_to(self, report: LocalVolumes) -> LocalVolumes:
        return replace(
            report,
            aliases=self.aliases,
            deleted=tuple(self.deleted),
            absent_disks=tuple(self.absent_disks),
        )


def observe(
    host: Host,
    keys: KvKeys,
    entries: Entries,
    volumes: Mapping[str, Volume],
    containers: Sequence[ListedContainer],
) -> OwnDirectories:
    """`entries` are this node's keys in Consul; raises HostError."""
    name, node = host.network.hostname(), NodePaths.read(host.files, volumes)
    recorded, known = _recorded(keys, entries, name), Disks.read(host.files, node)
    written = {*recorded.paths, *_written_by_tasks(containers, volumes)}
    backed_up = bind_sources(each.name for each in schedule.read_report(host.files).volumes)
    absent = known.absent(written)
    on_absent_disk = {source for disk in absent for source in disk.sources}
    jobs = [] if known.is_guarded(recorded.held) else [GUARD_JOB]
    jobs += [CHECK_JOB] if _open_checks(keys, entries, name) else []
    return OwnDirectories(
        aliases=node.aliases({*written, *backed_up, *container_paths(containers, volumes)}),
        deleted=[it for it in recorded.paths if it not in on_absent_disk and node.is_deleted(it)],
        absent_disks=absent,
        record_changes=list(_record_changes(known.recorded, known.to_record(written))),
        jobs=jobs,
    )


def _recorded(keys: KvKeys, entries: Entries, node: str) -> RecordedDirectories:
    text = entries.get(keys.recorded_directories(node), ABSENT).value
    return json_records.parse(RecordedDirectories, text) or RecordedDirectories()


def _written_by_tasks(
    containers: Sequence[ListedContainer], volumes: Mapping[str, Volume]
) -> set[str]:
    """A task with shared propagation may itself mount and unmount what it has there."""
    mounts = [mount for each in containers if each.service for mount in each.mounts]
    own = [it for it in mounts if it.is_writable and not it.propagation.endswith("shared")]
    found = {it for it in bind_sources(m.source for m in own) if classify_path(it) == "data"}
    return found | {it.source for it in own if it.source in volumes and volumes[it.source].is_bind}


def _record_changes(
    recorded: Sequence[DirectoryDisk], wanted: Sequence[DirectoryDisk]
) -> Iterator[Change]:
    for disk in wanted:
        if disk not in recorded:
            yield WriteFile(disk.file, json_records.dump(disk), 0o600)
    for file in sorted({each.file for each in recorded} - {each.file for each in wanted}):
        yield RemoveFile(file)


def _open_checks(keys: KvKeys, entries: Entries, node: str) -> dict[str, DirectoryCheck]:
    """Return the questions that this node has yet to answer, by their keys."""
    found = {}
    for key in (each for each in entries if each.startswith(keys.directory_checks(node))):
        check = json_records.parse(DirectoryCheck, entries[key].value)
        if check and not check.is_answered:
            found[key] = check
    return found


# -- The jobs; they raise HostError


def guard(spec: NodeSpec, host: Host) -> None:
    """Hide and put back directories, and end the tasks that have started on one meanwhile."""
    from nodeagent.machine.volumes.containers import VolumeEngine

    name, keys, engine = host.network.hostname(), KvKeys(spec.key_prefix), VolumeEngine()
    held = _recorded(keys, host.consul.get(keys.recorded_directories(name)), name).held
    places = Disks.read(host.files, NodePaths.read(host.files, engine.volumes_by_name())).to_hide(
        held
    )
    for hidden in disks.hide_only(host, places):
        for task in (each for each in engine.containers() if each.service and each.may_run):
            if engine.has_mounted(task, hidden):
                engine.restart(task)


def answer_checks(spec: NodeSpec, host: Host) -> None:
    from nodeagent.agent.features.volumes.location.ownership import Ownership
    from nodeagent.machine.volumes.containers import VolumeEngine

    name, keys = host.network.hostname(), KvKeys(spec.key_prefix)
    entries = host.consul.get(keys.directory_checks(name))
    for key, check in _open_checks(keys, entries, name).items():
        try:
            found = Ownership.read(host, VolumeEngine(), check.replacement)
            with_files = tuple(filter(found.has_files, check.replacement.names))
            answer = replace(check, obstacles=tuple(found.obstacles()), with_files=with_files)
        except HostError as error:
            answer = replace(check, error=str(error))
        text = json_records.dump(replace(answer, is_answered=True))
        host.consul.transact(Op("cas", key, text, index=entries[key].index))


# -- On the server that sets the labels


def tell_nodes(locations: Locations) -> Iterator[Change]:
    """Yield the changes that tell each node its directories, and which of them are held."""
    keys, texts = locations.keys, []
    recorded = [name for name in locations.volumes if name.startswith("/")]
    for node in sorted(locations.swarm.nodes, key=lambda each: each.name):
        if locations.report_of(node) is None:
            continue
        own = tuple(name for name in recorded if location_label(name) in node.labels)
        absent = [source for disk in locations.absent_disks(node) for source in disk.sources]
        held = tuple(name for name in absent if _is_held(locations, name, node))
        key = keys.recorded_directories(node.name)
        entry = locations.entries.get(key, ABSENT)
        text = json_records.dump(RecordedDirectories(own, held))
        if text != entry.value and (own or held or entry.value):
            texts.append(f"{node.name} {entry.index} {text}")
            yield UpdateRecord(key, text, entry.index, f"tell {node.name} its directories")
    if texts:  # workers do not watch their own keys
        digest = hashlib.sha256(repr(texts).encode()).hexdigest()[:16]
        index = locations.entries.get(keys.directories_news, ABSENT).index
        yield UpdateRecord(keys.directories_news, digest, index, "wake the workers for that")


def _is_held(locations: Locations, name: str, node: SwarmNode) -> bool:
    """Whether the label keeps every service that writes to a directory away from its node."""
    if node.labels.get(location_label(name)) != DISK_ABSENT:
        return False
    swarm = locations.swarm
    for service in locations.mounted_by.get(name, ()):
        is_here = any(task.node_id == node.id for task in swarm.assigned_tasks(service))
        if is_here or (
            node.id in locations.allowed_ids(service) and not pins.has_pin(service, name)
        ):
            return False
    return True

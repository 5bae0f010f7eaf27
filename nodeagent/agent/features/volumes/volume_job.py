"""The job that carries out a node's volume tasks, in a transient unit.

It asks schedule.py for the next task, delegates it, and records the result in the node's report.
Backups are taken by group_backup.py. In a restore, set_aside.py saves the current data, and
replace_volumes.py replaces the volume's directory. The job can be killed at any point.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from nodeagent.agent.features.volumes import local_volumes
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.backup.group_backup import GroupBackup
from nodeagent.agent.features.volumes.location import identity
from nodeagent.agent.features.volumes.location.disks import Disks
from nodeagent.agent.features.volumes.schedule import (
    VolumeTask,
    awaits_servers,
    due_task,
    is_maintenance_due,
    published_text,
    read_grant,
    read_report,
    settings_digest,
)
from nodeagent.agent.features.volumes.transfer import blocking
from nodeagent.agent.features.volumes.transfer.replace_volumes import DamagedBackup, NodeRestore
from nodeagent.agent.features.volumes.transfer.set_aside import NodeSave
from nodeagent.agent.steps.disruption import own_shared_storage
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.quantities import MIB
from nodeagent.core.redaction import safe_line, shorten
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.listings import ListedContainer, Volume
from nodeagent.machine.volumes.new_files import has_new_file
from nodeagent.machine.volumes.restic import Restic
from nodeagent.shared.backups import storage
from nodeagent.shared.backups.backup_volumes import is_inside
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    BackupRole,
    Grant,
    RestoreResult,
    SaveResult,
    VolumeBackup,
    VolumeReport,
    VolumeState,
)
from nodeagent.shared.volumes.anonymous import find_written
from nodeagent.shared.volumes.node_paths import NodePaths, same_directory
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

MAX_RESULTS = 50  # restore results to keep; they prevent a restore from running twice
MAX_SAVES = 20
RESERVE_BYTES = 8 * MIB
POLL_S = 0.2  # for the grant, between two phases of a restore


@dataclass
class VolumeJob:
    """One node's work on its volumes. The caller must hold paths.VOLUMES_LOCK."""

    spec: NodeSpec
    host: Host
    engine: VolumeEngine
    report: VolumeReport = field(init=False)

    def __post_init__(self) -> None:
        self.report = read_report(self.host.files)

    def run_due_tasks(self) -> None:
        """Restore and back up until nothing is due. Failures go into the report."""
        files = self.host.files
        while not files.exists(paths.PAUSED) and (grant := read_grant(files)):
            now = self.host.clock.now()
            task = due_task(self.spec, grant, self.report, now)
            if task is None:
                if not awaits_servers(grant, self.report, now):
                    return
                self.host.clock.wait(POLL_S)  # starting this job again would add to the downtime
            elif task.kind == "save":
                self._save(grant, task.restore_id)
            elif task.kind == "back up":
                self._back_up(grant)
            elif task.kind == "maintain":
                self._maintain(grant)
            else:
                self._restore(grant, task)

    def _back_up(self, grant: Grant) -> None:
        self._update(
            started_at=self.host.clock.now(),
            is_running=True,
            attempts=self.report.attempts + 1,
            settings=settings_digest(self.spec, grant),
            requested_at=grant.requested_at,
        )
        try:
            has_stored_all = self._back_up_all(grant)
        except HostError as error:
            log.warning("%s", repositories.describe_error(error))
            problem = repositories.problem_in(error)
            self._update(
                is_running=False, error=repositories.describe_error(error), problem=problem
            )
            return
        attempts = 0 if has_stored_all else self.report.attempts
        self._update(is_running=False, attempts=attempts, error="", problem="")

    def _back_up_all(self, grant: Grant) -> bool:
        """Back up all volumes, and return whether all succeeded; raises if the repository fails."""
        containers, volumes = self._containers(), self.engine.volumes_by_name()
        labels = local_volumes.labels_by_service(containers, grant.labels)
        shared, now = own_shared_storage(self.host), self.host.clock.now()
        node = NodePaths.read(self.host.files, volumes)
        disks = Disks.read(self.host.files, node)
        known = [each.name for each in self.report.volumes]
        states = local_volumes.select(
            self.report.volumes,
            containers,
            volumes,
            labels,
            shared,
            now,
            grant.strays,
            grant.without_container,
            node,
            [name for disk in disks.absent(known) for name in disk.sources],
        )
        skipped = {each.name for each in states if _has_no_files(each.name, volumes)}
        states = tuple(replace(s, is_active=False) if s.name in skipped else s for s in states)
        anonymous = find_written(containers, volumes, has_new_file, labels)
        states = tuple(local_volumes.with_gaps(each, containers, anonymous) for each in states)
        self._update(volumes=states)
        names = [state.name for state in states if state.is_active]
        if not names:
            return True
        self._reserve_space(grant)
        restic = self._restic(grant.repository, grant.password, grant)
        repositories.require_other_disk(self.host, restic.address)
        repositories.prepare(self.host, restic)
        self._update(maintenance=self.report.maintenance.continued_for(restic.address, now))
        if self.report.problem == "full":
            repositories.forget(restic, functools.partial(self._expired, restic, grant))
        earlier = storage.volume_backups(grant.repository, restic.snapshots()[0])
        has_stored_all = True
        for group in local_volumes.groups(names, containers, node):
            try:
                self._back_up_group(restic, group.names, volumes, labels, earlier)
            except HostError as error:
                if repositories.problem_in(error):
                    raise
                restic.try_writing()  # which raises if the repository is the cause
                has_stored_all = False
                for name in group.names:
                    self._update_volume(name, remark=repositories.describe_error(error))
        return has_stored_all

    def _reserve_space(self, grant: Grant) -> None:
        """Keep a file that the agent deletes when volumes have to leave, even from a full disk."""
        files = self.host.files
        is_due = not grant.saves and not files.exists(paths.VOLUMES_RESERVE)
        if is_due and files.free_bytes(paths.VOLUMES) > repositories.MIN_CACHE_BYTES:
            files.write(paths.VOLUMES_RESERVE, "-" * RESERVE_BYTES, 0o600)

    def _back_up_group(
        self,
        restic: Restic,
        names: tuple[str, ...],
        volumes: Mapping[str, Volume],
        labels: local_volumes.Labels,
        earlier: Sequence[VolumeBackup],
    ) -> None:
        """Back up one group. Containers are listed again, as earlier groups can take hours."""
        node = NodePaths.read(self.host.files, volumes)
        self._require_disks(names, node)
        writers = [
            writer
            for part in local_volumes.groups(names, self._containers(), node)
            for writer in part.writers
        ]
        sources = {name: _directory(name, volumes) for name in names}
        backup = self._group_backup(restic, sources, earlier)
        dump_commands = local_volumes.dump_commands(
            local_volumes.VolumeGroup(names, tuple(writers)), labels
        )
        created = {(name, each.created) for name, each in backup.described.items()}
        is_first = created.isdisjoint((each.volume, each.created) for each in earlier)
        if is_first and any(each.is_restored for each in backup.described.values()):
            # Do not overwrite the restored dump, which may be the only intact data.
            dump_commands = {}
        writer_ids = tuple(writer.id for writer in writers)
        stored = replace(backup, writer_ids=writer_ids, dump_commands=dump_commands).run()
        try:
            self._require_disks(names, NodePaths.read(self.host.files, volumes))
        except HostError:  # it was unmounted meanwhile
            restic.forget([each.snapshot_id for each in stored.results.values()])
            raise
        for name, result in stored.results.items():
            self._update_volume(
                name,
                taken_at=stored.taken_at,
                size=result.size,
                consistency=stored.consistency,
                paused_s=round(stored.paused_s, 2),
                remark=shorten(stored.remark, repositories.MAX_ERROR_CHARACTERS),
                dump_error=safe_line(stored.dump_error, repositories.MAX_ERROR_CHARACTERS),
            )

    def _require_disks(self, names: Sequence[str], node: NodePaths) -> None:
        for disk in Disks.read(self.host.files, node).absent(names):
            for name in (each for each in names if each in disk.sources):
                raise HostError("back up", name, disk.problem)

    def _group_backup(
        self,
        restic: Restic,
        sources: Mapping[str, Path],
        earlier: Sequence[VolumeBackup],
        role: BackupRole = "",
    ) -> GroupBackup:
        """Prepare the next backup of these directories, without any writers or dump commands."""
        states = {state.name: state for state in self.report.volumes}
        volumes, described = self.engine.volumes_by_name(), {}
        node = NodePaths.read(self.host.files, volumes)
        aliases = node.aliases({*sources, *filter(local_volumes.is_bind, states)})
        for name, path in sources.items():
            is_users = local_volumes.is_bind(name) or (name in volumes and volumes[name].is_bind)
            created = identity.of_directory(self.host.files, volumes.get(name), path)
            state = states.get(name, VolumeState(name, (), 0))
            described[name] = VolumeBackup(
                name,
                repository="",
                snapshot_id="",
                taken_at=0.0,
                size=0,
                consistency="",
                serial=1 + max((each.serial for each in earlier), default=0),
                created=created,
                is_restored=self.report.restored.get(name) == created,
                services=state.services,
                role=role or ("stray" if state.is_stray else ""),
                aliases=tuple(sorted(same_directory(name, aliases) - {name})),
                parents=directories.parents_of(Path(node.path_of(name))) if is_users else (),
            )
        # Only a consistent snapshot can be a parent. restic would skip a file that was changed
        # through mmap after an inconsistent snapshot.
        parent_ids = {
            each.volume: each.snapshot_id
            for each in earlier
            if each.volume in sources and each.consistency == "consistent"
            if each.created == described[each.volume].created
        }
        max_pause_s = self.spec.backups.volumes.max_pause_s
        return GroupBackup(
            self.host, self.engine, restic, max_pause_s, sources, described, parent_ids, (), {}
        )

    def _maintain(self, grant: Grant) -> None:
        last, now = self.report.maintenance, self.host.clock.now()
        try:
            restic = self._restic(grant.repository, grant.password, grant)
        except HostError as error:
            self._update(
                maintenance=replace(last, at=now, error=repositories.describe_error(error))
            )
            return
        last = last.continued_for(restic.address, now)
        if is_maintenance_due(last, now):
            # Record it first: it may be killed for using too much memory.
            self._update(maintenance=replace(last, at=now))
            find_expired = functools.partial(self._expired, restic, grant)
            last = repositories.maintain(self.host, restic, last, find_expired)
        self._update(maintenance=last)

    def _expired(self, restic: Restic, grant: Grant) -> list[str]:
        backups = storage.volume_backups(grant.repository, restic.snapshots()[0])
        every_s, now = self.spec.backups.every_s, self.host.clock.now()
        return repositories.expired_of_volumes(backups, every_s, now, grant.deleted)

    def _restore(self, grant: Grant, task: VolumeTask) -> None:
        save = functools.partial(self._save_result, task.restore_id)
        result = self.report.restores.get(task.restore_id, RestoreResult())
        restore = NodeRestore(self.host, self.engine, task.restore_id, result, save)
        try:
            if task.kind == "discard":
                restore.discard()
                save(RestoreResult("failed", message="it was withdrawn"))
                return
            self._containers()  # which raises if the Engine is off
            if result.state != "exchanging":  # before its exchange, a move gets newer backups
                [granted] = [each for each in grant.restores if each.id == task.restore_id]
                source = next(each.backup.repository for each in granted.volumes if each.backup)
                restore.download(granted, self._restic(source, granted.password, grant))
                if task.kind == "exchange":  # that download may have taken hours
                    restore.check_ownership(granted)
            if task.kind == "exchange":
                self._exchange(restore, grant)
        except HostError as error:
            settings = settings_digest(self.spec, grant)
            is_damaged = isinstance(error, DamagedBackup)
            with contextlib.suppress(HostError):
                restore.discard()
            save(
                RestoreResult(
                    "failed", 0.0, repositories.describe_error(error), settings, is_damaged
                )
            )

    def _exchange(self, restore: NodeRestore, grant: Grant) -> None:
        created, existing = restore.exchange(), self.engine.volumes_by_name()
        wanted = [v.name for each in grant.restores if each.id == restore.id for v in each.volumes]
        for name in filter(local_volumes.is_bind, set(wanted) - created.keys()):
            with contextlib.suppress(HostError):  # it has arrived inside another bind mount
                created[name] = directories.created(Path(name))
        for name in created:
            with contextlib.suppress(HostError):  # the data is in place, so the restore succeeds
                identity.write(self.host.files, existing.get(name), created[name])
        known = {state.name for state in self.report.volumes}
        new = [
            VolumeState(name, (), self.host.clock.now()) for name in created if name not in known
        ]
        volumes = (*self.report.volumes, *new)
        # Make the next backup due immediately, so that this machine's own repository has the
        # volumes.
        self._update(
            volumes=tuple(
                replace(each, is_active=True, is_stray=False) if each.name in created else each
                for each in volumes
            ),
            restored={**self.report.restored, **created},
            settings="",
        )
        self._save_result(restore.id, replace(restore.result, state="done", downloads={}))

    def _save(self, grant: Grant, restore_id: str) -> None:
        [granted] = [each for each in grant.saves if each.id == restore_id]

        def record(result: SaveResult) -> None:
            saves = {**self.report.saves, restore_id: replace(result, at=self.host.clock.now())}
            volumes = self.report.volumes
            if granted.changes_node and result.state in ("saved", "returned"):
                is_active = result.state == "returned"
                volumes = tuple(
                    replace(each, is_active=is_active)
                    if _is_among(each.name, result.places)
                    else each
                    for each in volumes
                )
            self._update(saves=dict(list(saves.items())[-MAX_SAVES:]), volumes=volumes)

        def prepare_backup(sources: Mapping[str, Path], role: BackupRole) -> GroupBackup:
            restic = self._restic(grant.repository, grant.password, grant)
            if granted.is_move and not role:  # the move's first copy has just opened the repository
                return self._group_backup(restic, sources, list(save.result.backups.values()))
            repositories.prepare(self.host, restic)
            earlier = storage.volume_backups(grant.repository, restic.snapshots()[0])
            return self._group_backup(restic, sources, earlier, role)

        result = self.report.saves.get(restore_id, SaveResult())
        save = NodeSave(self.host, self.engine, granted, result, record, prepare_backup)
        try:
            if granted.action == "return":
                save.put_back()
                return
            self._containers()  # which raises if the Engine is off
            if granted.action == "copy":
                save.copy()
            else:
                save.save()
        except HostError as error:
            record(replace(save.result, state="failed", message=repositories.describe_error(error)))

    def _containers(self) -> list[ListedContainer]:
        if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
            raise HostError("list", "the volumes", f"{paths.ENGINE_UNIT} does not run")
        return self.engine.containers()

    def _restic(self, name: str, password: str, grant: Grant) -> Restic:
        restic = repositories.restic_for(self.spec, self.host, grant.credentials)
        return storage.repository_below(restic, name, password)

    def _save_result(self, restore_id: str, result: RestoreResult) -> None:
        results = {**self.report.restores, restore_id: replace(result, at=self.host.clock.now())}
        self._update(restores=dict(list(results.items())[-MAX_RESULTS:]))

    def _update_volume(self, name: str, **values: Any) -> None:
        states = self.report.volumes
        self._update(volumes=tuple(replace(s, **values) if s.name == name else s for s in states))

    def _update(self, **values: Any) -> None:
        """Write the report, and publish it. If Consul fails, the agent does that later."""
        self.report = replace(self.report, **values)
        files = self.host.files
        files.write(paths.VOLUMES_REPORT, json_records.dump(self.report), 0o600)
        key = KvKeys(self.spec.key_prefix).node_volumes(self.host.network.hostname())
        with contextlib.suppress(HostError):
            self.host.consul.transact(Op("set", key, published_text(self.host)))


def _is_among(name: str, names: Collection[str]) -> bool:
    return name in names or any(is_inside(name, outer) for outer in names)


def _has_no_files(name: str, volumes: Mapping[str, Volume]) -> bool:
    """Whether a volume is blocked, or is a bind mount of a socket, a pipe or a device."""
    path = volumes[name].path if name in volumes else Path("/", name)
    return any(map(blocking.is_blocked, (path, *path.parents))) or directories.is_special(path)


def _directory(name: str, volumes: Mapping[str, Volume]) -> Path:
    if local_volumes.is_bind(name):
        return directories.resolve(Path(name))
    volume = volumes[name]
    if volume.is_device and not directories.is_mount_point(volume.path):
        raise HostError("back up", name, "its device is mounted only while a container uses it")
    return directories.resolve(volume.path)

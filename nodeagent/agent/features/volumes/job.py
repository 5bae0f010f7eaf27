"""The job that backs up and restores a node's volumes. It can be killed at any point."""

from __future__ import annotations

import contextlib
import functools
import logging
import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from nodeagent.agent.features.volumes import local_volumes, repositories, schedule
from nodeagent.agent.features.volumes.local_volumes import Labels, VolumeGroup
from nodeagent.agent.features.volumes.repositories import MAX_ERROR_CHARACTERS
from nodeagent.agent.features.volumes.schedule import Task
from nodeagent.agent.steps import swarm_mode
from nodeagent.agent.steps.disruption import own_shared_storage
from nodeagent.core import json_records, paths
from nodeagent.core.errors import CommandFailed, HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import GIB, format_size, format_time
from nodeagent.core.redaction import safe_line, shorten
from nodeagent.machine import polling
from nodeagent.machine.model import Op
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import Mount
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import ListedContainer, Volume, VolumeEngine
from nodeagent.machine.volumes.directories import ChangedFile
from nodeagent.machine.volumes.restic import BackupResult, Restic
from nodeagent.shared.backups import storage
from nodeagent.shared.backups.storage import CONSISTENT, DUMP
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    Consistency,
    Download,
    Grant,
    GrantedRestore,
    RestoreResult,
    VolumeBackup,
    VolumeReport,
    VolumeState,
    WantedVolume,
)
from nodeagent.shared.reports.restore_list import consequence
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

MAX_RESULTS = 50  # of restores; they keep one from being carried out twice
_SERVERS_ARE_OLDER = "this node has a newer nodeagent than the servers"
_UPGRADE = "finish the upgrade first, with nodeagent push CLUSTER --upgrade"


@dataclass
class VolumeJob:
    """The caller has to hold paths.VOLUMES_LOCK."""

    spec: NodeSpec
    host: Host
    engine: VolumeEngine
    report: VolumeReport = field(init=False)

    def __post_init__(self) -> None:
        self.report = schedule.read_report(self.host.files)

    def run_due_tasks(self) -> None:
        """Restore and back up until nothing is due. Failures go into the report."""
        files = self.host.files
        while not files.exists(paths.PAUSED) and (grant := schedule.read_grant(files)):
            now = self.host.clock.now()
            task = schedule.due_task(self.spec, grant, self.report, now)
            if task is None:
                return
            if task.kind == "back up":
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
            settings=schedule.settings_digest(self.spec, grant),
            requested_at=grant.requested_at,
        )
        try:
            has_stored_all = self._back_up_all(grant)
        except HostError as error:
            log.warning("%s", _describe(error))
            problem = repositories.problem_in(error)
            self._update(is_running=False, error=_describe(error), problem=problem)
            return
        attempts = 0 if has_stored_all else self.report.attempts
        self._update(is_running=False, attempts=attempts, error="", problem="")

    def _back_up_all(self, grant: Grant) -> bool:
        """Return whether each volume was stored; raises HostError if the repository fails."""
        containers, volumes = self._containers(), self.engine.volumes_by_name()
        labels = local_volumes.labels_by_service(containers, grant.labels)
        shared, now = own_shared_storage(self.host), self.host.clock.now()
        states = local_volumes.select(self.report.volumes, containers, volumes, labels, shared, now)
        blocked = {each.name for each in states if _is_blocked(each.name, volumes)}
        states = tuple(replace(s, is_active=False) if s.name in blocked else s for s in states)
        self._update(volumes=states)
        names = [state.name for state in states if state.is_active]
        if not names:
            return True
        restic = self._restic(grant.repository, grant.password, grant)
        repositories.prepare(self.host, restic)
        self._update(maintenance=self.report.maintenance.continued_for(restic.address, now))
        if self.report.problem == "full":
            repositories.forget(restic, functools.partial(self._expired, restic, grant))
        earlier = storage.volume_backups(grant.repository, restic.snapshots()[0])
        has_stored_all = True
        for group in local_volumes.groups(names, containers):
            try:
                self._back_up_group(restic, group.names, volumes, labels, earlier)
            except HostError as error:
                if repositories.problem_in(error):
                    raise
                restic.try_writing()  # which raises if the repository is the cause
                has_stored_all = False
                for name in group.names:
                    self._update_volume(name, remark=_describe(error))
        return has_stored_all

    def _back_up_group(
        self,
        restic: Restic,
        names: tuple[str, ...],
        volumes: Mapping[str, Volume],
        labels: Labels,
        earlier: Sequence[VolumeBackup],
    ) -> None:
        """The containers are listed again, since the groups before may have taken hours."""
        writers = [
            writer
            for part in local_volumes.groups(names, self._containers())
            for writer in part.writers
        ]
        sources = {name: _directory(name, volumes) for name in names}
        described = {name: self._describe_next(name, sources[name], earlier) for name in names}
        same = [
            b for b in earlier if b.volume in names and b.created == described[b.volume].created
        ]
        dump_commands = local_volumes.dump_commands(VolumeGroup(names, tuple(writers)), labels)
        if not same and any(each.is_restored for each in described.values()):
            dump_commands = {}  # the restored dump may be all that is whole
        stored = GroupBackup(
            self.host,
            self.engine,
            restic,
            self.spec.backups.volumes.max_pause_s,
            sources,
            described,
            # restic skips a file that mmap has changed after a snapshot that was not consistent.
            {each.volume: each.snapshot_id for each in same if each.consistency == "consistent"},
            tuple(writer.id for writer in writers),
            dump_commands,
        ).run()
        for name, result in stored.results.items():
            self._update_volume(
                name,
                taken_at=stored.taken_at,
                size=result.size,
                consistency=stored.consistency,
                paused_s=round(stored.paused_s, 2),
                remark=shorten(stored.remark, MAX_ERROR_CHARACTERS),
                dump_error=safe_line(stored.dump_error, MAX_ERROR_CHARACTERS),
            )

    def _describe_next(
        self, name: str, path: Path, earlier: Sequence[VolumeBackup]
    ) -> VolumeBackup:
        """Return what is known of a volume's next backup before it is taken."""
        created = directories.created(path)
        return VolumeBackup(
            name,
            repository="",
            snapshot_id="",
            taken_at=0.0,
            size=0,
            consistency="",
            serial=1 + max((each.serial for each in earlier), default=0),
            created=created,
            is_restored=self.report.restored.get(name) == created,
            services=next(each.services for each in self.report.volumes if each.name == name),
        )

    def _maintain(self, grant: Grant) -> None:
        last, now = self.report.maintenance, self.host.clock.now()
        try:
            restic = self._restic(grant.repository, grant.password, grant)
        except HostError as error:
            self._update(maintenance=replace(last, at=now, error=_describe(error)))
            return
        last = last.continued_for(restic.address, now)
        if schedule.is_maintenance_due(last, now):
            self._update(maintenance=replace(last, at=now))  # it may be killed for its memory
            find_expired = functools.partial(self._expired, restic, grant)
            last = repositories.maintain(self.host, restic, last, find_expired)
        self._update(maintenance=last)

    def _expired(self, restic: Restic, grant: Grant) -> list[str]:
        backups = storage.volume_backups(grant.repository, restic.snapshots()[0])
        every_s, now = self.spec.backups.every_s, self.host.clock.now()
        return repositories.expired_of_volumes(backups, every_s, now)

    def _restore(self, grant: Grant, task: Task) -> None:
        save = functools.partial(self._save_result, task.restore_id)
        result = self.report.restores.get(task.restore_id, RestoreResult())
        restore = NodeRestore(self.host, self.engine, task.restore_id, result, save)
        try:
            if task.kind == "refuse":
                raise HostError("restore", "a volume", _SERVERS_ARE_OLDER, _UPGRADE)
            if task.kind == "discard":
                restore.discard()
                save(RestoreResult("failed", message="it was withdrawn"))
                return
            self._containers()  # which raises if the Engine is off
            if task.kind == "exchange":
                self._exchange(restore)
                return
            [granted] = [each for each in grant.restores if each.id == task.restore_id]
            repository = next(each.backup.repository for each in granted.volumes if each.backup)
            restore.download(granted, self._restic(repository, granted.password, grant))
        except HostError as error:
            settings = schedule.settings_digest(self.spec, grant)
            is_damaged = isinstance(error, DamagedBackup)
            with contextlib.suppress(HostError):
                restore.discard()
            save(RestoreResult("failed", 0.0, _describe(error), settings, is_damaged))

    def _exchange(self, restore: NodeRestore) -> None:
        created = restore.exchange()
        known = {state.name for state in self.report.volumes}
        new = [
            VolumeState(name, (), self.host.clock.now()) for name in created if name not in known
        ]
        volumes = (*self.report.volumes, *new)
        # The next backup is due at once, so that this machine's own repository has them.
        self._update(
            volumes=tuple(replace(s, is_active=True) if s.name in created else s for s in volumes),
            restored={**self.report.restored, **created},
            settings="",
        )
        self._save_result(restore.id, replace(restore.result, state="done", downloads={}))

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
            self.host.consul.transact(Op("set", key, schedule.published_text(self.host)))


def _is_blocked(name: str, volumes: Mapping[str, Volume]) -> bool:
    return local_volumes.is_blocked(volumes[name].path if name in volumes else Path("/", name))


def _directory(name: str, volumes: Mapping[str, Volume]) -> Path:
    if local_volumes.is_bind(name):
        return directories.resolve(Path(name))
    volume = volumes[name]
    if volume.is_device and not directories.is_mount_point(volume.path):
        raise HostError("back up", name, "its device is mounted only while a container uses it")
    return directories.resolve(volume.path)


def _describe(error: HostError) -> str:
    return shorten(str(error), MAX_ERROR_CHARACTERS)


# -- Backs up one group of volumes, in the way that disturbs its containers least.

QUIET_S = 60.0  # volumes without a change for so long are first tried without a copy
DUMP_TIMEOUT_S = 3600.0


@frozen_dataclass
class Stored:
    """The snapshots of a group."""

    taken_at: float
    results: Mapping[str, BackupResult]  # by the volume's name
    consistency: Consistency
    is_whole: bool  # restic could read all files
    paused_s: float = 0.0
    remark: str = ""
    dump_error: str = ""


@frozen_dataclass
class GroupBackup:
    """The backup of the volumes that have these directories."""

    host: Host
    engine: VolumeEngine
    restic: Restic
    max_pause_s: int
    sources: Mapping[str, Path]
    # For each volume: what its snapshot is to say, and the last consistent one of that directory.
    described: Mapping[str, VolumeBackup]
    parent_ids: Mapping[str, str]
    writer_ids: tuple[str, ...]
    dump_commands: Mapping[str, str] = field(repr=False)  # by the container's id

    def run(self) -> Stored:
        """Raises HostError if nothing could be stored.

        A dump is an addition to the consistent copy, and stands in where that cannot be made.
        """
        try:
            for container_id, command in self.dump_commands.items():
                self.engine.run_in(container_id, command, DUMP_TIMEOUT_S)
        except HostError as error:
            return replace(self._as_consistent_as_possible(), dump_error=error.cause)
        stored = self._as_consistent_as_possible()
        if stored.consistency == CONSISTENT or not (self.dump_commands and stored.is_whole):
            return stored
        self.restic.add_tag(DUMP, [each.snapshot_id for each in stored.results.values()])
        return replace(stored, consistency=DUMP, remark="")

    def _as_consistent_as_possible(self) -> Stored:
        in_place = None
        if not self._is_busy():
            in_place = self._in_place()
            if in_place.consistency == CONSISTENT:
                return in_place
        copier = Copier(self.host, self.engine, self.max_pause_s)
        try:
            copy = copier.copy(self.sources, self.writer_ids)
            stored = self._store(copy.paths, CONSISTENT)
            if not stored.is_whole:
                raise HostError("run", "restic backup", "it could not read all files of the copy")
            return replace(stored, paused_s=copy.paused_s)
        except NoConsistentCopy as reason:
            remark = f"it is not consistent, because {reason}"
        finally:
            remove_copies(self.host)
        stored = in_place or self._in_place()
        return stored if stored.consistency == CONSISTENT else replace(stored, remark=remark)

    def _is_busy(self) -> bool:
        since = self.host.clock.now() - QUIET_S
        return bool(self.writer_ids and _changes_while_copying(self.sources, since))

    def _in_place(self) -> Stored:
        """Store the volumes themselves. That is consistent if nothing has changed meanwhile."""
        since = _watch_writers(self.host, self.sources)
        stored = self._store(self.sources, "inconsistent")
        if not stored.is_whole or _changes_while_copying(self.sources, since):
            return stored
        self.restic.add_tag(CONSISTENT, [each.snapshot_id for each in stored.results.values()])
        return replace(stored, consistency=CONSISTENT)

    def _store(self, paths: Mapping[str, Path], consistency: Consistency) -> Stored:
        now, node = self.host.clock.now(), self.host.network.hostname()
        results = {}
        is_whole = True
        for name, path in paths.items():
            backup = replace(
                self.described[name],
                size=directories.content_size(path),
                consistency=consistency,
                stored_with=tuple(other for other in paths if other != name),
            )
            tags, parent_id = storage.volume_tags(backup), self.parent_ids.get(name, "")
            results[name], was_read = self.restic.back_up(path, node, now, tags, parent_id)
            is_whole &= was_read
        return Stored(now, results, consistency, is_whole)


# -- Copies volumes that are being written to, as they are at one instant.
#
# They are copied while their containers run. These are paused only while the files that have
# changed meanwhile are copied again. A database opens from such a copy as it does after a power
# cut.

MIN_FREE_BYTES = GIB  # what a copy or a restore leaves to the services
COPY_TIMEOUT_S = 12 * 3600.0  # while the containers run
TIMESTAMP_STEP_S = 1.0  # the coarsest that file systems have
PAUSE_RETRIES_S = 3.0  # the group's other containers may be paused meanwhile
SCANS_IN_PAUSE = 4  # one before and one after rsync, which scans both sides
COPIES_DIRECTORY = "nodeagent-volume-copies"  # in the Engine's data-root


class NoConsistentCopy(Exception):
    """The text says why, and completes "it is not consistent, because …"."""


@frozen_dataclass
class Copy:
    """The copies of a group of volumes."""

    paths: Mapping[str, Path]  # by the volume's name
    paused_s: float


def remove_copies(host: Host) -> None:
    host.files.remove_tree(swarm_mode.data_root(host) / COPIES_DIRECTORY)


def _watch_writers(host: Host, sources: Mapping[str, Path]) -> float:
    """Return a time from which `changes` finds every write that is made from now on."""
    since = host.clock.now() - TIMESTAMP_STEP_S
    for source in sources.values():
        directories.flush(source)
    return since


def _changes_while_copying(
    sources: Mapping[str, Path], since: float
) -> dict[str, frozenset[ChangedFile]]:
    """Return the changed files of those volumes that have any."""
    found = {name: directories.changes_since(source, since) for name, source in sources.items()}
    return {name: files for name, files in found.items() if files}


@frozen_dataclass
class Copier:
    """Makes the copies; the caller removes them."""

    host: Host
    engine: VolumeEngine
    max_pause_s: int

    def copy(self, sources: Mapping[str, Path], writer_ids: Sequence[str]) -> Copy:
        """Raises NoConsistentCopy; no container is paused afterwards."""
        if not self.max_pause_s:
            raise NoConsistentCopy("backups.volumes.max_pause is never")
        top = swarm_mode.data_root(self.host) / COPIES_DIRECTORY
        targets = {name: top / str(number) for number, name in enumerate(sources)}
        try:
            self.host.files.make_private_directory(top)
            since = self._copy_while_running(sources, targets, top)
            paused_s = self._copy_changes(sources, targets, since, writer_ids)
        except HostError as error:
            raise NoConsistentCopy(f"nodeagent {error}") from error
        return Copy({name: targets[name] / sources[name].name for name in sources}, paused_s)

    def _copy_while_running(
        self, sources: Mapping[str, Path], targets: Mapping[str, Path], top: Path
    ) -> float:
        """Return the time since which files may differ. A pause that is in vain is not begun."""
        clock = self.host.clock
        began = clock.monotonic()
        size = sum(map(directories.size, sources.values()))
        scan_s = clock.monotonic() - began
        missing = size + MIN_FREE_BYTES - self.host.files.free_bytes(top)
        if missing > 0:
            raise NoConsistentCopy(f"a copy needs {format_size(missing)} more in {top.parent}")
        since = _watch_writers(self.host, sources)
        began = clock.monotonic()
        for name, source in sources.items():
            directories.copy(source, targets[name], (), COPY_TIMEOUT_S)
        copy_s = clock.monotonic() - began
        changed_size = sum(
            file.size for files in _changes_while_copying(sources, since).values() for file in files
        )
        expected_s = copy_s * min(changed_size / max(size, 1), 1) + SCANS_IN_PAUSE * scan_s
        if expected_s > self.max_pause_s:
            raise NoConsistentCopy(
                f"a copy needs a pause of {expected_s:.0f} s, more than backups.volumes.max_pause"
            )
        return since

    def _copy_changes(
        self,
        sources: Mapping[str, Path],
        targets: Mapping[str, Path],
        since: float,
        writer_ids: Sequence[str],
    ) -> float:
        """Return how long the pause has lasted.

        The files themselves show whether it has held: it may have ended, and a new task or a
        program outside of any container may write.
        """
        clock = self.host.clock
        with self._unpause_timer(writer_ids):
            began = clock.monotonic()
            try:
                self._pause(writer_ids)
                before = _changes_while_copying(sources, since)
                for name, files in before.items():
                    left_s = max(began + self.max_pause_s - clock.monotonic(), 0)
                    directories.copy(sources[name], targets[name], files, left_s)
                after = _changes_while_copying(sources, since)
            finally:
                self.engine.unpause(writer_ids)
            paused_s = clock.monotonic() - began
        if after != before:
            raise NoConsistentCopy("it was written to while its containers were paused")
        return paused_s if writer_ids else 0.0

    def _pause(self, container_ids: Sequence[str]) -> None:
        """With cgroup v1, runc can fail to freeze a busy container, and leaves the retry to us.

        See opencontainers/runc#4388. The last try begins well before the timer unpauses them.
        """
        timeout_s = min(PAUSE_RETRIES_S, self.max_pause_s / 2)
        for _ in polling.attempts(self.host.clock, interval_s=0.1, timeout_s=timeout_s):
            try:
                self.engine.pause(container_ids)
            except HostError as error:
                failure = error
            else:
                return
        raise failure

    @contextlib.contextmanager
    def _unpause_timer(self, container_ids: Sequence[str]) -> Iterator[None]:
        """Have systemd unpause the containers after the limit, whatever becomes of this process.

        After an error the timer stays, since that may have kept them from being unpaused.
        """
        unit = f"{paths.UNPAUSE_UNIT_PREFIX}{secrets.token_hex(4)}"
        options = (
            f"--unit={unit}",
            "--description=nodeagent: unpause the containers of a backup",
            f"--on-active={self.max_pause_s}",
            "--timer-property=AccuracySec=100ms",
        )
        command = (str(paths.LAUNCHER), "unpause-containers", *container_ids)
        retries = ("Restart=on-failure", "RestartSec=5")
        line = subprocesses.systemd_run_command(*command, options=options, properties=retries)
        self.host.systemd.execute(*line)
        yield
        with contextlib.suppress(HostError):  # it has run
            self.host.systemd.stop(f"{unit}.timer")


# -- A node's part of a restore: downloads its volumes beside their places, and exchanges them.
#
# Nothing is exchanged before all is downloaded. Then all places are blocked, and only then does
# each get its new directory. So a container has either all of the old files or all of the new ones,
# also after a power cut, and the old ones are kept. After a kill, the inode of a volume's directory
# shows whether its exchange has happened.

_VOLUME_NAME = re.compile(r"[a-zA-Z0-9][\w.-]+", re.ASCII)  # moby daemon/names
_BY_HAND = "restore it with restic itself"


class DamagedBackup(HostError):
    """The storage answers, but a backup cannot be restored from it."""


@dataclass
class NodeRestore:
    """The work on one restore. `save` makes the result so far durable; methods raise HostError."""

    host: Host
    engine: VolumeEngine
    id: str
    result: RestoreResult
    save: Callable[[RestoreResult], None]

    def download(self, granted: GrantedRestore, restic: Restic) -> None:
        """Download the volumes; those that a killed job has finished stay as they are."""
        wanted = [(volume, volume.backup) for volume in granted.volumes if volume.backup]
        places = {volume.name: self._find_place(volume) for volume, _ in wanted}
        if granted.keeps_existing and all(_is_of(backup, places[v.name]) for v, backup in wanted):
            lines = [f"{name} is still there, and is newer than its backup" for name in places]
            self._record(state="done", message="\n".join(lines))
            return
        restic.try_reading()
        for volume, backup in wanted:
            download = self.result.downloads.get(volume.name)
            if download is None or not download.inode:
                self._download(volume.name, backup, places[volume.name], restic)
        self._record(state="downloaded")

    def _find_place(self, volume: WantedVolume) -> Path:
        name, mount = volume.name, Mount(volume.mount)
        if local_volumes.is_bind(name):
            path = local_volumes.place_of(Path(name))
        elif _VOLUME_NAME.fullmatch(name):
            existing = self.engine.volumes_by_name().get(name)
            if existing and not mount.volume_labels.items() <= existing.labels.items():
                self._create_again_if_blocked(name, mount, existing.path)
            existing = self.engine.create_volume(name, mount) if existing is None else existing
            if existing.is_device:
                raise HostError("restore", name, "it is a device", _BY_HAND)
            path = local_volumes.place_of(existing.path)
        else:
            raise HostError("restore", repr(name), "it is no name of a volume")
        if directories.is_mount_point(path):
            raise HostError("restore", path, "it is a mount point", _BY_HAND)
        return path

    def _create_again_if_blocked(self, name: str, mount: Mount, path: Path) -> None:
        """A blocked volume has only those of its labels that all workers may read."""
        with local_volumes.exchange_lock(self.host):
            others = set(self.host.files.names(path.parent)) - {path.name}
            if local_volumes.is_blocked(path) and others == {
                path.name + local_volumes.EMPTY_SUFFIX
            }:
                self.engine.remove_volume(name)
                self.engine.create_volume(name, mount)
                local_volumes.block_if_empty(self.host, path)

    def _download(self, name: str, backup: VolumeBackup, place: Path, restic: Restic) -> None:
        files, download = self.host.files, self._beside(place, "download")
        self._record(downloads={**self.result.downloads, name: Download(str(place), 0, "")})
        files.remove_tree(download)
        is_sparse = restic.keeps_holes()
        size = backup.size if is_sparse and backup.size >= 0 else restic.size(backup.snapshot_id)
        missing = size + MIN_FREE_BYTES - files.free_bytes(download)
        if missing > 0:
            cause = f"it needs {format_size(missing)} more in {download.parent}"
            raise HostError("restore", name, cause)
        files.make_private_directory(download)
        try:
            restic.restore(backup.snapshot_id, download, is_sparse=is_sparse)
        except CommandFailed as error:
            restic.try_reading()  # which raises if the storage is the cause
            is_full = files.free_bytes(download) < MIN_FREE_BYTES
            raise (HostError if is_full else DamagedBackup)("restore", name, error.cause) from error
        stored = [download / each for each in files.names(download)]
        if len(stored) != 1 or not directories.is_plain(stored[0]):
            raise DamagedBackup("restore", name, "its snapshot is not that of one volume")
        directories.flush(download)
        line = f"{name} is back, as it was on {format_time(backup.taken_at)}"
        if backup.consistency != "consistent":
            line += f"; that backup {consequence(backup)}"
        done = Download(str(place), directories.inode(stored[0]), line)
        self._record(downloads={**self.result.downloads, name: done})

    def exchange(self) -> dict[str, str]:
        """Put the downloads in their places; return `VolumeBackup.created` of each, by name."""
        if self.result.state != "exchanging":
            self._record(state="exchanging", exchanged_at=self.host.clock.now())
        downloads = self.result.downloads
        places = {name: Path(download.place) for name, download in downloads.items()}
        with local_volumes.exchange_lock(self.host):
            left = [
                name for name in places if directories.inode(places[name]) != downloads[name].inode
            ]
            new = {name: self._downloaded(name, places[name]) for name in left}
            for name in left:
                self._set_aside(places[name])
            for name in left:
                directories.exchange(new[name], places[name])
        for name in places:  # a container keeps the directory that it has mounted
            for container in local_volumes.users(name, self.engine.containers()):
                self.engine.restart(container)
        lines = [self._clean_up(places[name], downloads[name].line) for name in places]
        self.result = replace(self.result, message="\n".join(lines))
        return {name: directories.created(place) for name, place in places.items()}

    def _downloaded(self, name: str, place: Path) -> Path:
        download = self._beside(place, "download")
        names = self.host.files.names(download)
        if not names:
            raise HostError("restore", name, "its download was removed")
        return download / names[0]

    def _set_aside(self, place: Path) -> None:
        if not local_volumes.is_blocked(place):
            host, aside = self.host, self._beside(place, "before-restore")
            host.files.make_private_directory(aside)
            host.files.move(place, aside / place.name)
            local_volumes.block_volume(host, place)

    def _clean_up(self, place: Path, line: str) -> str:
        """Return the line for the owner."""
        files, aside = self.host.files, self._beside(place, "before-restore")
        files.remove_tree(self._beside(place, "download"))
        if files.exists(aside / place.name) and not directories.is_empty(aside / place.name):
            return f"{line}. What it had before is in {aside / place.name}"
        files.remove_tree(aside)
        return line

    def discard(self) -> None:
        """Remove the downloads."""
        for download in self.result.downloads.values():
            self.host.files.remove_tree(self._beside(Path(download.place), "download"))

    def _beside(self, place: Path, purpose: str) -> Path:
        return place.with_name(f"{place.name}.{purpose}-{self.id}")

    def _record(self, **values: Any) -> None:
        self.result = replace(self.result, **values)
        self.save(self.result)


def _is_of(backup: VolumeBackup, place: Path) -> bool:
    """Whether a directory is the one that was backed up, and has not been emptied."""
    if not directories.is_plain(place) or directories.is_empty(place):
        return False
    created = directories.created(place)
    return created == backup.created if backup.created else float(created) < backup.taken_at + 1

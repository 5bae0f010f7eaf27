"""Backs up one group of volumes with as little disruption to its containers as possible.

Idle volumes are backed up in place. Volumes that are being written to are first copied while their
containers run, and the containers are paused only while the files that changed in the meantime are
copied again. The snapshot of that copy is crash-consistent: a database recovers from it as it does
after a power cut.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace
from pathlib import Path

from nodeagent.agent.steps import swarm_mode
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import GIB, format_size
from nodeagent.machine import polling
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.restic import BackupResult, Restic
from nodeagent.shared.backups.storage import CONSISTENT, DUMP, volume_tags
from nodeagent.shared.records.volume_records import Consistency, VolumeBackup

QUIET_S = 60.0  # volumes that were idle for this long are first backed up in place
DUMP_TIMEOUT_S = 3600.0
MIN_FREE_BYTES = GIB  # the disk space that a copy or a restore leaves free
COPY_TIMEOUT_S = 12 * 3600.0  # while the containers run
TIMESTAMP_STEP_S = 1.0  # the coarsest timestamp resolution of any file system
PAUSE_RETRIES_S = 3.0  # the group's other containers may be paused meanwhile
SCANS_IN_PAUSE = 4  # one before and one after rsync, which scans both sides
COPIES_DIRECTORY = "nodeagent-volume-copies"  # in the Engine's data-root


class NoConsistentCopy(Exception):
    """No consistent copy is possible. The text completes "it is not consistent, because …"."""


@frozen_dataclass
class Stored:
    """The snapshots that one backup of a group has created."""

    taken_at: float
    results: Mapping[str, BackupResult]  # by the volume's name
    consistency: Consistency
    is_whole: bool  # restic could read all files
    paused_s: float = 0.0
    remark: str = ""
    dump_error: str = ""


@frozen_dataclass
class Copy:
    """The copies of a group of volumes."""

    paths: Mapping[str, Path]  # by the volume's name
    paused_s: float


@frozen_dataclass
class GroupBackup:
    """One backup of a group of volumes, whose directories are `sources`."""

    host: Host
    engine: VolumeEngine
    restic: Restic
    max_pause_s: int
    sources: Mapping[str, Path]
    # For each volume: the metadata of its new snapshot, and its last consistent snapshot.
    described: Mapping[str, VolumeBackup]
    parent_ids: Mapping[str, str]
    writer_ids: tuple[str, ...]
    dump_commands: Mapping[str, str] = field(repr=False)  # by the container's id

    def run(self) -> Stored:
        """Run the dump commands and take the snapshots; raises HostError if nothing was stored.

        A dump supplements the consistent copy, and substitutes for it if that copy cannot be made.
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

    def at_rest(self) -> Stored:
        """Back up volumes that no container uses; raises HostError if they change anyway."""
        since = watch_writers(self.host, self.sources)
        before = _changed_files(self.sources, since)
        stored = self.store(self.sources, CONSISTENT)
        if stored.is_whole and _changed_files(self.sources, since) == before:
            return stored
        with contextlib.suppress(HostError):  # they are tagged as consistent
            self.restic.forget([each.snapshot_id for each in stored.results.values()])
        cause = "a program outside of Docker writes to it"
        names = ", ".join(self.sources)
        raise HostError("back up", names, cause if stored.is_whole else "a file cannot be read")

    def _as_consistent_as_possible(self) -> Stored:
        in_place = None
        if not self._is_busy():
            in_place = self._in_place()
            if in_place.consistency == CONSISTENT:
                return in_place
        copier = Copier(self.host, self.engine, self.max_pause_s)
        try:
            copy = copier.copy(self.sources, self.writer_ids)
            stored = self.store(copy.paths, CONSISTENT)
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
        return bool(self.writer_ids and _changed_files(self.sources, since))

    def _in_place(self) -> Stored:
        """Back up the volumes without a copy. That is consistent if nothing changed meanwhile."""
        since = watch_writers(self.host, self.sources)
        stored = self.store(self.sources, "inconsistent")
        if not stored.is_whole or _changed_files(self.sources, since):
            return stored
        self.restic.add_tag(CONSISTENT, [each.snapshot_id for each in stored.results.values()])
        return replace(stored, consistency=CONSISTENT)

    def store(self, paths: Mapping[str, Path], consistency: Consistency) -> Stored:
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
            tags, parent_id = volume_tags(backup), self.parent_ids.get(name, "")
            results[name], was_read = self.restic.back_up(path, node, now, tags, parent_id)
            is_whole &= was_read
        return Stored(now, results, consistency, is_whole)


# -- Consistent copies


@frozen_dataclass
class Copier:
    """Makes point-in-time copies of volumes that are in use. The caller removes the copies."""

    host: Host
    engine: VolumeEngine
    max_pause_s: int

    def copy(self, sources: Mapping[str, Path], writer_ids: Sequence[str]) -> Copy:
        """Copy the volumes, or raise NoConsistentCopy. No container stays paused afterwards."""
        if not self.max_pause_s:
            raise NoConsistentCopy("backups.volumes.max_pause is never")
        top = swarm_mode.data_root(self.host) / COPIES_DIRECTORY
        distinct = {str(path): path for path in sources.values()}  # one may have two names
        targets = {key: top / str(number) for number, key in enumerate(distinct)}
        try:
            self.host.files.make_private_directory(top)
            since = self._copy_while_running(distinct, targets, top)
            paused_s = self._copy_changes(distinct, targets, since, writer_ids)
        except HostError as error:
            raise NoConsistentCopy(f"nodeagent {error}") from error
        return Copy({name: targets[str(it)] / it.name for name, it in sources.items()}, paused_s)

    def _copy_while_running(
        self, sources: Mapping[str, Path], targets: Mapping[str, Path], top: Path
    ) -> float:
        """Make the first copy, and return the time since which files may differ from it.

        Raises NoConsistentCopy if the pause is expected to exceed its limit, so that no container
        is paused in vain.
        """
        clock = self.host.clock
        began = clock.monotonic()
        size = sum(map(directories.size, sources.values()))
        scan_s = clock.monotonic() - began
        missing = size + MIN_FREE_BYTES - self.host.files.free_bytes(top)
        if missing > 0:
            raise NoConsistentCopy(f"a copy needs {format_size(missing)} more in {top.parent}")
        since = watch_writers(self.host, sources)
        began = clock.monotonic()
        for name, source in sources.items():
            directories.copy(source, targets[name], (), COPY_TIMEOUT_S)
        copy_s = clock.monotonic() - began
        changed_size = sum(
            file.size for files in _changed_files(sources, since).values() for file in files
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
        """Pause the writers, copy the changed files again, and return the length of the pause.

        Only the files themselves show whether writes really stopped: the pause may have ended
        early, and a new task or a program outside any container may write.
        """
        clock = self.host.clock
        with self._unpause_timer(writer_ids):
            began = clock.monotonic()
            try:
                self._pause(writer_ids)
                before = _changed_files(sources, since)
                for name, files in before.items():
                    left_s = max(began + self.max_pause_s - clock.monotonic(), 0)
                    directories.copy(sources[name], targets[name], files, left_s)
                after = _changed_files(sources, since)
            finally:
                self.engine.unpause(writer_ids)
            paused_s = clock.monotonic() - began
        if after != before:
            raise NoConsistentCopy("it was written to while its containers were paused")
        return paused_s if writer_ids else 0.0

    def _pause(self, container_ids: Sequence[str]) -> None:
        """Pause the containers, with retries: on cgroup v1, runc can fail to freeze a busy one.

        See opencontainers/runc#4388. The last attempt starts well before the timer unpauses them.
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
        """Start a systemd timer that unpauses the containers, even if this process is killed.

        After an error the timer keeps running, because the containers may still be paused.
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
        with contextlib.suppress(HostError):  # the timer has already fired
            self.host.systemd.stop(f"{unit}.timer")


def remove_copies(host: Host) -> None:
    host.files.remove_tree(swarm_mode.data_root(host) / COPIES_DIRECTORY)


def watch_writers(host: Host, sources: Mapping[str, Path]) -> float:
    """Return a time for which `directories.changes_since` finds every write from now on."""
    since = host.clock.now() - TIMESTAMP_STEP_S
    for source in sources.values():
        directories.flush(source)
    return since


def _changed_files(
    sources: Mapping[str, Path], since: float
) -> dict[str, frozenset[directories.ChangedFile]]:
    """Return the files that have changed since a time, for each volume that has any."""
    found = {name: directories.changes_since(source, since) for name, source in sources.items()}
    return {name: files for name, files in found.items() if files}

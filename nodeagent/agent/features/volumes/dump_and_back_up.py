"""Backs up one group of volumes, in the way that disturbs its containers least."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field, replace
from pathlib import Path

from nodeagent.agent.features.volumes import consistent_copy
from nodeagent.agent.features.volumes.consistent_copy import Copier, NoConsistentCopy
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.restic import BackupResult, Restic
from nodeagent.shared.backups import storage
from nodeagent.shared.backups.storage import CONSISTENT, DUMP
from nodeagent.shared.records.volume_records import Consistency, VolumeBackup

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
            consistent_copy.remove_copies(self.host)
        stored = in_place or self._in_place()
        return stored if stored.consistency == CONSISTENT else replace(stored, remark=remark)

    def _is_busy(self) -> bool:
        since = self.host.clock.now() - QUIET_S
        return bool(self.writer_ids and consistent_copy.changes(self.sources, since))

    def _in_place(self) -> Stored:
        """Store the volumes themselves. That is consistent if nothing has changed meanwhile."""
        since = consistent_copy.watch(self.host, self.sources)
        stored = self._store(self.sources, "inconsistent")
        if not stored.is_whole or consistent_copy.changes(self.sources, since):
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

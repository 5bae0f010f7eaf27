"""Copies volumes that are being written to, as they are at one instant.

They are copied while their containers run. These are paused only while the files that have changed
meanwhile are copied again. A database opens from such a copy as it does after a power cut.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from nodeagent.agent.steps.swarm import native_or_classic
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import GIB, format_size
from nodeagent.machine.process import subprocesses
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import VolumeEngine
from nodeagent.machine.volumes.directories import ChangedFile

MIN_FREE_BYTES = GIB  # what a copy or a restore leaves to the services
COPY_TIMEOUT_S = 12 * 3600.0  # while the containers run
TIMESTAMP_STEP_S = 1.0  # the coarsest that file systems have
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
    host.files.remove_tree(native_or_classic.data_root(host) / COPIES_DIRECTORY)


def watch(host: Host, sources: Mapping[str, Path]) -> float:
    """Return a time from which `changes` finds every write that is made from now on."""
    since = host.clock.now() - TIMESTAMP_STEP_S
    for source in sources.values():
        directories.flush(source)
    return since


def changes(sources: Mapping[str, Path], since: float) -> dict[str, frozenset[ChangedFile]]:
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
        top = native_or_classic.data_root(self.host) / COPIES_DIRECTORY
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
        since = watch(self.host, sources)
        began = clock.monotonic()
        for name, source in sources.items():
            directories.copy(source, targets[name], (), COPY_TIMEOUT_S)
        copy_s = clock.monotonic() - began
        changed_size = sum(
            file.size for files in changes(sources, since).values() for file in files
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
                self.engine.pause(writer_ids)
                before = changes(sources, since)
                for name, files in before.items():
                    left_s = max(began + self.max_pause_s - clock.monotonic(), 0)
                    directories.copy(sources[name], targets[name], files, left_s)
                after = changes(sources, since)
            finally:
                self.engine.unpause(writer_ids)
            paused_s = clock.monotonic() - began
        if after != before:
            raise NoConsistentCopy("it was written to while its containers were paused")
        return paused_s if writer_ids else 0.0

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

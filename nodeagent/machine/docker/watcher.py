"""Watches the files in which the user's Engine stores the state of its containers.

containers.py explains what is read from them, and why. The kernel reports each new file
(inotify(7)), so no work is done while nothing changes.

A container's health is in its file only up to Engine 24. So the Engine is also queried, as long as
there is a container with a HEALTHCHECK.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING

from inotify_simple import Event, INotify, flags

from nodeagent.core import paths
from nodeagent.machine.docker.client import EngineSocket
from nodeagent.machine.docker.containers import (
    CONFIG_FILE,
    ContainersCallback,
    RunningContainer,
    containers_directories,
    parse_container,
)
from nodeagent.machine.model import JsonObject
from nodeagent.machine.network.api_errors import REQUEST_ERRORS

if TYPE_CHECKING:
    from nodeagent.machine.docker.sdk import EngineClient

log = logging.getLogger(__name__)

RETRY_S = 5.0  # until the Engine has a directory for containers
# How often to check whether the data-root has moved, and whether containers have exited while no
# Engine was running to record that.
RESCAN_INTERVAL_S = 60.0
HEALTH_INTERVAL_S = 1.0  # between two queries for the healthy containers
TIMEOUT_S = 2.0  # of such a query; changes of other containers are not reported meanwhile

Running = tuple[RunningContainer, ...]

_ENGINE = EngineSocket(paths.ENGINE_SOCKET)


def healthy_container_ids() -> frozenset[str] | None:
    """Return the ids of the healthy containers; None if the Engine does not respond.

    Call it only while the Engine is running: a connection to its socket would start it.
    """
    try:
        with _ENGINE.client(TIMEOUT_S) as client:
            containers = client.containers(filters={"health": ["healthy", "unhealthy"]})
            return frozenset(each["Id"] for each in containers if _is_healthy(client, each))
    except (*REQUEST_ERRORS, TypeError, KeyError) as error:
        log.debug("healthy containers: %r", error)
        return None


def _is_healthy(client: EngineClient, listed: JsonObject) -> bool:
    """A pause makes a container unhealthy until its next check, although no check has failed."""
    if listed["Status"].endswith("(healthy)"):
        return True
    health = client.inspect_container(listed["Id"])["State"]["Health"]
    return not health["FailingStreak"] and any(not each["ExitCode"] for each in health["Log"] or ())


class ContainerWatcher:
    """Implements `Containers`."""

    def __init__(
        self,
        data_root: Callable[[], Path],
        query_healthy: Callable[[], frozenset[str] | None] = lambda: None,
    ) -> None:
        """`data_root` is called repeatedly, because the operator may move that directory.

        `query_healthy` is called only while there are containers with a HEALTHCHECK.
        """
        self._data_root = data_root
        self._query_healthy = query_healthy
        self._healthy: frozenset[str] | None = None  # the Engine's last response
        self._next_query_at = 0.0

    def watch(self, report: ContainersCallback, stop: threading.Event) -> None:
        while not stop.is_set():
            directories = containers_directories(self._data_root())
            try:
                with INotify() as inotify:
                    files = _ContainerFiles(directories, inotify)
                    self._report_changes(files, inotify, directories, report, stop)
            except OSError as error:
                log.debug("containers: %s", error)
            if not directories:
                stop.wait(RETRY_S)

    def _report_changes(
        self,
        files: _ContainerFiles,
        inotify: INotify,
        directories: Sequence[Path],
        report: ContainersCallback,
        stop: threading.Event,
    ) -> None:
        """Report each change, until the data-root has moved."""
        reported: Running | None = None
        while not stop.is_set():
            running = self._with_health(files.containers)
            if running != reported:
                report(running)
                reported = running
            if not directories:
                return
            has_health = any(container.health for container in running)
            events = inotify.read(
                timeout=(HEALTH_INTERVAL_S if has_health else RESCAN_INTERVAL_S) * 1000
            )
            files.handle_events(events)
            if not events and directories != containers_directories(self._data_root()):
                return

    def _with_health(self, running: Running) -> Running:
        """Return the containers with the health status that the Engine last reported, if any."""
        if not any(container.health for container in running):
            return running
        if monotonic() >= self._next_query_at:
            healthy = self._query_healthy()
            self._healthy = self._healthy if healthy is None else healthy
            self._next_query_at = monotonic() + HEALTH_INTERVAL_S
        if self._healthy is None:
            return running
        return tuple(_apply_health(container, self._healthy) for container in running)

    def watch_swarm(self, wake: Callable[[], None], stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                with INotify() as inotify:
                    _watch_raft_log(self._data_root(), inotify, wake, stop)
            except OSError:
                wake()
                stop.wait(RESCAN_INTERVAL_S)


def _watch_raft_log(
    data_root: Path, inotify: INotify, wake: Callable[[], None], stop: threading.Event
) -> None:
    """Call `wake` for each write to the Raft log, until its directory is created or removed.

    Until the Engine is a manager, the nearest existing parent directory is watched. Raises OSError.
    """
    wal_directory = data_root / "swarm/raft/wal-v3-encrypted"
    nearest = next(path for path in (wal_directory, *wal_directory.parents) if path.is_dir())
    if nearest != wal_directory:
        inotify.add_watch(nearest, flags.CREATE | flags.MOVED_TO | flags.ONLYDIR)
        next_directory = nearest / wal_directory.relative_to(nearest).parts[0]
        if not next_directory.is_dir():  # it may have been created before the watch began
            inotify.read(timeout=RESCAN_INTERVAL_S * 1000, read_delay=100)
        wake()
        return
    inotify.add_watch(wal_directory, flags.MODIFY | flags.CREATE | flags.MOVE_SELF | flags.ONLYDIR)
    while not stop.is_set():
        events = inotify.read(timeout=RESCAN_INTERVAL_S * 1000)
        wake()
        if any(event.mask & (flags.IGNORED | flags.MOVE_SELF) for event in events):
            return  # the Engine has left its Swarm


def _apply_health(container: RunningContainer, healthy: frozenset[str]) -> RunningContainer:
    """Return a container with its health, which its file may show as "starting" for ever."""
    if not container.health:
        return container
    if container.id in healthy:
        return replace(container, health="healthy")
    return replace(container, health="unhealthy") if container.health == "healthy" else container


class _ContainerFiles:
    """The running containers according to their files, and the inotify watches on the files."""

    def __init__(self, directories: Sequence[Path], inotify: INotify) -> None:
        """Raises OSError if a directory no longer exists."""
        self._inotify = inotify
        self._running: dict[Path, RunningContainer] = {}  # by the container's directory
        self._parent_directories: dict[int, Path] = {}  # `directories`, by watch descriptor
        self._container_directories: dict[int, Path] = {}  # each container's directory, likewise
        for parent in directories:
            descriptor = inotify.add_watch(parent, flags.CREATE | flags.MOVED_TO | flags.ONLYDIR)
            self._parent_directories[descriptor] = parent
            for path in parent.iterdir():
                self._watch_container(path)

    @property
    def containers(self) -> tuple[RunningContainer, ...]:
        return tuple(self._running.values())

    def handle_events(self, events: Sequence[Event]) -> None:
        """Read the files that have changed; without events, drop the containers that have exited.

        Raises OSError if events were lost or a directory is gone, so that the caller starts over.
        """
        changed = {}  # an ordered set: a file can be written many times in a burst
        for event in events:
            if event.mask & flags.Q_OVERFLOW:
                raise OSError("the inotify queue has overflowed")
            if event.wd in self._parent_directories:
                if event.mask & flags.IGNORED:
                    raise OSError(f"{self._parent_directories[event.wd]} has gone")
                self._watch_container(self._parent_directories[event.wd] / event.name)
            elif event.mask & flags.IGNORED:  # the container was removed
                directory = self._container_directories.pop(event.wd, None)
                if directory is not None:
                    self._running.pop(directory, None)
            elif event.name == CONFIG_FILE and event.wd in self._container_directories:
                changed[self._container_directories[event.wd]] = True
        for directory in changed:
            self._read_container(directory)
        if not events:
            self._running = {
                directory: container
                for directory, container in self._running.items()
                if _has_process(container)
            }

    def _watch_container(self, directory: Path) -> None:
        """Watch a container's directory, which may already contain a file or be deleted."""
        with contextlib.suppress(OSError):
            descriptor = self._inotify.add_watch(directory, flags.MOVED_TO | flags.ONLYDIR)
            self._container_directories[descriptor] = directory
            self._read_container(directory)

    def _read_container(self, directory: Path) -> None:
        container = None
        try:
            text = (directory / CONFIG_FILE).read_text("utf-8")
            container = parse_container(text)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            log.debug("%s: %r", directory, error)
        if container is not None and _has_process(container):
            self._running[directory] = container
        else:
            self._running.pop(directory, None)


def _has_process(container: RunningContainer) -> bool:
    """Whether its process exists. After a power cut its file is stale until the Engine starts."""
    try:
        cgroups = Path(f"/proc/{container.pid}/cgroup").read_text("utf-8")
    except OSError:
        return False
    return container.id in cgroups

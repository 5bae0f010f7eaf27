"""The files that the user's Engine keeps of its containers, watched.

machine/published_containers.py says what is read in them, and why they are read at all. The kernel tells
which file is new (inotify(7)), so nothing is done while nothing changes.

Whether a container is healthy stands there only up to Engine 24. So the Engine is asked as well, as
long as there is a container with a HEALTHCHECK.
"""

from __future__ import annotations

import contextlib
import http.client
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from time import monotonic

from inotify_simple import Event, INotify, flags

from nodeagent import paths
from nodeagent.machine.adapters.engine_client import EngineClient, EngineRefusedError
from nodeagent.machine.published_containers import FILE, RunningContainer, Tell, read

log = logging.getLogger(__name__)

RETRY_S = 5.0  # until the Engine has a directory for containers
# How often to look whether the data-root has moved, and whether containers have ended that no
# Engine was there to note.
LOOK_S = 60.0
HEALTH_S = 1.0  # between questions who is healthy
TIMEOUT_S = 2.0  # of such a question: others wait for their news meanwhile

Running = tuple[RunningContainer, ...]


def healthy_containers() -> frozenset[str] | None:
    """Return the ids of those that are healthy; None if the Engine does not say.

    It may only be asked while it is up, for its socket would start it.
    """
    client = EngineClient(paths.ENGINE_SOCKET, TIMEOUT_S)
    try:
        containers = client.get("containers/json", filters='{"health": ["healthy"]}')
        return frozenset(container["Id"] for container in containers)
    except (OSError, http.client.HTTPException, EngineRefusedError, ValueError, TypeError) as error:
        log.debug("healthy containers: %r", error)
        return None


class EngineFiles:
    """Fulfils `Containers`."""

    def __init__(
        self,
        data_root: Callable[[], Path],
        ask_healthy: Callable[[], frozenset[str] | None] = lambda: None,
    ) -> None:
        """`data_root` is asked again and again, for the owner may move it.

        `ask_healthy` is called only while there are containers with a HEALTHCHECK.
        """
        self._data_root = data_root
        self._ask_healthy = ask_healthy
        self._healthy: frozenset[str] | None = None  # what the Engine has said last
        self._ask_at = 0.0

    def watch(self, tell: Tell, stop: threading.Event) -> None:
        while not stop.is_set():
            directories = _directories(self._data_root())
            try:
                with INotify() as inotify:
                    watch = _Watch(directories, inotify)
                    self._follow(watch, inotify, directories, tell, stop)
            except OSError as error:
                log.debug("containers: %s", error)
            if not directories:
                stop.wait(RETRY_S)

    def _follow(
        self,
        watch: _Watch,
        inotify: INotify,
        directories: Sequence[Path],
        tell: Tell,
        stop: threading.Event,
    ) -> None:
        """Tell of each change, until the data-root has moved."""
        told: Running | None = None
        while not stop.is_set():
            running = self._with_health(watch.containers)
            if running != told:
                tell(running)
                told = running
            if not directories:
                return
            has_health = any(container.health for container in running)
            events = inotify.read(timeout=(HEALTH_S if has_health else LOOK_S) * 1000)
            watch.take(events)
            if not events and directories != _directories(self._data_root()):
                return

    def _with_health(self, running: Running) -> Running:
        """Return the containers with what the Engine says of their health, as far as it does."""
        if not any(container.health for container in running):
            return running
        if monotonic() >= self._ask_at:
            healthy = self._ask_healthy()
            self._healthy = self._healthy if healthy is None else healthy
            self._ask_at = monotonic() + HEALTH_S
        if self._healthy is None:
            return running
        return tuple(_judge(container, self._healthy) for container in running)

    def watch_swarm(self, wake: Callable[[], None], stop: threading.Event) -> None:
        while not stop.is_set():
            logs = self._data_root() / "swarm/raft/wal-v3-encrypted"
            with contextlib.suppress(OSError), INotify() as inotify:
                inotify.add_watch(logs, flags.MODIFY | flags.CREATE | flags.ONLYDIR)
                while not stop.is_set():
                    events = inotify.read(timeout=LOOK_S * 1000)
                    wake()
                    if any(event.mask & flags.IGNORED for event in events):
                        break  # the Engine has left its Swarm
            wake()
            stop.wait(LOOK_S)


def _judge(container: RunningContainer, healthy: frozenset[str]) -> RunningContainer:
    """Return a container with its health, of which its file may say "starting" for ever."""
    if not container.health:
        return container
    if container.id in healthy:
        return replace(container, health="healthy")
    return replace(container, health="unhealthy") if container.health == "healthy" else container


def _directories(data_root: Path) -> Sequence[Path]:
    """Return where the containers' directories are.

    With `userns-remap` the Engine keeps all it has below a directory named after the users' ids.
    """
    possible = [data_root / "containers", *data_root.glob("[0-9]*.[0-9]*/containers")]
    return [path for path in possible if path.is_dir()]


class _Watch:
    """What the files say, and which of them the kernel tells of."""

    def __init__(self, directories: Sequence[Path], inotify: INotify) -> None:
        """Raises OSError where a directory is not there any more."""
        self._inotify = inotify
        self._running: dict[Path, RunningContainer] = {}  # by the container's directory
        self._tops: dict[int, Path] = {}  # the directories, by the kernel's number for them
        self._places: dict[int, Path] = {}  # those of single containers
        for top in directories:
            number = inotify.add_watch(top, flags.CREATE | flags.MOVED_TO | flags.ONLYDIR)
            self._tops[number] = top
            for path in top.iterdir():
                self._add(path)

    @property
    def containers(self) -> tuple[RunningContainer, ...]:
        return tuple(self._running.values())

    def take(self, events: Sequence[Event]) -> None:
        """Read what is new, or look at all processes where nothing is.

        Raises OSError when events were lost, or a directory has gone: all is read from the start.
        """
        changed = {}  # in their order, each once: a file can be written many times in a burst
        for event in events:
            if event.mask & flags.Q_OVERFLOW:
                raise OSError("the kernel could not tell all")
            if event.wd in self._tops:
                if event.mask & flags.IGNORED:
                    raise OSError(f"{self._tops[event.wd]} has gone")
                self._add(self._tops[event.wd] / event.name)
            elif event.mask & flags.IGNORED:  # the container was removed
                place = self._places.pop(event.wd, None)
                if place is not None:
                    self._running.pop(place, None)
            elif event.name == FILE and event.wd in self._places:
                changed[self._places[event.wd]] = True
        for place in changed:
            self._read(place)
        if not events:
            self._running = {
                place: container
                for place, container in self._running.items()
                if _has_process(container)
            }

    def _add(self, place: Path) -> None:
        """Watch a container's directory, which may have a file already, or be gone again."""
        with contextlib.suppress(OSError):
            number = self._inotify.add_watch(place, flags.MOVED_TO | flags.ONLYDIR)
            self._places[number] = place
            self._read(place)

    def _read(self, place: Path) -> None:
        container = None
        try:
            text = (place / FILE).read_text("utf-8")
            container = read(text)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            log.debug("%s: %r", place, error)
        if container is not None and _has_process(container):
            self._running[place] = container
        else:
            self._running.pop(place, None)


def _has_process(container: RunningContainer) -> bool:
    """Whether it really runs: after a power cut its file says so until the Engine has started."""
    try:
        cgroups = Path(f"/proc/{container.pid}/cgroup").read_text("utf-8")
    except OSError:
        return False
    return container.id in cgroups

"""Controls the service manager with systemctl, journalctl and its notification socket.

The protocol `Systemd` in machine/protocols.py says what each method does. Those that only enable or
disable units also work in a chroot, where no systemd runs.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import re
import select
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from sdnotify import SystemdNotifier

from nodeagent.core import paths
from nodeagent.core.errors import HostError, without_tokens
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.linux.mtime_cache import MtimeCache
from nodeagent.machine.model import Mount, Unit
from nodeagent.machine.process.subprocesses import TIMEOUT_S, run
from nodeagent.machine.systemd.mount_units import (
    parse_mounts,
    possible_mount_points,
    show_mounts_command,
)
from nodeagent.machine.systemd.unit_properties import PROPERTIES, parse_exec_start, parse_properties

WATCH_PAUSE_S = 5  # before polling again for the main process of a unit that has none
START_POLL_INTERVAL_S = 0.3  # between polls of a starting unit, for START_TIMEOUT_S at most
# Each poll starts a program, which on a slow machine takes processor time from the unit.
POLL_BACKOFF_FACTOR = 10  # the pause is at least this many times the duration of the poll
MAX_POLL_INTERVAL_S = 15.0
START_TIMEOUT_S = 50  # below the watchdog's 60 s; a slower start is requested again
MIN_WATCHDOG_INTERVAL_S = 0.5  # each step of a round feeds the watchdog, and that wakes systemd
NO_WATCHDOG_TIMEOUT_S = 180  # systemctl's own for a reload
SYSTEMD_MOUNTINFO = "/proc/1/mountinfo"  # the agent has a mount namespace of its own
MAX_NOTIFY_CHARACTERS = 2000  # of an sd_notify value; a message has some 200 KB at most
CPU_NOT_COUNTED = "18446744073709551615"  # CPUUsageNSec without accounting; or "[not set]"

_UNIT_CACHE: MtimeCache[str] = MtimeCache()  # what `systemctl show` prints of each
_MOUNT_CACHE: MtimeCache[tuple[Mount, ...]] = MtimeCache()


class _MountTable:
    """Counts the changes of systemd's mount table, which poll(2) reports: proc_pid_mounts(5)."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._poll: select.poll | None = None
        self._changes = 0

    def version(self) -> int:
        """Return a number that differs after any mount or unmount; always, if that is unknown."""
        with self._lock:
            if self._poll is None:
                self._changes += 1
                with contextlib.suppress(OSError):
                    descriptor = os.open(SYSTEMD_MOUNTINFO, os.O_RDONLY)
                    self._poll = select.poll()
                    self._poll.register(descriptor, select.POLLPRI)
            elif self._poll.poll(0):
                self._changes += 1
            return self._changes


_MOUNT_TABLE = _MountTable()


class SystemdManager:
    """systemd as pid 1 of this machine."""

    def __init__(
        self,
        watched_paths: Sequence[Path] = mtime_cache.SYSTEMD_DIRECTORIES,
        unit_files: Path = paths.UNITS,
    ) -> None:
        """The arguments are directories of the machine, as this process sees them.

        The first of `watched_paths` has the units' invocation links; a reload modifies the others.
        """
        self._units_directory, *self._reload_paths = watched_paths
        self._watchdog_fed_at_s = -math.inf  # by the monotonic clock
        self._unit_files = unit_files

    def is_running(self) -> bool:
        return Path("/run/systemd/system").is_dir()  # as sd_booted(3) does it

    def unit(self, name: str) -> Unit:
        return self.show_units(name)[name]

    def show_units(self, *names: str) -> Mapping[str, Unit]:
        """Query the units that are not cached, with one call of systemctl."""
        outputs = self._show_cached(*names)
        units = {}
        for name in names:
            unit = _parse_unit(outputs[name])
            if unit.enabled == "disabled" and self._has_wants_link(name):
                unit = replace(unit, enabled="enabled")  # see `enable`
            units[name] = unit
        return units

    def _show_cached(self, *names: str) -> Mapping[str, str]:
        links = [mtime_cache.invocation_link(name, self._units_directory) for name in names]
        watched_paths = [self._units_directory, *self._reload_paths, *links]
        return _UNIT_CACHE.get_many(names, watched_paths, self._show, self._paths_that_show_change)

    def _paths_that_show_change(self, name: str, output: str) -> Sequence[Path]:
        """Return the paths of which one is modified when the unit changes; none if it is changing.

        Each container is a unit, too, so the directory of all links changes often. A service that
        runs or is not installed depends only on its own link. Other units need the directory: a
        socket may have no link, and a stopped service may have started and failed meanwhile.
        """
        if not _is_unit_stable(output):
            return ()
        link = mtime_cache.invocation_link(name, self._units_directory)
        is_missing = re.search(r"^LoadState=not-found$", output, re.M) is not None
        is_link_enough = name.endswith(".service") and (is_missing or link.is_symlink())
        return (link if is_link_enough else self._units_directory, *self._reload_paths)

    def _show(self, names: Sequence[str]) -> Mapping[str, str]:
        shown_properties = ",".join((*PROPERTIES, "MainPID"))
        output = run("systemctl", "show", "--property", shown_properties, "--", *names)
        paragraphs = output.split("\n\n")  # one for each unit, in the order of the names
        if len(paragraphs) != len(names):
            cause = f"systemctl shows {len(paragraphs)} of {len(names)}"
            raise HostError("inspect", names[0], cause)
        return dict(zip(names, paragraphs, strict=True))

    def mounts(self, *paths: Path) -> Mapping[Path, tuple[Mount, ...]]:
        """The result is cached until something is mounted or unmounted, or systemd reloads."""
        directories = {path: possible_mount_points(path) for path in paths}
        all_directories = tuple(sorted(set(itertools.chain(*directories.values()))))
        query = functools.partial(_query_mounts, all_directories)
        known = _MOUNT_CACHE.get(
            all_directories,
            [mtime_cache.GENERATOR_DIRECTORY],
            query,
            _are_mounts_stable,
            version=_MOUNT_TABLE.version(),
        )
        return {
            path: tuple(each for each in known if each.mount_point in directories[path])
            for path in paths
        }

    def start(self, name: str) -> None:
        _systemctl("start", "--", name)

    def start_no_block(self, name: str) -> None:
        _systemctl("start", "--no-block", "--", name)

    def restart_no_block(self, name: str) -> None:
        _systemctl("restart", "--no-block", "--", name)

    def stop(self, name: str) -> None:
        if self.unit(name).exists:  # else systemctl fails
            _systemctl("stop", "--", name)
            _reset_failed(name)

    def restart(self, name: str) -> None:
        # A requested restart must not count towards the unit's StartLimit, which is meant for crash
        # loops (Debian's docker.service: three starts a minute).
        _reset_failed(name)
        _systemctl("restart", "--", name)

    def reload_unit(self, name: str) -> None:
        _systemctl("reload", "--", name)

    def enable(self, name: str) -> None:
        """Create the symbolic link that `systemctl enable` would create.

        That command also makes systemd reload all units, which takes half a second and changes
        nothing for this boot. This way, systemd sees the link at its next reload.
        """
        link = self._wants_link(name)
        if link is None:
            _systemctl("enable", "--", name)
            return
        try:
            link.parent.mkdir(exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(paths.UNITS / name)
        except OSError as error:
            raise HostError("enable", name, error) from error

    def _wants_link(self, name: str) -> Path | None:
        """Return the path of the link in a `.wants` directory that enables a unit.

        None for units that came with a package, are masked, or have anything but a single WantedBy=
        in their [Install] section.
        """
        try:
            text = (self._unit_files / name).read_text("utf-8")
        except OSError:
            return None
        _, _, install = text.partition("\n[Install]\n")
        wanted_by = re.fullmatch(r"WantedBy=(\S+)", install.strip())
        return self._unit_files / f"{wanted_by[1]}.wants" / name if wanted_by else None

    def _has_wants_link(self, name: str) -> bool:
        link = self._wants_link(name)
        return link is not None and link.is_symlink()

    def disable(self, name: str) -> None:
        _systemctl("disable", "--now", "--", name)
        _reset_failed(name)

    def disable_without_stop(self, name: str) -> None:
        _systemctl("disable", "--", name)

    def daemon_reload(self) -> None:
        _systemctl("daemon-reload", timeout_s=_timeout_s(with_watchdog_s=START_TIMEOUT_S))

    def reboot(self) -> None:
        run("systemctl", "reboot")  # it does not wait

    def last_lines(self, name: str, count: int) -> tuple[str, ...]:
        """Return the last lines that a unit's own processes wrote since boot, newest last.

        `--unit` would also return systemd's own lines about the unit.
        """
        options = ("-q", "-o", "cat", "-n", str(count), f"_SYSTEMD_UNIT={name}")
        output = run("journalctl", "-b", *options)
        if not output.strip() and paths.IN_CONTAINER.exists():
            # In a container, a sandbox of systemd 252 shows the host's boot id, for which the
            # journal has no entries. The newest entry has the container's boot id.
            newest = run("journalctl", "-q", "-o", "export", "-n", "1")
            if boot_id := re.search(r"(?m)^_BOOT_ID=(\w+)$", newest):
                output = run("journalctl", f"--boot={boot_id[1]}", *options)
        lines = []
        for line in without_tokens(output).splitlines():
            text = line.strip()
            if text:
                lines.append(text)
        return tuple(lines)

    def execute(self, *command: str) -> str:
        return run(*command, timeout_s=_timeout_s(with_watchdog_s=TIMEOUT_S))

    def watch(self, name: str, wake: Callable[[], None], stop: threading.Event) -> None:
        """Call `wake` when the unit's main process has finished starting or has exited.

        The process is watched with a pidfd. An open stream of the Engine's events would delay its
        shutdown: dockerd 26.1 gives open HTTP requests 5 s.
        """
        while not stop.is_set():
            pause_s = 0.0
            # A unit that is missing, or exits at this moment, is polled again after the pause.
            with contextlib.suppress(HostError, OSError, ValueError):
                main_pid, pause_s = self._poll_property(name, "MainPID")
                if pid := int(main_pid):
                    if self._wait_for_start(name, stop):
                        wake()
                    _wait_for_exit(pid, stop)
                    _UNIT_CACHE.clear()  # no modification time changes until the unit has stopped
                    wake()
            stop.wait(max(WATCH_PAUSE_S, pause_s))

    def _poll_property(self, name: str, key: str) -> tuple[str, float]:
        """Return a unit's property, and the minimum pause in seconds before the next poll."""
        began = time.monotonic()
        values, _ = parse_properties(self._show_cached(name)[name])
        pause_s = min(POLL_BACKOFF_FACTOR * (time.monotonic() - began), MAX_POLL_INTERVAL_S)
        return values.get(key, ""), pause_s

    def _wait_for_start(self, name: str, stop: threading.Event) -> bool:
        """Poll until a unit has started, as no event signals that; return whether it had not."""
        deadline = time.monotonic() + START_TIMEOUT_S
        was_starting = False
        while time.monotonic() < deadline:
            state, pause_s = self._poll_property(name, "ActiveState")
            if state != "activating" or stop.wait(max(START_POLL_INTERVAL_S, pause_s)):
                break
            was_starting = True
        return was_starting

    def notify(self, **values: str) -> None:
        """Do what sd_notify(3) does; nothing where systemd has not started this process."""
        if not os.environ.get("NOTIFY_SOCKET"):
            return
        if values == {"WATCHDOG": "1"}:
            now_s = time.monotonic()
            if now_s - self._watchdog_fed_at_s < MIN_WATCHDOG_INTERVAL_S:
                return
            self._watchdog_fed_at_s = now_s
        lines = []
        for key, value in values.items():
            words = value[:MAX_NOTIFY_CHARACTERS].split()
            one_line = " ".join(words)
            lines.append(f"{key}={one_line}")
        # The library encodes as Latin-1. UTF-8 that is decoded as Latin-1 passes through unchanged.
        utf8 = "\n".join(lines).encode()
        message = utf8.decode("latin-1")
        try:
            notifier = SystemdNotifier(debug=True)  # otherwise it hides every error
            with notifier.socket as client:
                client.settimeout(1)
                notifier.notify(message)
        except OSError as error:
            raise HostError("notify", "systemd", error) from error


def _is_unit_stable(output: str) -> bool:
    """Whether a unit is active, inactive or failed, and not between two of these states."""
    return re.search(r"^ActiveState=(active|inactive|failed)$", output, re.M) is not None


def _query_mounts(directories: Sequence[Path]) -> tuple[Mount, ...]:
    output = run(*show_mounts_command(directories))
    return parse_mounts(directories, output)


def _are_mounts_stable(mounts: Iterable[Mount]) -> bool:
    return not any(mount.is_pending for mount in mounts)


def _timeout_s(*, with_watchdog_s: float) -> float:
    """Return how long a change may take that is slow on a busy machine.

    The agent has to notify its watchdog, and tries again in the next round. A verb such as
    `install` or `reset` has no next round, so it waits longer.
    """
    return with_watchdog_s if "WATCHDOG_USEC" in os.environ else NO_WATCHDOG_TIMEOUT_S


def _systemctl(*arguments: str, timeout_s: float = START_TIMEOUT_S) -> None:
    """Run a command of systemctl that changes something, wait for it, and clear the cache."""
    try:
        run("systemctl", *arguments, timeout_s=timeout_s)
    finally:
        _UNIT_CACHE.clear()  # the modification times may not show the change yet


def _reset_failed(name: str) -> None:
    """Reset a unit's failed state, whatever its exit code: Consul exits with 1 on a stop."""
    with contextlib.suppress(HostError):  # it fails if there is nothing to reset
        run("systemctl", "reset-failed", "--", name)


def _wait_for_exit(pid: int, stop: threading.Event) -> None:
    """Return once a process has exited, or within a minute of `stop`."""
    descriptor = os.pidfd_open(pid)
    try:
        has_ended = False
        while not has_ended and not stop.is_set():
            ended, _, _ = select.select([descriptor], [], [], 60)
            has_ended = bool(ended)
    finally:
        os.close(descriptor)


def _parse_unit(output: str) -> Unit:
    """Parse a unit's paragraph of `systemctl show`, and read the files that it refers to."""
    texts = []
    for path in _files_of_command(output):
        with contextlib.suppress(OSError):  # an optional one may be absent
            texts.append((path, Path(path).read_text("utf-8", "replace")))
    return _build_unit(output, tuple(texts))


@functools.lru_cache(maxsize=16)
def _files_of_command(output: str) -> tuple[str, ...]:
    """Return the paths of a unit's drop-ins and environment files."""
    values, environment_files = parse_properties(output)
    return (*values["DropInPaths"].split(), *environment_files)


@functools.lru_cache(maxsize=16)
def _build_unit(output: str, texts: tuple[tuple[str, str], ...]) -> Unit:
    """`texts` has the path and the text of each of the unit's files."""
    values, _ = parse_properties(output)
    started_us = int(values["InactiveExitTimestampMonotonic"] or 0)
    process_us = int(values["ExecMainStartTimestampMonotonic"] or 0)
    cpu_ns = values["CPUUsageNSec"]
    cpu_s = 0.0
    if cpu_ns.isdecimal() and cpu_ns != CPU_NOT_COUNTED:
        cpu_s = int(cpu_ns) / 1e9
    return Unit(
        load=values["LoadState"],
        active=values["ActiveState"],
        invocation=values["InvocationID"],
        enabled=values["UnitFileState"],
        result=values["Result"],
        restarts=int(values["NRestarts"] or 0),
        started_at_s=started_us / 1e6,
        main_started_at_s=process_us / 1e6,
        cpu_s=cpu_s,
        command=parse_exec_start(values, dict(texts)),
    )

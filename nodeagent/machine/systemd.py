"""Controls the service manager with systemctl, journalctl and its notification socket.

The protocol `Systemd` in machine/protocols.py documents the methods. Methods that only enable or
disable units also work in a chroot, where no systemd runs. `diagnose` runs `systemctl show` through
its own probes, and shares the parsers in this module.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import re
import select
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from sdnotify import SystemdNotifier

from nodeagent.core import paths
from nodeagent.core.errors import HostError, as_host_error, without_tokens
from nodeagent.machine.linux import mtime_cache, system_calls
from nodeagent.machine.model import CommandWord, DiskMount, Unit
from nodeagent.machine.process.subprocesses import TIMEOUT_S, run

WATCH_PAUSE_S = 5  # before polling again for the main process of a unit that has none
START_POLL_INTERVAL_S = 0.3  # between polls of a starting unit, for START_TIMEOUT_S at most
# Each poll starts a program, which on a slow machine takes CPU time from the unit.
POLL_BACKOFF_FACTOR = 10  # the pause is at least this many times the duration of the poll
MAX_POLL_INTERVAL_S = 15.0
START_TIMEOUT_S = 50  # below the watchdog's 60 s; a slower start is requested again
MIN_WATCHDOG_INTERVAL_S = 0.5  # each step of a round feeds the watchdog, and that wakes systemd
NO_WATCHDOG_TIMEOUT_S = 180  # as systemctl's own for a reload; systemd ends a stop after 90 s
MAX_NOTIFY_CHARACTERS = 2000  # of an sd_notify value; a message has some 200 KB at most
CPU_NOT_COUNTED = "18446744073709551615"  # CPUUsageNSec without accounting; or "[not set]"

PROPERTIES = (
    "LoadState",
    "ActiveState",
    "InvocationID",
    "UnitFileState",
    "Result",
    "NRestarts",
    "InactiveExitTimestampMonotonic",
    "ExecMainStartTimestampMonotonic",
    "ExecStart",
    "Environment",
    "EnvironmentFiles",
    "FragmentPath",
    "DropInPaths",
    "CPUUsageNSec",
)
BRACED_VARIABLE = r"\$\{(\w+)\}"

_UNIT_CACHE: mtime_cache.MtimeCache[str] = (
    mtime_cache.MtimeCache()
)  # what `systemctl show` prints of each
_MOUNT_CACHE: mtime_cache.MtimeCache[tuple[DiskMount, ...]] = mtime_cache.MtimeCache()


class _MountTable:
    """Counts the changes of systemd's mount table, which poll(2) reports: proc_pid_mounts(5)."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._poll: select.poll | None = None
        self._changes = 0

    def version(self) -> int:
        """Return a number that changes after any mount or unmount; on every call if poll fails."""
        with self._lock:
            if self._poll is None:
                self._changes += 1
                with contextlib.suppress(OSError):
                    descriptor = os.open(paths.MOUNT_INFO, os.O_RDONLY)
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
        return _UNIT_CACHE.get_many(names, watched_paths, self._show, self._paths_to_watch)

    def _paths_to_watch(self, name: str, output: str) -> Sequence[Path]:
        """Return the paths to watch for a change of the unit; none while it is changing state.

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

    def mounts(self, *paths: Path) -> Mapping[Path, tuple[DiskMount, ...]]:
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
        with as_host_error("enable", name, OSError):
            link.parent.mkdir(exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(paths.UNITS / name)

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
        _systemctl("daemon-reload")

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
        """Poll until a unit has started, as no event signals that; return whether it waited."""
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
        with as_host_error("notify", "systemd", OSError):
            notifier = SystemdNotifier(debug=True)  # otherwise it hides every error
            with notifier.socket as client:
                client.settimeout(1)
                notifier.notify(message)


def _is_unit_stable(output: str) -> bool:
    """Whether a unit is active, inactive or failed, and not between two of these states."""
    return re.search(r"^ActiveState=(active|inactive|failed)$", output, re.M) is not None


def _query_mounts(directories: Sequence[Path]) -> tuple[DiskMount, ...]:
    output = run(*show_mounts_command(directories))
    return parse_mounts(directories, output)


def _are_mounts_stable(mounts: Iterable[DiskMount]) -> bool:
    return not any(mount.is_pending for mount in mounts)


def _timeout_s(*, with_watchdog_s: float) -> float:
    """Return the timeout for a change that is slow on a busy machine.

    The agent has to notify its watchdog, and tries again in the next round. A command such as
    `install` or `recover` has no next round, so it waits longer.
    """
    return with_watchdog_s if "WATCHDOG_USEC" in os.environ else NO_WATCHDOG_TIMEOUT_S


def _systemctl(*arguments: str) -> None:
    """Run a command of systemctl that changes something, wait for it, and clear the cache."""
    try:
        run("systemctl", *arguments, timeout_s=_timeout_s(with_watchdog_s=START_TIMEOUT_S))
    finally:
        _UNIT_CACHE.clear()  # the modification times may not show the change yet


def _reset_failed(name: str) -> None:
    """Reset a unit's failed state, whatever its exit code: Consul exits with 1 on a stop."""
    with contextlib.suppress(HostError):  # it fails if there is nothing to reset
        run("systemctl", "reset-failed", "--", name)


def _wait_for_exit(pid: int, stop: threading.Event) -> None:
    """Return once a process has exited, or within a minute of `stop`."""
    descriptor = system_calls.pidfd_open(pid)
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
    """Build a unit from `systemctl show`; `texts` contains each file's path and text."""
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


# -- Unit properties

#: A unit's properties as names and values. Some, such as ExecStartPre, can occur more than once.
ShownUnit = list[tuple[str, str]]


def parse_show(output: str) -> list[ShownUnit]:
    """Return the properties of each unit, in the order in which the units were named."""
    return [_parse_shown_unit(paragraph) for paragraph in output.split("\n\n")]


def _parse_shown_unit(paragraph: str) -> ShownUnit:
    assignments = (line.partition("=") for line in paragraph.splitlines() if line)
    return [(name, value) for name, _, value in assignments]


def parse_properties(shown: str) -> tuple[dict[str, str], list[str]]:
    """Return the PROPERTIES in the output of `systemctl show`, and the paths of EnvironmentFiles.

    The output has one line for each such file: `EnvironmentFiles=PATH (ignore_errors=yes)`. A
    property that systemd does not know is "".
    """
    unit = _parse_shown_unit(shown)
    files = [value.rpartition(" (")[0] for name, value in unit if name == "EnvironmentFiles"]
    return dict.fromkeys(PROPERTIES, "") | dict(unit), files


def parse_exec_start(
    values: Mapping[str, str], files: Mapping[str, str]
) -> tuple[CommandWord, ...]:
    """Return the words of a unit's ExecStart, each with the file that it comes from.

    `values` are the unit's properties, and `files` the texts of its drop-ins and environment files
    by their paths, in their order. Variables are expanded as in systemd.service(5): `$NAME` as a
    separate word becomes any number of words, and `${NAME}` stays one. Debian's docker.service
    takes the Engine's options from such a variable, and docker-machine's from a drop-in, so
    changing an option requires knowing its file.
    """
    arguments = re.search(r"argv\[\]=(.*?) ; ignore_errors=", values["ExecStart"])
    if arguments is None:
        return ()
    drop_ins = values["DropInPaths"].split()

    def file_with(setting: str) -> str:
        """Return the last drop-in with a line matching `setting`, or else the unit's own file."""
        found = [path for path in drop_ins if re.search(f"^{setting}", files.get(path, ""), re.M)]
        return found[-1] if found else values["FragmentPath"]

    variables: dict[str, CommandWord] = {}
    for assignment in shlex.split(values["Environment"]):
        name = re.escape(assignment.partition("=")[0])
        variables |= _parse_assignments([assignment], file_with(rf"\s*Environment\s*=.*\b{name}="))
    for path, text in files.items():
        if path not in drop_ins:  # later files override earlier ones
            variables |= _parse_assignments(text.splitlines(), path)

    unit_file = file_with(r"\s*ExecStart\s*=")
    words: list[CommandWord] = []
    for argument in arguments[1].split():
        words += _expand_argument(argument, variables, unit_file)
    return tuple(words)


def _expand_argument(
    argument: str, variables: Mapping[str, CommandWord], unit_file: str
) -> list[CommandWord]:
    """Expand the variables in one argument of ExecStart, and return the resulting words."""
    unset = CommandWord("", unit_file)
    whole = re.fullmatch(r"\$(\w+)", argument)
    if whole:
        variable = variables.get(whole[1], unset)
        return [CommandWord(text, variable.source_file) for text in variable.text.split()]

    first = re.search(BRACED_VARIABLE, argument)
    if first is None:
        return [CommandWord(argument, unit_file)]

    def substitute(match: re.Match[str]) -> str:
        return variables.get(match[1], unset).text

    text = re.sub(BRACED_VARIABLE, substitute, argument)
    source_file = variables.get(first[1], unset).source_file
    return [CommandWord(text, source_file)]


def _parse_assignments(lines: Iterable[str], path: str) -> dict[str, CommandWord]:
    """Parse the lines `NAME=value` of a file into a mapping by name.

    A value may be quoted. Other lines are ignored.
    """
    variables = {}
    for line in lines:
        assignment = re.match(r"""\s*(\w+)=(["']?)(.*)\2\s*$""", line)
        if assignment:
            name, _quote, value = assignment.groups()
            variables[name] = CommandWord(value, path)
    return variables


# -- Mount units

MOUNT_PROPERTIES = (
    "LoadState",
    "ActiveState",
    "What",
    "SourcePath",
    "FragmentPath",
    "Job",
    "ActiveEnterTimestampMonotonic",
)
MOUNTINFO = "/proc/self/mountinfo"  # the SourcePath of a mount that no file configures


def possible_mount_points(path: Path) -> Sequence[Path]:
    """Return the directories at which a mount would affect access to a path, outermost first."""
    target = Path(os.path.realpath(path))  # it may be a link to a disk
    return _with_parents(path, target)


@functools.lru_cache(maxsize=16)
def _with_parents(path: Path, target: Path) -> tuple[Path, ...]:
    directories = {path, *path.parents, target, *target.parents}
    return tuple(sorted(directories - {Path("/")}))


def show_mounts_command(directories: Sequence[Path]) -> Sequence[str]:
    """Return the command that shows each mount point's unit; systemctl accepts paths as names."""
    shown_properties = ",".join(MOUNT_PROPERTIES)
    return ("systemctl", "show", "--property", shown_properties, "--", *map(str, directories))


def parse_mounts(directories: Sequence[Path], output: str) -> tuple[DiskMount, ...]:
    """Return the actual and the configured mounts in the output of `show_mounts_command`."""
    units = parse_show(output)
    if len(units) != len(directories):
        raise HostError("inspect", "mounts", f"systemctl shows {len(units)} of {len(directories)}")
    mounts = []
    for directory, unit in zip(directories, units, strict=True):
        values = dict.fromkeys(MOUNT_PROPERTIES, "") | dict(unit)
        mount = _parse_mount(directory, values)
        is_known = mount.is_mounted or (values["LoadState"] == "loaded" and mount.source_file != "")
        if is_known and not _is_bound_to_itself(mount):
            mounts.append(mount)
    return tuple(mounts)


def _is_bound_to_itself(mount: DiskMount) -> bool:
    """Whether a program has bind-mounted a directory on itself, which changes none of its files.

    The Engine does that with its data-root if / is not a shared mount, as in some containers (moby
    daemon/daemon_unix.go, `setupDaemonRootPropagation`).
    """
    if not mount.is_mounted or mount.source_file:
        return False
    try:
        return mount.mount_point.stat().st_dev == mount.mount_point.parent.stat().st_dev
    except OSError:
        return False


def _parse_mount(directory: Path, values: Mapping[str, str]) -> DiskMount:
    is_mounted = values["ActiveState"] in ("active", "reloading")
    disk = values["What"]
    if is_mounted:
        disk = _file_system_uuid(directory) or disk
    since_us = int(values["ActiveEnterTimestampMonotonic"] or 0)
    file = values["SourcePath"] or values["FragmentPath"]
    return DiskMount(
        directory,
        disk,
        source_file="" if file == MOUNTINFO else file,
        is_mounted=is_mounted,
        is_pending=values["Job"] != "",
        mounted_at_s=since_us / 1e6,
    )


def _file_system_uuid(directory: Path) -> str:
    """Return the file system that is mounted there as `UUID=…`; "" if udev does not know it.

    That is the case for btrfs and ZFS, whose files have device numbers that udev has not seen.
    """
    try:
        device = directory.stat().st_dev
        file = paths.UDEV_DATA / f"b{os.major(device)}:{os.minor(device)}"
        known = file.read_text("utf-8", "replace")
    except OSError:
        return ""
    uuid = re.search(r"^E:ID_FS_UUID=(\S+)$", known, re.M)
    return f"UUID={uuid[1]}" if uuid else ""

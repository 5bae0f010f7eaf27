"""The service manager, by systemctl, journalctl and its notification socket.

The protocol `Systemd` in machine/protocols.py says what each method does. Those that only enable or
disable work in a chroot, too, where no systemd runs.

`properties` and `command` are for `diagnose`, too, which has the same output by its own probes.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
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

from nodeagent import paths
from nodeagent.errors import HostError, without_tokens
from nodeagent.machine.adapters import mtime_cache
from nodeagent.machine.adapters.mtime_cache import Remembered
from nodeagent.machine.adapters.subprocesses import run
from nodeagent.machine.model import Mount, Unit, Word

WATCH_PAUSE_S = 5  # before looking again for the main process of a unit that has none
STARTING_PAUSE_S = 0.3  # between two looks at a unit that starts, for START_TIMEOUT_S at most
# Each look starts a program, which on a slow machine takes the processor from the unit.
REST_PER_LOOK = 10  # times as long as it has taken
LONGEST_REST_S = 15.0
START_TIMEOUT_S = 50  # below the watchdog's 60 s: a unit that takes longer is asked for again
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
MOUNT_PROPERTIES = (
    "LoadState",
    "ActiveState",
    "What",
    "SourcePath",
    "FragmentPath",
    "Job",
    "ActiveEnterTimestampMonotonic",
)
KERNELS_LIST = "/proc/self/mountinfo"  # is named where no file tells systemd of a mount
UDEV = Path("/run/udev/data")  # what udev knows of each device, by its number
MAX_CHARACTERS = 2000  # of a value that systemd is told; a message has some 200 KB at most
NOT_COUNTED = "18446744073709551615"  # CPUUsageNSec without accounting; or "[not set]"
BRACED_VARIABLE = r"\$\{(\w+)\}"

_UNITS: Remembered[str] = Remembered()  # what `systemctl show` prints of each
_MOUNTS: Remembered[tuple[Mount, ...]] = Remembered()


class SystemdManager:
    """systemd as pid 1 of this machine."""

    def __init__(
        self, traces: Iterable[Path] = mtime_cache.UNITS, unit_files: Path = paths.UNITS
    ) -> None:
        """`unit_files` is the machine's directory paths.UNITS as it is seen from here."""
        self._traces = traces
        self._unit_files = unit_files

    def is_running(self) -> bool:
        return Path("/run/systemd/system").is_dir()  # as sd_booted(3) does it

    def unit(self, name: str) -> Unit:
        return self.look(name)[name]

    def look(self, *names: str) -> Mapping[str, Unit]:
        """Ask for all of them at once, where one of them is not remembered."""

        @functools.cache
        def shown() -> Mapping[str, str]:
            return self._show(names)

        def ask(name: str) -> str:
            return shown()[name]

        units = {}
        for name in names:
            output = _UNITS.get(name, self._traces, functools.partial(ask, name), _is_settled)
            unit = _unit(output)
            if unit.enabled == "disabled" and self._has_link_at_boot(name):
                unit = replace(unit, enabled="enabled")  # see `enable`
            units[name] = unit
        return units

    def _show(self, names: Sequence[str]) -> Mapping[str, str]:
        shown_properties = ",".join(PROPERTIES)
        output = run("systemctl", "show", "--property", shown_properties, "--", *names)
        paragraphs = output.split("\n\n")  # one for each unit, in the order of the names
        if len(paragraphs) != len(names):
            cause = f"systemctl shows {len(paragraphs)} of {len(names)}"
            raise HostError("look at", names[0], cause)
        return dict(zip(names, paragraphs, strict=True))

    def mounts(self, *paths: Path) -> Mapping[Path, tuple[Mount, ...]]:
        places = {path: places_of_mounts(path) for path in paths}
        all_places = tuple(sorted(set(itertools.chain(*places.values()))))
        ask = functools.partial(_mounts, all_places)
        known = _MOUNTS.get(all_places, self._traces, ask, _are_settled)
        return {path: tuple(each for each in known if each.place in places[path]) for path in paths}

    def start(self, name: str) -> None:
        _systemctl("start", "--", name)

    def begin(self, name: str) -> None:
        _systemctl("start", "--no-block", "--", name)

    def start_soon(self, name: str) -> None:
        _systemctl("restart", "--no-block", "--", name)

    def stop(self, name: str) -> None:
        if self.unit(name).exists:  # else systemctl fails
            _systemctl("stop", "--", name)
            _forget_failure(name)

    def restart(self, name: str) -> None:
        # A restart that is asked for is not one of a crash loop, which the unit's StartLimit is
        # against (Debian's docker.service: three starts a minute).
        _forget_failure(name)
        _systemctl("restart", "--", name)

    def reload_unit(self, name: str) -> None:
        _systemctl("reload", "--", name)

    def enable(self, name: str) -> None:
        """Make the link that `systemctl enable` makes.

        That also has systemd read all its units again. It takes half a second, and changes nothing
        for this boot, so here systemd hears of the link when it next does so.
        """
        link = self._link_at_boot(name)
        if link is None:
            _systemctl("enable", "--", name)
            return
        try:
            link.parent.mkdir(exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(paths.UNITS / name)
        except OSError as error:
            raise HostError("enable", name, error) from error

    def _link_at_boot(self, name: str) -> Path | None:
        """Return where the link of a unit belongs that its target wants at boot.

        None for units that came with a package, are masked, or ask for more than that.
        """
        try:
            text = (self._unit_files / name).read_text("utf-8")
        except OSError:
            return None
        _, _, install = text.partition("\n[Install]\n")
        wanted_by = re.fullmatch(r"WantedBy=(\S+)", install.strip())
        return self._unit_files / f"{wanted_by[1]}.wants" / name if wanted_by else None

    def _has_link_at_boot(self, name: str) -> bool:
        link = self._link_at_boot(name)
        return link is not None and link.is_symlink()

    def disable(self, name: str) -> None:
        _systemctl("disable", "--now", "--", name)
        _forget_failure(name)

    def forget_at_boot(self, name: str) -> None:
        _systemctl("disable", "--", name)

    def reload(self) -> None:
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
            # There, a sandbox of systemd 252 shows the host's boot id, of which the journal has
            # nothing. The newest entry has the container's.
            newest = run("journalctl", "-q", "-o", "export", "-n", "1")
            if boot_id := re.search(r"(?m)^_BOOT_ID=(\w+)$", newest):
                output = run("journalctl", f"--boot={boot_id[1]}", *options)
        lines = []
        for line in without_tokens(output).splitlines():
            text = line.strip()
            if text:
                lines.append(text)
        return tuple(lines)

    def execute(self, *command: str) -> None:
        run(*command)

    def watch(self, name: str, wake: Callable[[], None], stop: threading.Event) -> None:
        """Call `wake` when the unit's main process has finished starting or has ended.

        The process is watched by a pidfd. An open stream of the Engine's events would hold up its
        end: dockerd 26.1 gives open HTTP requests 5 s.
        """
        while not stop.is_set():
            rest_s = 0.0
            # A unit that is away or ends at this moment is looked at again after the pause.
            with contextlib.suppress(HostError, OSError, ValueError):
                main_pid, rest_s = _poll(name, "MainPID")
                if pid := int(main_pid):
                    if _wait_for_start(name, stop):
                        wake()
                    _wait_for_end(pid, stop)
                    wake()
            stop.wait(max(WATCH_PAUSE_S, rest_s))

    def notify(self, **values: str) -> None:
        """Do what sd_notify(3) does; nothing where systemd has not started this process."""
        if not os.environ.get("NOTIFY_SOCKET"):
            return
        lines = []
        for key, value in values.items():
            words = value[:MAX_CHARACTERS].split()
            one_line = " ".join(words)
            lines.append(f"{key}={one_line}")
        # The package encodes latin-1. UTF-8 that is taken for latin-1 passes through it unchanged.
        utf8 = "\n".join(lines).encode()
        message = utf8.decode("latin-1")
        try:
            notifier = SystemdNotifier(debug=True)  # without, it hides every error
            with notifier.socket as client:
                client.settimeout(1)
                notifier.notify(message)
        except OSError as error:
            raise HostError("notify", "systemd", error) from error


def _is_settled(output: str) -> bool:
    """Whether a unit runs or does not, and is on its way to neither."""
    return re.search(r"^ActiveState=(active|inactive|failed)$", output, re.M) is not None


def places_of_mounts(path: Path) -> Sequence[Path]:
    """Return where something can be mounted that is needed to get to a path, outermost first."""
    target = Path(os.path.realpath(path))  # it may be a link to a disk
    places = {path, *path.parents, target, *target.parents}
    return sorted(places - {Path("/")})


def _mounts(places: Sequence[Path]) -> tuple[Mount, ...]:
    output = run(*command_for_mounts(places))
    return read_mounts(places, output)


def command_for_mounts(places: Sequence[Path]) -> Sequence[str]:
    """Return what shows the unit of each place: a path stands for the name of its mount unit."""
    shown_properties = ",".join(MOUNT_PROPERTIES)
    return ("systemctl", "show", "--property", shown_properties, "--", *map(str, places))


def read_mounts(places: Sequence[Path], output: str) -> tuple[Mount, ...]:
    """Return what is mounted at these places, or belongs there, by the output of that command."""
    paragraphs = output.split("\n\n")
    if len(paragraphs) != len(places):
        cause = f"systemctl shows {len(paragraphs)} of {len(places)}"
        raise HostError("look at", "mounts", cause)
    mounts = []
    for place, paragraph in zip(places, paragraphs, strict=True):
        values = dict.fromkeys(MOUNT_PROPERTIES, "")
        for line in paragraph.splitlines():
            key, _, value = line.partition("=")
            values[key] = value
        mount = _mount(place, values)
        is_known = mount.is_mounted or (values["LoadState"] == "loaded" and mount.file != "")
        if is_known and not _is_own_directory(mount):
            mounts.append(mount)
    return tuple(mounts)


def _is_own_directory(mount: Mount) -> bool:
    """Whether a program has mounted a directory on itself, which changes nothing of its files.

    The Engine does that with its data-root where / is not shared, as in some containers (moby
    daemon/daemon_unix.go, `setupDaemonRootPropagation`).
    """
    if not mount.is_mounted or mount.file:
        return False
    try:
        return mount.place.stat().st_dev == mount.place.parent.stat().st_dev
    except OSError:
        return False


def _mount(place: Path, values: Mapping[str, str]) -> Mount:
    is_mounted = values["ActiveState"] in ("active", "reloading")
    disk = values["What"]
    if is_mounted:
        disk = _uuid(place) or disk
    since_us = int(values["ActiveEnterTimestampMonotonic"] or 0)
    file = values["SourcePath"] or values["FragmentPath"]
    return Mount(
        place,
        disk,
        file="" if file == KERNELS_LIST else file,
        is_mounted=is_mounted,
        is_awaited=values["Job"] != "",
        since_s=since_us / 1e6,
    )


def _uuid(place: Path) -> str:
    """Return the file system that is mounted there as `UUID=…`; "" where udev does not know it.

    Of btrfs and ZFS it does not: their files have no device that it has seen.
    """
    try:
        device = place.stat().st_dev
        file = UDEV / f"b{os.major(device)}:{os.minor(device)}"
        known = file.read_text("utf-8", "replace")
    except OSError:
        return ""
    uuid = re.search(r"^E:ID_FS_UUID=(\S+)$", known, re.M)
    return f"UUID={uuid[1]}" if uuid else ""


def _are_settled(mounts: Iterable[Mount]) -> bool:
    return not any(mount.is_awaited for mount in mounts)


def _systemctl(*arguments: str) -> None:
    """Have systemd do something, and wait until it is done."""
    try:
        run("systemctl", *arguments, timeout_s=START_TIMEOUT_S)
    finally:
        _MOUNTS.forget()
        _UNITS.forget()  # what has just been asked for may show no sign yet


def _forget_failure(name: str) -> None:
    """Have a unit count as stopped, whatever it ended with: Consul exits with 1 when it is told."""
    with contextlib.suppress(HostError):  # refused where there is nothing to forget
        run("systemctl", "reset-failed", "--", name)


def _poll(name: str, key: str) -> tuple[str, float]:
    """Return a unit's property, and the least pause in s before it is asked for again."""
    began = time.monotonic()
    value = run("systemctl", "show", "--value", f"--property={key}", "--", name).strip()
    return value, min(REST_PER_LOOK * (time.monotonic() - began), LONGEST_REST_S)


def _wait_for_start(name: str, stop: threading.Event) -> bool:
    """Return once a unit is no longer starting, and whether it was; there is no sign of that."""
    deadline = time.monotonic() + START_TIMEOUT_S
    was_starting = False
    while time.monotonic() < deadline:
        state, rest_s = _poll(name, "ActiveState")
        if state != "activating" or stop.wait(max(STARTING_PAUSE_S, rest_s)):
            break
        was_starting = True
    return was_starting


def _wait_for_end(pid: int, stop: threading.Event) -> None:
    """Return once a process has ended, or within a minute of `stop`."""
    descriptor = os.pidfd_open(pid)
    try:
        has_ended = False
        while not has_ended and not stop.is_set():
            ended, _, _ = select.select([descriptor], [], [], 60)
            has_ended = bool(ended)
    finally:
        os.close(descriptor)


def _unit(output: str) -> Unit:
    """Return a unit by its paragraph of `systemctl show`, with the files read that it names."""
    values, environment_files = properties(output)
    texts = {}
    for path in (*values["DropInPaths"].split(), *environment_files):
        with contextlib.suppress(OSError):  # an optional one may be absent
            texts[path] = Path(path).read_text("utf-8", "replace")
    began_us = int(values["InactiveExitTimestampMonotonic"] or 0)
    process_us = int(values["ExecMainStartTimestampMonotonic"] or 0)
    cpu_ns = values["CPUUsageNSec"]
    cpu_s = 0.0
    if cpu_ns.isdecimal() and cpu_ns != NOT_COUNTED:
        cpu_s = int(cpu_ns) / 1e9
    return Unit(
        load=values["LoadState"],
        active=values["ActiveState"],
        invocation=values["InvocationID"],
        enabled=values["UnitFileState"],
        result=values["Result"],
        restarts=int(values["NRestarts"] or 0),
        began_s=began_us / 1e6,
        process_s=process_us / 1e6,
        cpu_s=cpu_s,
        command=command(values, texts),
    )


def properties(shown: str) -> tuple[dict[str, str], list[str]]:
    """Return what `systemctl show` prints of PROPERTIES, and the paths of EnvironmentFiles.

    Of those there is one line for each file, as `EnvironmentFiles=PATH (ignore_errors=yes)`. A
    property that systemd does not know is "".
    """
    values = dict.fromkeys(PROPERTIES, "")
    environment_files: list[str] = []
    for line in shown.splitlines():
        key, _, value = line.partition("=")
        values[key] = value
        if key == "EnvironmentFiles":
            environment_files.append(value.rpartition(" (")[0])
    return values, environment_files


def command(values: Mapping[str, str], files: Mapping[str, str]) -> tuple[Word, ...]:
    """Return the words of a unit's ExecStart, each with the file in which it stands.

    `values` are its properties, and `files` the texts of its drop-ins and files of environment by
    their paths, in their order. Variables are replaced as systemd.service(5) does it: `$NAME` as a
    word of its own becomes any number of words, `${NAME}` stays one. Debian's docker.service takes
    the Engine's options from such a variable, docker-machine's from a drop-in, and whoever wants to
    change one has to know the file.
    """
    arguments = re.search(r"argv\[\]=(.*?) ; ignore_errors=", values["ExecStart"])
    if arguments is None:
        return ()
    drop_ins = values["DropInPaths"].split()

    def file_with(setting: str) -> str:
        """The last drop-in with a line that begins so, or else the unit's own file."""
        found = [path for path in drop_ins if re.search(f"^{setting}", files.get(path, ""), re.M)]
        return found[-1] if found else values["FragmentPath"]

    variables: dict[str, Word] = {}
    for assignment in shlex.split(values["Environment"]):
        name = re.escape(assignment.partition("=")[0])
        variables |= _variables([assignment], file_with(rf"\s*Environment\s*=.*\b{name}="))
    for path, text in files.items():
        if path not in drop_ins:
            variables |= _variables(text.splitlines(), path)  # later files replace earlier ones

    unit_file = file_with(r"\s*ExecStart\s*=")
    words: list[Word] = []
    for argument in arguments[1].split():
        words += _expand(argument, variables, unit_file)
    return tuple(words)


def _expand(argument: str, variables: Mapping[str, Word], unit_file: str) -> list[Word]:
    """Return the words that an argument in a unit's file stands for."""
    unset = Word("", unit_file)
    whole = re.fullmatch(r"\$(\w+)", argument)
    if whole:
        variable = variables.get(whole[1], unset)
        return [Word(text, variable.place) for text in variable.text.split()]

    first = re.search(BRACED_VARIABLE, argument)
    if first is None:
        return [Word(argument, unit_file)]

    def value_of(match: re.Match[str]) -> str:
        return variables.get(match[1], unset).text

    text = re.sub(BRACED_VARIABLE, value_of, argument)
    place = variables.get(first[1], unset).place
    return [Word(text, place)]


def _variables(lines: Iterable[str], path: str) -> dict[str, Word]:
    """Return the values of lines such as `NAME=value` in a file, by their names.

    There may be quotes around a value. Other lines are left out.
    """
    variables = {}
    for line in lines:
        assignment = re.match(r"""\s*(\w+)=(["']?)(.*)\2\s*$""", line)
        if assignment:
            name, _quote, value = assignment.groups()
            variables[name] = Word(value, path)
    return variables

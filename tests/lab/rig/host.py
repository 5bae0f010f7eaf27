"""What the lab asks of the box: commands, processes, cgroups, mounts and packages.

The *box* is the computer that the lab itself runs on; its *machines* are what the lab boots there.

`run` runs a command to its end, `spawn` starts a process that outlives the caller, and `wait_until`
waits for a condition. All of them raise `LabError`, whose text says what there was instead.
A later process finds what an earlier one started by two traces: the pid that `Process.save` wrote
down, and the cgroup that the process was started in.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TypeVar

from nodeagent.machine.linux import system_calls

_PIDFD_SEND_SIGNAL = 424  # on all architectures; conda-forge's Python has no function for it

T = TypeVar("T")

#: Debian packages that the lab needs, each with a file that is there when it is installed.
PACKAGES: Mapping[str, str] = {
    "systemd-container": "/usr/bin/systemd-nspawn",
    "mmdebstrap": "/usr/bin/mmdebstrap",
    "iproute2": "/usr/sbin/ip",
    "procps": "/usr/sbin/sysctl",
    "iptables": "/usr/sbin/iptables",
    "nftables": "/usr/sbin/nft",
    "dnsmasq-base": "/usr/sbin/dnsmasq",
    "busybox-static": "/usr/share/doc/busybox-static",
    "debian-archive-keyring": "/usr/share/keyrings/debian-archive-keyring.gpg",
    "curl": "/usr/bin/curl",
    "jq": "/usr/bin/jq",
    "strace": "/usr/bin/strace",
}

#: Packages that droplets need as well (droplet.py).
DROPLET_PACKAGES: Mapping[str, str] = {
    "qemu-system-x86": "/usr/bin/qemu-system-x86_64",
    "qemu-utils": "/usr/bin/qemu-img",
    "fdisk": "/usr/sbin/sfdisk",
}

#: Seconds between two looks of `wait_until`: short against a boot (2 s), long against a look.
POLL_S = 0.1
MAX_POLL_S = 1.0


class LabError(Exception):
    """A command, a wait or a request of the lab failed; the text says which, and how."""


class CommandError(LabError):
    """A command in a machine failed or was late, as `docker` does while managers elect a leader."""


@dataclass(frozen=True)
class Waiting:
    """Returned by a condition that does not hold yet: falsy, with the present state.

    `wait_until` puts the last such state into its error.
    """

    state: object

    def __bool__(self) -> bool:
        return False


def wait_until(
    condition: Callable[[], T | Waiting], timeout_s: float, event: str, pause_s: float = 0.0
) -> T:
    """Call `condition` again and again, and return its first truthy value.

    `event` names for people what is waited for. After `timeout_s` seconds this raises `LabError`
    with that name and the last state: that of the `Waiting` that the condition returned, or else
    its last falsy value. A `CommandError` counts as such a state, unless it has a traceback of
    Python's; all else that the condition raises ends the wait at once. `pause_s` is the least time
    between two calls, for a machine that is being timed and would be slowed by them.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        try:
            value = condition()
        except CommandError as error:
            if "Traceback (most recent call last)" in str(error):
                raise
            value = Waiting(error)
        if value and not isinstance(value, Waiting):
            return value
        ended = time.monotonic()
        if ended >= deadline:
            last_state = value.state if isinstance(value, Waiting) else value
            raise LabError(f"waited {timeout_s:g} s for {event}; last seen: {last_state}")
        # A question that takes long holds up what is waited for: it is asked more seldom.
        usual_s = min(max(POLL_S, 2 * (ended - began)), MAX_POLL_S)
        time.sleep(max(usual_s, pause_s))  # between two tries of the condition, not in its place


def run(
    *argv: str | Path,
    timeout_s: float = 60,
    check: bool = True,
    input: str | None = None,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run one command on the box, and return its exit code and output.

    Raises `LabError` with the end of its output on an exit code other than 0, unless `check` is
    off; and in any case when the command cannot be started or runs for more than `timeout_s`.
    """
    command = [str(word) for word in argv]
    command_line = " ".join(command)
    if len(command_line) > 300:
        command_line = command_line[:300] + " …"
    try:
        completed = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
            input=input,
            # Without input, /dev/null: a command must not read the test runner's terminal.
            stdin=subprocess.DEVNULL if input is None else None,
            cwd=cwd,
            env=None if env is None else dict(env),
        )
    except subprocess.TimeoutExpired as error:
        raise LabError(f"{command_line}: no end within {timeout_s:g} s") from error
    except OSError as error:
        raise LabError(f"{command_line}: {error}") from error
    if check and completed.returncode != 0:
        output = (completed.stderr.strip() or completed.stdout.strip())[-2000:]
        raise LabError(f"{command_line}: exit {completed.returncode}: {output}")
    return completed


# -- processes -------------------------------------------------------------------------------


def _stat(pid: int) -> tuple[str, int] | None:
    """A process's state letter and its start time in clock ticks since boot; None if it is gone.

    These are fields 3 and 22 of /proc/PID/stat (proc(5)).
    """
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return None
    fields = text[text.rindex(")") + 2 :].split()
    return fields[0], int(fields[19])


@dataclass(frozen=True)
class Process:
    """A process, identified by its pid and start time: the kernel gives the same pid out again."""

    pid: int
    start: int  # in clock ticks since boot

    @classmethod
    def of(cls, pid: int) -> Process | None:
        """The living process with this pid; None if there is none, or only its zombie."""
        stat = _stat(pid)
        return cls(pid, stat[1]) if stat and stat[0] not in "ZX" else None

    @classmethod
    def load(cls, path: Path) -> Process | None:
        """The process that `save` wrote into this file, alive or not; None without such a file."""
        try:
            record = json.loads(path.read_text(encoding="utf-8"))
            return cls(int(record["pid"]), int(record["start"]))
        except (FileNotFoundError, ValueError, KeyError):
            return None

    def save(self, path: Path) -> None:
        """Write the process down, for `load` in this process or in a later one."""
        write_atomically(path, json.dumps({"pid": self.pid, "start": self.start}))

    @property
    def alive(self) -> bool:
        """Whether it runs. A child of this process that has ended is reaped here."""
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, os.WNOHANG)
        stat = _stat(self.pid)
        return stat is not None and stat[0] not in "ZX" and stat[1] == self.start

    def signal(self, number: int) -> bool:
        """Send a signal to this very process; return whether it was there to get it."""
        try:
            # The pidfd comes first and the start time after it: while the pidfd is open, it
            # stands for one process, so that the signal cannot reach a later one with this pid.
            pidfd = system_calls.pidfd_open(self.pid)
        except ProcessLookupError:
            return False
        try:
            if not self.alive:
                return False
            if ctypes.CDLL(None, use_errno=True).syscall(
                _PIDFD_SEND_SIGNAL, pidfd, number, None, 0
            ):
                raise OSError(ctypes.get_errno(), f"cannot send a signal to process {self.pid}")
        except ProcessLookupError:
            return False
        finally:
            os.close(pidfd)
        return True

    def kill(self, *, timeout_s: float = 10) -> None:
        """Send SIGKILL and wait until the process is gone; `LabError` if it stays."""
        if self.signal(signal.SIGKILL):
            wait_until(lambda: not self.alive, timeout_s, f"the end of process {self.pid}")

    def children(self) -> list[Process]:
        """Its living child processes; none if it is gone itself."""
        try:
            text = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text(encoding="ascii")
        except (FileNotFoundError, ProcessLookupError):
            return []
        children = (Process.of(int(pid)) for pid in text.split())
        return [child for child in children if child]


def spawn(*argv: str | Path, log: Path, groups: Sequence[Path] = ()) -> Process:
    """Start a process that outlives this one, in a session of its own and in these cgroups.

    Its output is appended to `log`. The process that is returned is the command itself, for the
    shell that enters the cgroups replaces itself by it. Raises `LabError` if there is no such
    program, or if it ended at once.
    """
    command = into_groups(groups, *argv)
    if shutil.which(str(argv[0])) is None:
        raise LabError(f"{argv[0]}: not found; python -m tests.lab build installs what is missing")
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    pid = os.posix_spawnp(
        "setsid",  # conda-forge's Python lacks the option of that name
        ["setsid", *command],
        os.environ,
        file_actions=[
            (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(log), flags, 0o644),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
    )
    process = Process.of(pid)
    if process is None:
        raise LabError(f"{argv[0]} ended at once; see {log}")
    return process


def into_groups(groups: Sequence[Path | str], *argv: str | Path) -> list[str]:
    """The command line that runs a command in these cgroups, without a process in between."""
    script = (
        'while [ "$1" != -- ]; do echo $$ >"$1/cgroup.procs" || exit 125; shift; done; '
        'shift; exec "$@"'
    )
    return [str(word) for word in ("/bin/sh", "-c", script, "lab", *groups, "--", *argv)]


# -- files and mounts ------------------------------------------------------------------------


def write_atomically(path: Path, text: str) -> None:
    """Write a small file whole or not at all, even if this process is killed."""
    unfinished = path.with_name(path.name + ".part")
    unfinished.write_text(text, encoding="utf-8")
    unfinished.rename(path)


class Mount(NamedTuple):
    """A mounted file system, as /proc/self/mountinfo lists it (proc(5))."""

    point: Path
    kind: str  # the type of the file system: overlay, cgroup2
    options: str  # those of the file system, with commas between


def mounts() -> list[Mount]:
    """What is mounted in this process's mount namespace, in the order of mounting."""
    mounted = []
    for line in Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines():
        mount_fields, file_system_fields = line.split(" - ", 1)
        # Space, tab, newline and backslash stand as octal escapes.
        point = re.sub(
            r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), mount_fields.split()[4]
        )
        kind, _, options = file_system_fields.split(" ", 2)
        mounted.append(Mount(Path(point), kind, options))
    return mounted


def unmount_below(top: Path) -> None:
    """Unmount everything mounted at or below a directory, last mounted first."""
    for mount in reversed(mounts()):
        if mount.point == top or top in mount.point.parents:
            run("umount", mount.point, timeout_s=30)


def remove_tree(path: Path) -> None:
    """Remove a directory tree, if there is one.

    Raises `LabError` while something is mounted in it: a directory of the box's that is bound there
    would lose its files, too.
    """
    points = [mount.point for mount in mounts()]
    mounted_inside = [str(point) for point in points if point == path or path in point.parents]
    if mounted_inside:
        raise LabError(f"{path} is not removed: mounted inside: {', '.join(mounted_inside)}")
    if path.exists():
        run("rm", "-rf", "--one-file-system", path, timeout_s=120)


# -- cgroups ---------------------------------------------------------------------------------
#
# A box has one hierarchy of cgroups (cgroup v2), or one for each controller or two (v1), or both.
# A group of the lab's has the same path in all of them, and here it is named by this path, as in
# "nodeagent-lab/m-server1".


def cgroup_hierarchies() -> list[tuple[Path, str]]:
    """Mounted cgroup hierarchies of the box: mount point and type (`cgroup` or `cgroup2`)."""
    return [(mount.point, mount.kind) for mount in mounts() if mount.kind in ("cgroup", "cgroup2")]


def cgroups_of(pid: int) -> list[Path]:
    """The groups a process is in, one directory for each hierarchy; empty if it is gone."""
    try:
        lines = Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8").splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return []
    paths: dict[frozenset[str], str] = {}
    for line in lines:
        _, controllers, path = line.split(":", 2)
        paths[frozenset(filter(None, controllers.split(",")))] = path.lstrip("/")
    return [
        mount.point / _path_in_hierarchy(mount, paths)
        for mount in mounts()
        if mount.kind in ("cgroup", "cgroup2")
    ]


def _path_in_hierarchy(hierarchy: Mount, paths: Mapping[frozenset[str], str]) -> str:
    """A process's path in one hierarchy, of its `paths` by controllers; "" if it has none there.

    The hierarchy of cgroup v2 has no controllers in /proc/PID/cgroup; one of v1 has them among the
    options of its mount (cgroups(7)).
    """
    if hierarchy.kind == "cgroup2":
        return paths.get(frozenset(), "")
    options = set(hierarchy.options.split(","))
    for controllers, path in paths.items():
        if controllers and controllers <= options:
            return path
    return ""


def processor_s(group: str) -> float:
    """Seconds of a processor that a group and all below it have ever taken; 0 without the group."""
    for top, kind in cgroup_hierarchies():
        if kind == "cgroup2":
            with contextlib.suppress(FileNotFoundError):
                # Its first line is `usage_usec N`, whatever controllers the group has.
                return int((top / group / "cpu.stat").read_text("ascii").split()[1]) / 1e6
    return 0.0


def has_cgroup_v1() -> bool:
    """Whether the box has cgroup v1, alone or beside v2 (systemd's hybrid layout)."""
    return any(kind == "cgroup" for _, kind in cgroup_hierarchies())


def make_cgroups(group: str, name: str, *, leaf: bool) -> list[Path]:
    """Make the group `group/name` in every hierarchy, and return its directories.

    A `leaf` takes processes; any other takes further groups (on cgroup v2 no group takes both).

    Each machine must have a group of its own: nspawn with --keep-unit puts every machine into the
    sub-groups `payload` and `supervisor` of the group it was started in, so two machines started in
    one group share their systemd's groups.
    """
    directories = []
    for top, kind in cgroup_hierarchies():
        parent = top / group
        parent.mkdir(exist_ok=True)
        if (parent / "cpuset.cpus").exists() and kind == "cgroup":
            # cpuset(7): a v1 group without cpus and mems takes no process; inherit them.
            (parent / "cgroup.clone_children").write_text("1")
            for key in ("cpuset.cpus", "cpuset.mems"):
                (parent / key).write_text((top / key).read_text())
        directory = parent / name
        directory.mkdir(exist_ok=True)
        if kind == "cgroup2":
            _delegate(top)
            _delegate(parent)
            if not leaf:
                _delegate(directory)
        directories.append(directory)
    return directories


def _delegate(directory: Path) -> None:
    """Turn on every controller for the children of a group of cgroup v2, if the box allows it."""
    for controller in (directory / "cgroup.controllers").read_text().split():
        try:
            (directory / "cgroup.subtree_control").write_text(f"+{controller}")
        except OSError:
            # A controller that the box keeps for itself: the machine goes without it.
            continue


def cgroup_processes(group: str) -> list[Process]:
    """Every process in a group of any hierarchy, sub-groups included."""
    pids: set[int] = set()
    for top, _ in cgroup_hierarchies():
        for directory, _, files in os.walk(top / group):
            if "cgroup.procs" in files:
                try:
                    text = Path(directory, "cgroup.procs").read_text(encoding="ascii")
                except OSError:
                    continue  # removed while we looked
                pids.update(int(pid) for pid in text.split())
    processes = (Process.of(pid) for pid in sorted(pids))
    return [process for process in processes if process]


def remove_cgroups(group: str, *, timeout_s: float = 10) -> None:
    """Remove a group and its sub-groups from every hierarchy, as soon as they have no process.

    Raises `LabError` if they still have one after `timeout_s` seconds.
    """

    def removed() -> bool | Waiting:
        remaining = []
        for top, _ in cgroup_hierarchies():
            for directory, _, _ in os.walk(top / group, topdown=False):
                try:
                    os.rmdir(directory)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    remaining.append(f"{directory}: {error.strerror}")
        return Waiting(remaining[:3]) if remaining else True

    wait_until(removed, timeout_s, f"an empty cgroup {group}")


# -- packages --------------------------------------------------------------------------------


def missing_packages(packages: Mapping[str, str] = PACKAGES) -> list[str]:
    """Names of the packages that this box lacks."""
    return [name for name, file in packages.items() if not Path(file).exists()]


def prepare(say: Callable[[str], None] = print, packages: Mapping[str, str] = PACKAGES) -> None:
    """Install the packages that the box lacks; `LabError` for who is not root.

    `say` gets a line for each thing that takes time.
    """
    if os.geteuid() != 0:
        raise LabError("the lab needs root: it mounts, makes network namespaces and boots machines")
    if missing := missing_packages(packages):
        install(*missing, say=say)


def install(*packages: str, say: Callable[[str], None] = print) -> None:
    """Install Debian packages on the box with apt-get.

    Raises `LabError` if the box has no apt-get, or if that fails.
    """
    if shutil.which("apt-get") is None:
        raise LabError(f"this box has no apt-get; install by hand: {' '.join(packages)}")
    env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    with Path(tempfile.gettempdir(), "nodeagent-lab-apt.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # two apt-get at once: the second would fail
        descriptions = run("apt-cache", "show", *packages, check=False, timeout_s=60)
        if descriptions.returncode != 0:  # the lists of packages are missing, or old
            say("apt-get update")
            run("apt-get", "update", "-q", timeout_s=300, env=env)
        say(f"apt-get install {' '.join(packages)}")
        command = ("apt-get", "install", "-q", "-y", "--no-install-recommends", *packages)
        run(*command, timeout_s=600, env=env)

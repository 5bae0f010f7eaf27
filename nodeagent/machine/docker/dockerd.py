"""Inspects the dockerd executable and validates options with it, leaving the running daemon alone.

`Dockerd` implements `EngineProgram` of machine/docker/protocols.py. The module also defines the
constants and parsers that other code needs for dockerd.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret, as_host_error
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.docker.client import EngineSocket
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.model import CommandWord, Pin, SwarmFiles, SwarmObjects, SwarmSnapshot
from nodeagent.machine.network.api_errors import REQUEST_ERRORS
from nodeagent.machine.process.subprocesses import run, version_output
from nodeagent.machine.swarm.raft_snapshots import SnapshotChecker

PROGRAMS = (Path("/usr/sbin/dockerd"), Path("/usr/bin/dockerd"))  # Debian's package, Docker's own
TIMEOUT_S = 10
RUNNING_VERSION_TIMEOUT_S = 1.0
NOBODY = 2**31 - 7  # a user id that no account or process uses
NOT_ROOT = "needs to be started with root"  # moby cmd/dockerd/daemon.go, after the options' check


# The oldest supported Engine: the oldest that this release is tested with, and the first to support
# cgroup v2 (https://docs.docker.com/engine/release-notes/20.10/).
MIN_ENGINE_VERSION = (20, 10)

# The first version with `--validate`, which checks a file without starting the daemon: moby v23.0.0
# cmd/dockerd/options.go.
VALIDATE_SINCE = (23, 0)

# The Engine's network database, relative to its data-root (moby libnetwork).
NETWORK_DB = Path("network/files/local-kv.db")

# The environment variable with a program's Consul token. dockerd and classic Swarm accept the token
# in no other way (libkv, consul/api).
CONSUL_TOKEN_VARIABLE = "CONSUL_HTTP_TOKEN"

# The log lines that report a crash, the more precise pattern first. Go's stack trace follows them.
CRASH_PATTERNS = (r'level=panic msg="((?:[^"\\]|\\.)*)"', r"^(?:panic|fatal error): (.*)")


@frozen_dataclass
class _Program:
    """The installed executable. If any field differs, it has been replaced."""

    path: Path
    mtime_ns: int
    size_bytes: int
    inode: int


@frozen_dataclass
class _ProgramFacts:
    """Cached properties of one executable. They never change, and are slow to determine."""

    program: _Program
    version: str
    has_consul: bool | None = None  # None: not searched for yet


class Dockerd:
    """The program behind docker.service."""

    def __init__(
        self,
        candidates: Sequence[Path] = PROGRAMS,
        version_if_running: Callable[[Path], str] = lambda _: "",
    ) -> None:
        """`version_if_running` returns a program's version without starting it, or ""."""
        self._version_if_running = version_if_running
        self._candidates = candidates
        self._facts: _ProgramFacts | None = None
        self._snapshots = SnapshotChecker()

    def _find_program(self) -> _Program | None:
        """Return the first candidate that exists."""
        for path in self._candidates:
            with contextlib.suppress(OSError):
                stat = path.stat()
                return _Program(path, stat.st_mtime_ns, stat.st_size, stat.st_ino)
        return None

    def _load_facts(self) -> _ProgramFacts | None:
        """Return the cached properties of the installed program, including at least its version."""
        program = self._find_program()
        if program is None:
            return None
        if self._facts is None and (version := self._version_if_running(program.path)):
            self._facts = _ProgramFacts(program, version)
        if self._facts is None or self._facts.program != program:
            output = version_output(str(program.path))
            self._facts = _ProgramFacts(program, parse_version_output(output))
        return self._facts

    def version(self) -> str:
        facts = self._load_facts()
        return facts.version if facts else ""

    def has_consul(self) -> bool:
        """dockerd does not report this, so search the binary for the name of the Go package.

        Debian's later builds of 20.10 omit that package (debian/patches/avoid-consul).
        """
        facts = self._load_facts()
        if facts is None:
            return False
        if facts.has_consul is None:
            has_consul = _contains(facts.program.path, b"libkv/store/consul")
            facts = replace(facts, has_consul=has_consul)
            self._facts = facts
        return bool(facts.has_consul)

    def validation_error(self, options: Path, command: tuple[CommandWord, ...]) -> str:
        """Run `dockerd --validate`, or start an older dockerd without privileges.

        An Engine before 23.0 has no --validate. It is started as a user who is not root: it
        checks its options, and then refuses to continue before it has touched anything.
        """
        program = self._find_program()
        if program is None:
            return "there is no dockerd"
        if major_minor(self.version()) < VALIDATE_SINCE:
            flags = [word.text for word in command[1:]]
            return _start_as_nobody(program.path, flags, options)
        try:
            run(*validate_command(program.path, command, options))
        except HostError as error:
            if error.__cause__:  # it could not be run, or has timed out
                raise
            return _strip_error(str(error.cause), options)
        return ""

    def networks(self, data_root: str) -> tuple[str, ...]:
        """Search the network database for a pattern, without parsing its format (BoltDB).

        The result may therefore include the names of removed networks, which is harmless here.
        """
        try:
            contents = Path(data_root, NETWORK_DB).read_bytes()
        except FileNotFoundError:
            return ()
        except OSError as error:
            raise HostError("read the networks of", "the Docker Engine", error) from error
        # One network as the Engine stores it (moby libnetwork/network.go, `MarshalJSON`).
        encoded_names = re.findall(rb'"name":"([^"]*)","networkType":"', contents)
        names = {name.decode("utf-8", "replace") for name in encoded_names}
        return tuple(sorted(names))

    def swarm_snapshot(
        self, directory: Path, unlock_key: Callable[[], Secret] | None = None
    ) -> SwarmSnapshot | None:
        return self._snapshots.check(directory, unlock_key)

    # raft_wal imports `cryptography`, which an idle agent does not load.

    def swarm_files(self, directory: Path) -> SwarmFiles:
        from nodeagent.machine.swarm import raft_wal

        with as_host_error("read", directory, OSError, ValueError):
            return raft_wal.describe(directory)

    def swarm_objects(self, directory: Path) -> SwarmObjects:
        from nodeagent.machine.swarm import raft_objects, raft_wal

        with as_host_error("read the log in", directory, OSError, ValueError):
            return raft_objects.list_objects(raft_wal.read(directory, ""))

    def rewrite_swarm_log(self, directory: Path, endpoint: str, pins: Sequence[Pin] = ()) -> None:
        from nodeagent.machine.swarm import raft_wal

        with as_host_error("rewrite the log in", directory, OSError, ValueError):
            raft_wal.rewrite(directory, endpoint, pins)

    def renew_swarm_certificate(self, directory: Path) -> None:
        from nodeagent.machine.swarm import raft_wal

        with as_host_error("renew the certificate in", directory, OSError, ValueError):
            raft_wal.renew_certificate(directory)


def _contains(program: Path, text: bytes) -> bool:
    """Whether a binary contains a text. The file has about 100 MB, so it is mapped, not read."""
    with (
        as_host_error("read", program, OSError, ValueError),
        program.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents,
    ):
        return contents.find(text) >= 0


def _start_as_nobody(program: Path, flags: Sequence[str], options: Path) -> str:
    """Start dockerd as an unprivileged user; return why it refuses its options, or ""."""
    copy = options.with_suffix(".shown")  # only root can read `options`
    with as_host_error("check the options of", program, OSError, subprocess.SubprocessError):
        copy.unlink(missing_ok=True)  # left by a run that was killed
        descriptor = os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400)
        with open(descriptor, "wb") as file:
            file.write(options.read_bytes())
        os.chown(copy, NOBODY, NOBODY)
        try:
            result = subprocess.run(
                [str(program), *flags, f"--config-file={copy}"],
                capture_output=True,
                text=True,
                errors="replace",
                stdin=subprocess.DEVNULL,
                timeout=TIMEOUT_S,
                check=False,
                user=NOBODY,
                group=NOBODY,
                extra_groups=[],
                env={"PATH": os.environ.get("PATH", "")},
            )
        finally:
            copy.unlink(missing_ok=True)
    lines = [line for line in result.stderr.splitlines() if line.strip()]
    if NOT_ROOT in result.stderr or not lines:
        return ""
    reasons = [line for line in lines if not line.startswith("See 'dockerd --help'")]
    last_line = (reasons or lines)[-1]
    return _strip_error(last_line, copy)


def _strip_error(line: str, options: Path) -> str:
    """Return dockerd's error message without its standard prefix and the file's path."""
    line = re.sub(r"^(unable to configure the Docker daemon with file \S+: )", "", line)
    return line.replace(str(options), "the file").strip()


# -- Commands and output
#
# `Dockerd` and the facts of `diagnose` both run dockerd, each with its own timeouts, and share
# these functions.


def last_crash_message(lines: Sequence[str]) -> str:
    """Return the message of the last crash in dockerd's log; "" if there is none."""
    for pattern in CRASH_PATTERNS:
        for line in reversed(lines):
            crash = re.search(pattern, line)
            if crash:
                return crash[1]
    return ""


def major_minor(text: str) -> tuple[int, ...]:
    """Return (major, minor); a build without a number, such as `dev`, counts as newest."""
    numbers = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", text)
    if numbers is None:
        return (9999, 0)
    major, minor = numbers.groups()
    return (int(major), int(minor))


def parse_version_output(output: str) -> str:
    """Return the version in the output of `dockerd --version`, such as `20.10.24+dfsg1`; or ""."""
    match = re.search(r"version ([^\s,]+)", output)
    if match is None:
        return ""
    return match.group(1)


def validate_command(program: Path, command: Sequence[CommandWord], options: Path) -> list[str]:
    """Return the command that makes dockerd validate a daemon.json and exit.

    `command` is the ExecStart of the Engine's unit. Its flags are passed too, because an option
    that is set both as a flag and in the file is an error, which dockerd can only detect if it is
    given both.
    """
    flags = [word.text for word in command[1:]]
    return [str(program), *flags, "--validate", f"--config-file={options}"]


# -- The running Engine's version
#
# `dockerd --version` takes 0.1 s of CPU time, thirty times as much as a request. So the running
# Engine is asked instead, if it was started from the installed binary.


def version_if_running(program: Path) -> str:
    """Return the Engine's version if it runs the current contents of this file; otherwise ""."""
    try:
        return _engine_version() if _is_running(program) else ""
    except (HostError, OSError, *REQUEST_ERRORS):
        return ""


def _is_running(program: Path) -> bool:
    """Whether the Engine was started from this file; raises OSError if its unit is stopped."""
    from nodeagent.machine.systemd import SystemdManager  # imports a third-party library

    started_ns = mtime_cache.invocation_link(paths.ENGINE_UNIT).lstat().st_mtime_ns
    # A package sets the modification time of its files, but not their ctime: inode(7).
    installed_ns = max(program.stat().st_ctime_ns, program.lstat().st_ctime_ns)
    if installed_ns >= started_ns:
        return False
    unit = SystemdManager().unit(paths.ENGINE_UNIT)
    return unit.is_active and bool(unit.command) and program.samefile(unit.command[0].text)


def _engine_version() -> str:
    """Read the header `Server: Docker/26.1.5 (linux)`; /version would start subprocesses."""
    with EngineSocket(paths.ENGINE_SOCKET).client(RUNNING_VERSION_TIMEOUT_S) as client:
        response = client.get(f"{client.base_url}/_ping", timeout=RUNNING_VERSION_TIMEOUT_S)
    server = re.match(r"Docker/([^\s,]+) ", response.headers.get("Server", ""))
    return server[1] if server else ""

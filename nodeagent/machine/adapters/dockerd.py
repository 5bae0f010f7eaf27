"""The Docker Engine's program, asked without touching the daemon.

It implements `EngineProgram` of `machine.engines`. What holds for the program, whoever asks it, is
in `machine.engine_program`.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from nodeagent.errors import HostError
from nodeagent.machine import dockerd_flags
from nodeagent.machine.adapters.subprocesses import run, version_output
from nodeagent.machine.model import Word

TIMEOUT_S = 10
NOBODY = 2**31 - 7  # a user that no account and no process has
NOT_ROOT = "needs to be started with root"  # moby cmd/dockerd/daemon.go, after the options' check


@dataclass(frozen=True)
class _Program:
    """The installed program. It is another one when any of these differs."""

    path: Path
    mtime_ns: int
    size_bytes: int
    inode: int


@dataclass(frozen=True)
class _Known:
    """What one program has answered. It does not change, and each question takes a while."""

    program: _Program
    version: str
    has_consul: bool | None = None  # None: not looked for yet


class Dockerd:
    """The program behind docker.service."""

    def __init__(self, places: Sequence[Path] = dockerd_flags.PROGRAMS) -> None:
        self._places = places
        self._known: _Known | None = None

    def _program(self) -> _Program | None:
        """Return the first program that is there."""
        for path in self._places:
            with contextlib.suppress(OSError):
                stat = path.stat()
                return _Program(path, stat.st_mtime_ns, stat.st_size, stat.st_ino)
        return None

    def _ask_version(self) -> _Known | None:
        """Return what is known of the installed program, its version at least."""
        program = self._program()
        if program is None:
            return None
        if self._known is None or self._known.program != program:
            output = version_output(str(program.path))
            self._known = _Known(program, dockerd_flags.version_printed(output))
        return self._known

    def version(self) -> str:
        known = self._ask_version()
        return known.version if known else ""

    def has_consul(self) -> bool:
        """The program does not tell, so it is searched for the name of the package that does it.

        Debian's later builds of 20.10 leave that out (debian/patches/avoid-consul).
        """
        known = self._ask_version()
        if known is None:
            return False
        if known.has_consul is None:
            has_consul = _contains(known.program.path, b"libkv/store/consul")
            known = replace(known, has_consul=has_consul)
            self._known = known
        return bool(known.has_consul)

    def refusal(self, options: Path, command: tuple[Word, ...]) -> str:
        """Have the program check the file, or start it without the rights to do any harm.

        An Engine before 23.0 cannot check a file alone. It is started as a user who is not root: it
        checks its options, and then refuses to go on before it has touched anything.
        """
        program = self._program()
        if program is None:
            return "there is no dockerd"
        if dockerd_flags.version_of(self.version()) < dockerd_flags.VALIDATE_SINCE:
            flags = [word.text for word in command[1:]]
            return _start_as_nobody(program.path, flags, options)
        try:
            run(*dockerd_flags.validation(program.path, command, options))
        except HostError as error:
            if error.__cause__:  # it could not be asked, or did not answer in time
                raise
            return _reason(str(error.cause), options)
        return ""

    def networks(self, data_root: str) -> tuple[str, ...]:
        """Find them by a pattern, without the store's format (bolt).

        So names of networks that are gone may be among them, which does no harm here.
        """
        try:
            contents = Path(data_root, dockerd_flags.NETWORK_STORE).read_bytes()
        except FileNotFoundError:
            return ()
        except OSError as error:
            raise HostError("read the networks of", "the Docker Engine", error) from error
        # One network as the Engine keeps it (moby libnetwork/network.go, `MarshalJSON`).
        encoded_names = re.findall(rb'"name":"([^"]*)","networkType":"', contents)
        names = {name.decode("utf-8", "replace") for name in encoded_names}
        return tuple(sorted(names))


def _contains(program: Path, text: bytes) -> bool:
    """Whether a text is in a program of some 100 MB, which is not read into memory for that."""
    try:
        with (
            program.open("rb") as file,
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents,
        ):
            return contents.find(text) >= 0
    except (OSError, ValueError) as error:
        raise HostError("read", program, error) from error


def _start_as_nobody(program: Path, flags: Sequence[str], options: Path) -> str:
    """Return what the program says against its options when it is started without any rights."""
    copy = options.with_suffix(".shown")  # `options` are for root alone
    try:
        copy.unlink(missing_ok=True)  # of a run that was killed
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
    except (OSError, subprocess.SubprocessError) as error:
        raise HostError("check the options of", program, error) from error
    lines = [line for line in result.stderr.splitlines() if line.strip()]
    if NOT_ROOT in result.stderr or not lines:
        return ""
    reasons = [line for line in lines if not line.startswith("See 'dockerd --help'")]
    last_line = (reasons or lines)[-1]
    return _reason(last_line, copy)


def _reason(line: str, options: Path) -> str:
    """Return the Engine's words without what leads up to them, and without the file's name."""
    line = re.sub(r"^(unable to configure the Docker daemon with file \S+: )", "", line)
    return line.replace(str(options), "the file").strip()

"""Lets commands share an SSH connection: ControlMaster in ssh_config(5).

A connection stays open for a minute after its last use, so the next command needs no login. Its
socket is named after all that a login depends on, including the known host key. After a change to
any of that, ssh therefore logs in again and checks the key.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
import time
from collections.abc import Callable

from nodeagent.core.errors import HostError
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.interpreter import Interpreter
from nodeagent.machine.ssh.login import RemoteResult

MAX_IDLE_S = 60
MAX_AGE_S = 600  # at which no new command uses it, so that a revoked key stops working
# A connection of an earlier command that is silent for so long is not used. It may not have
# survived a suspension, a change of networks or a power cut, and ssh notices that only after 45 s.
MAX_SILENCE_S = 2.0
# On macOS a socket's path is limited to 104 bytes, of which the name and ssh's suffix take 56.
_MAX_DIRECTORY_BYTES = 47

#: A call, and the function that waits for its answer until a deadline.
StartedCall = tuple[Call, Callable[[float], RemoteResult]]


class Connection:
    """The connection to one machine, which the first ssh with its options opens."""

    def __init__(self, identity: str | None) -> None:
        """Commands with the same `identity` share it; with None, none does. Raises HostError."""
        seed = f"{identity or os.urandom(16)!r}\n{time.time() // MAX_AGE_S}"
        name = hashlib.sha256(seed.encode(errors="replace")).hexdigest()[:24]
        self._socket = os.path.join(_socket_directory(), name)
        #: Whether an earlier command has opened it, and it has not answered this one yet.
        self.is_unconfirmed = os.path.exists(self._socket)
        self.started: list[StartedCall] = []  # see `SshClient.prepare`
        self._idle: list[Interpreter] = []

    @property
    def options(self) -> tuple[str, ...]:
        path = self._socket.replace("%", "%%")
        return (
            *("-o", "ControlMaster=auto", "-o", f"ControlPersist={MAX_IDLE_S}"),
            *("-o", f'ControlPath="{path}"'),
        )

    def abandon(self) -> None:
        """Make the next ssh log in again. The old connection ends when its sessions have."""
        with contextlib.suppress(OSError):
            os.unlink(self._socket)
        self.is_unconfirmed = False
        self.started.clear()
        self._idle.clear()

    def keep(self, interpreter: Interpreter) -> None:
        """Keep one session for the next call: sshd allows only ten on a connection."""
        self._idle[:] = [] if interpreter.ssh.uses_scarce_files else [interpreter]

    def take_started(self, call: Call) -> Callable[[float], RemoteResult] | None:
        found = [wait_for_answer for started, wait_for_answer in self.started if started == call]
        self.started = [each for each in self.started if each[0] != call]
        return found[0] if found else None

    def take_interpreter(self) -> Interpreter | None:
        with contextlib.suppress(IndexError):
            interpreter = self._idle.pop()
            if interpreter.is_usable:
                return interpreter
        return None


def _socket_directory() -> str:
    """Return a directory that only this user can enter: a socket in it gives root on a machine."""
    parent = os.environ.get("XDG_RUNTIME_DIR", "")
    path = f"{parent}/nodeagent-ssh"
    # After `su`, the variable may still name the directory of another user.
    is_own = os.path.isdir(parent) and os.stat(parent).st_uid == os.getuid()
    if not is_own or len(os.fsencode(parent)) > _MAX_DIRECTORY_BYTES:
        path = f"/tmp/nodeagent-ssh-{os.getuid()}"  # macOS's TMPDIR is too long
    try:
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, 0o700)
        found = os.lstat(path)
    except OSError as error:
        raise HostError("create", path, error) from error
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        hint = "remove it, or set XDG_RUNTIME_DIR to a directory of your own"
        raise HostError("keep SSH connections in", path, "it is not private to you", hint)
    return path

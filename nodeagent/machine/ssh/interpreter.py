"""Runs several Python scripts on a machine through one SSH session, one after another.

`python3 -` in a new session takes two round trips, and starts ssh, a shell and Python. Here a
script takes one round trip and a fork. Each script still has a process of its own, which ends with
its main thread. The session ends with the command on the user's computer, or when it is idle.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence

from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.pipes import PipedProgram

#: The shell scripts that run their standard input as Python.
PYTHON_SCRIPTS = ("python3 -", 'python3 - "$@"')
MAX_IDLE_S = 5.0  # after which no more scripts are sent; the machine waits twice as long

# It has to start under Python 3.6, as the scripts do. The mark precedes a script's output, and
# follows both of its streams with the exit code.
_SERVER = f"""
import hashlib, http.client, json, os, platform, select, subprocess, sys, typing
while True:
    is_asked = select.select([0], [], [], {2 * MAX_IDLE_S})[0]
    line = sys.stdin.buffer.readline() if is_asked else b""
    if not line.endswith(b"\\n"):
        os._exit(0)
    mark, arguments, source = json.loads(line)
    os.write(1, mark.encode())
    child = os.fork()
    if not child:
        break
    status = os.waitpid(child, 0)[1]
    code = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)
    for stream in (2, 1):
        os.write(stream, ("%03d%s" % (code, mark)).encode())
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
sys.argv = ["-"] + arguments
exec(compile(source, "<stdin>", "exec"), dict(__name__="__main__"))
sys.stdout.flush()
os._exit(0)
"""
#: The shell script and the argument that start the machine's end.
START = ('exec python3 -c "$1"', _SERVER)
_CODE_DIGITS = 3


class NotStartedError(Exception):
    """The machine has not confirmed that it has started the script."""


class Interpreter:
    """The local end of a session that runs `START`. Creating it raises OSError."""

    def __init__(self, ssh_command: list[str]) -> None:
        self._ssh = PipedProgram(ssh_command)
        self._has_answered = False
        self._used_at = time.time()  # unlike the monotonic clock, it counts a suspension

    @property
    def is_usable(self) -> bool:
        return self._ssh.close.alive and abs(time.time() - self._used_at) < MAX_IDLE_S

    @property
    def is_worth_keeping(self) -> bool:
        return not self._ssh.uses_scarce_files

    def run(
        self, source: str, arguments: Sequence[str], deadline: float, start_deadline: float
    ) -> RemoteResult:
        """Return the script's result, or ssh's if the session ends or cannot be opened.

        Raises NotStartedError if the machine is silent until an earlier `start_deadline`, or if the
        session has ended since the last script. Otherwise raises as `PipedProgram.wait` does.
        """
        mark = os.urandom(16).hex()
        self._ssh.send(json.dumps([mark, arguments, source]).encode() + b"\n")
        try:
            exit_code = None
            if self._wait_for_start(mark.encode(), deadline, start_deadline):
                exit_code = self._wait_for_end(mark.encode(), deadline)
            result = self._ssh.wait(deadline) if exit_code is None else self._ssh.result(exit_code)
        except BaseException:
            self._ssh.close()
            raise
        if exit_code is None:
            self._ssh.close()
        self._ssh.output.clear()
        self._ssh.errors.clear()
        self._has_answered, self._used_at = True, time.time()
        return result

    def _wait_for_start(self, mark: bytes, deadline: float, start_deadline: float) -> bool:
        output = self._ssh.output
        try:
            # The output before the mark is that of a login shell, and is short.
            has_started = self._ssh.wait_until(
                lambda: output.find(mark, 0, 2**20) >= 0, min(deadline, start_deadline)
            )
        except TimeoutError:
            if start_deadline < deadline:
                raise NotStartedError from None
            raise
        if has_started:
            del output[: output.index(mark) + len(mark)]
        elif self._has_answered:
            raise NotStartedError
        return has_started

    def _wait_for_end(self, mark: bytes, deadline: float) -> int | None:
        """Return the script's exit code; None if the session has ended."""
        streams = (self._ssh.output, self._ssh.errors)
        if not self._ssh.wait_until(lambda: all(it.endswith(mark) for it in streams), deadline):
            return None
        start = -len(mark) - _CODE_DIGITS
        code = streams[0][start : -len(mark)]
        for stream in streams:
            del stream[start:]
        return int(code) if code.isdigit() else 1

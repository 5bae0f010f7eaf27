"""The user's end of a session of calls, whose other end is call_server.py.

A new SSH session takes two round trips, and starts ssh, a shell and Python. Here a call takes one
round trip and a fork. The session ends with the command on the user's computer, or when it is idle.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from nodeagent.core import advice, json_records, paths
from nodeagent.machine.ssh import call_server, calls
from nodeagent.machine.ssh.calls import Call
from nodeagent.machine.ssh.login import RemoteResult
from nodeagent.machine.ssh.pipes import PipedProgram

MAX_IDLE_S = call_server.MAX_IDLE_S / 2  # after which no more calls are sent
_IMPORTED = re.compile(r"^from (nodeagent\S*) import (\([^)]*\)|.*)", re.MULTILINE)
_CODE_DIGITS = 3


class NotStartedError(Exception):
    """The machine has not confirmed that it has started the call."""


class Interpreter:
    """A session that runs `server_command`. Creating it raises OSError."""

    def __init__(self, ssh_command: list[str]) -> None:
        self.ssh = PipedProgram(ssh_command)
        self._mark = b""
        self._used_at = time.time()  # unlike the monotonic clock, it counts a suspension

    @property
    def is_usable(self) -> bool:
        return self.ssh.is_running and abs(time.time() - self._used_at) < MAX_IDLE_S

    def start(self, call: Call, deadline: float, start_deadline: float, *, is_stream: bool) -> bool:
        """Start a call; return False if the session has ended, and `ssh` has the reason.

        The call may have run even then, so it must not be sent again. Raises NotStartedError if the
        machine is silent until an earlier `start_deadline`, and otherwise as `PipedProgram.wait`.
        """
        modules = modules_for(call.function.__module__)
        request = {
            "module": call.function.__module__,
            "function": call.function.__name__,
            "arguments": json_records.to_json(call.arguments),
            "digests": {name: _digest(name) for name in modules},
            "is_stream": is_stream,
        }
        missing = self._send({**request, "sources": {}}, deadline, start_deadline)
        if missing:
            sources = {name: _source(name) for name in modules if name in missing}
            missing = self._send({**request, "sources": sources}, deadline, deadline)
        return missing is not None

    def result(self, deadline: float) -> RemoteResult:
        """Return the call's result, or ssh's if the session ends; raises as `start` does."""
        mark, streams = self._mark, (self.ssh.output, self.ssh.errors)
        if not self.ssh.wait_until(lambda: all(it.endswith(mark) for it in streams), deadline):
            result = self.ssh.wait(deadline)
            self.ssh.close()
            return result
        start = -len(mark) - _CODE_DIGITS
        code = streams[0][start : -len(mark)]
        for stream in streams:
            del stream[start:]
        result = self.ssh.result(int(code) if code.isdigit() else 1)
        for stream in streams:
            stream.clear()
        self._used_at = time.time()
        return result

    def _send(
        self, request: Mapping[str, object], deadline: float, start_deadline: float
    ) -> list[str] | None:
        """Return the modules that the machine lacks; None if the session has ended."""
        mark = os.urandom(16).hex()
        self._mark, output = mark.encode(), self.ssh.output
        self.ssh.send(json.dumps({**request, "mark": mark}).encode() + b"\n")
        # The output before the mark is that of a login shell, and is short.
        search = functools.partial(re.compile(self._mark + b"(.*)\n").search, output, 0, 2**20)
        try:
            self.ssh.wait_until(lambda: bool(search()), min(deadline, start_deadline))
        except TimeoutError:
            if start_deadline < deadline:
                raise NotStartedError from None
            raise
        found = search()
        if found is None:
            return None
        missing = found[1].decode("utf-8", "replace").split()
        del output[: found.end()]
        return missing


def server_command() -> tuple[str, ...]:
    """Return the words that start call_server.py, on a Python without any other packages."""
    return ("python3", "-ISc", _source(call_server.__name__), str(paths.CALLED_MODULES))


@functools.cache
def modules_for(name: str) -> tuple[str, ...]:
    """Return the names of all modules that a machine needs for the functions of this one."""
    found: dict[str, None] = {}
    pending = [name, calls.__name__, advice.__name__]  # an error imports it when it is raised
    while pending:
        name = pending.pop()
        if name in sys.modules and name not in found:
            found[name] = None
            pending.append(name.rpartition(".")[0])
            for parent, names in _IMPORTED.findall(_source(name)):
                pending += [parent, *(f"{parent}.{each}" for each in re.findall(r"\w+", names))]
    return tuple(found)


@functools.cache
def _source(name: str) -> str:
    return Path(str(sys.modules[name].__file__)).read_text("utf-8")


def _digest(name: str) -> str:
    return hashlib.sha256(f"{name}\n{_source(name)}".encode()).hexdigest()[:32]

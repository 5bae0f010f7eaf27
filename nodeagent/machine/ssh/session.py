"""A script on another machine that runs for as long as this process does, such as a lock's holder.

Its standard input is a pipe from this process, so it reads the end of that when we are killed.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import subprocess
import threading
import time
from collections.abc import Sequence

from nodeagent.core.errors import HostError
from nodeagent.machine.ssh.login import SESSION_KEEPALIVE_S

MAX_LINE_BYTES = 4096


class SshSession:
    """Implements `RemoteSession` for the command line of ssh."""

    def __init__(self, machine: str, command: Sequence[str]) -> None:
        self._machine = machine
        pipe = subprocess.PIPE
        try:
            self._process = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0
            )
        except OSError as error:
            raise HostError("run", "ssh", error) from error
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._input = self._process.stdin
        self._output = self._process.stdout
        os.set_blocking(self._input.fileno(), False)
        self._closed = threading.Event()
        self._keepalive = threading.Thread(target=self._send_keepalives, daemon=True)
        self._keepalive.start()

    def ask(self, *, timeout_s: float) -> str:
        self._send(b"?\n")
        deadline = time.monotonic() + timeout_s
        line = b""
        with selectors.DefaultSelector() as selector:
            selector.register(self._output, selectors.EVENT_READ)
            while len(line) < MAX_LINE_BYTES and selector.select(deadline - time.monotonic()):
                byte = self._output.read(1)
                if byte == b"\n":
                    return line.decode("utf-8", "replace")
                if not byte:
                    break
                line += byte
        raise HostError("run a command on", self._machine, "its session gives no answer")

    def close(self) -> None:
        self._closed.set()
        self._keepalive.join()
        self._input.close()
        try:
            self._process.wait(SESSION_KEEPALIVE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._output.close()

    def _send_keepalives(self) -> None:
        while not self._closed.wait(SESSION_KEEPALIVE_S):
            self._send(b"\n")

    def _send(self, line: bytes) -> None:
        with contextlib.suppress(OSError):  # it has ended, and `ask` reports that
            self._input.write(line)

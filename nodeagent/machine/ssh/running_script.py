"""Runs a script of remote_script.py on a machine, with pipes to and from it.

The script reads end-of-file when this process ends, however it ends, and must then exit.
"""

from __future__ import annotations

import contextlib
import os
import threading
from concurrent.futures import Future

from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import RemoteShell

# $1 is the script's length. `python3 -` would wait for the end of its input.
RUN_SCRIPT = "exec python3 -Ic 'import sys; exec(sys.stdin.buffer.read(int(sys.argv[1])))' \"$1\""


class RunningScript:
    """`writer` leads to the script's standard input, and `reader` comes from its output."""

    def __init__(self, shell: RemoteShell, machine: str, script: str) -> None:
        """Start the script; raises HostError if this process has too many open files."""
        try:
            (its_input, own_output), (own_input, its_output) = os.pipe(), os.pipe()
        except OSError as error:
            raise HostError("run a command on", machine, error.strerror) from error
        self.reader, self.writer = os.fdopen(own_input, "rb"), os.fdopen(own_output, "wb")
        self._exit_code: Future[int] = Future()
        source = script.encode()

        def run() -> None:
            try:
                with os.fdopen(its_input, "rb") as stdin, os.fdopen(its_output, "wb") as output:
                    length = str(len(source))
                    result = shell.attach(machine, RUN_SCRIPT, length, output=output, stdin=stdin)
                self._exit_code.set_result(result)
            except Exception as error:  # noqa: BLE001  `close` raises it again
                self._exit_code.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        with contextlib.suppress(BrokenPipeError):  # `close` tells why
            self.writer.write(source)
            self.writer.flush()

    def close(self) -> int:
        """End the script, and return its exit code; raises HostError if the connection failed."""
        self.reader.close()
        with contextlib.suppress(BrokenPipeError):
            self.writer.close()
        return self._exit_code.result()

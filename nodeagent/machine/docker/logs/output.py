"""Prints a node's messages from any thread, and exits when the user's command has ended."""

from __future__ import annotations

import contextlib
import os
import select
import sys
import threading

from nodeagent.machine.docker.logs.messages import HEARTBEAT_S, Message

_MAX_SPOOL_BYTES = 2**30
_SPOOL_DIRECTORY = "/var/tmp"  # /tmp may be in memory
_printing = threading.Lock()


def send_heartbeats() -> None:
    while not select.select([sys.stdin], [], [], HEARTBEAT_S)[0]:
        print_message(Message("heartbeat").encode())
    os._exit(0)


def print_message(message: bytes) -> None:
    with _printing:
        try:
            sys.stdout.buffer.write(message)
            sys.stdout.buffer.flush()
        except OSError:
            os._exit(0)


class Spool:
    """Keeps messages in a file without a name until they are printed.

    A followed log has to be read before Docker rotates it away, however slowly the user reads.
    """

    def __init__(self) -> None:
        import tempfile

        self._changed = threading.Condition()
        self._sizes: list[int] = []  # of the messages that the printer has not taken yet
        self._end = self._room = 0
        with contextlib.suppress(OSError):  # logs are needed even if the disk is not writable
            # It stays open until the process ends, which also deletes it.
            self._file = tempfile.TemporaryFile(dir=_SPOOL_DIRECTORY)  # noqa: SIM115
            disk = os.statvfs(_SPOOL_DIRECTORY)
            self._room = min(disk.f_bavail * disk.f_frsize // 4, _MAX_SPOOL_BYTES)
        threading.Thread(target=self._print_all, daemon=True).start()

    def put(self, message: bytes) -> None:
        """If there is no room, wait until all earlier messages are printed."""
        with self._changed:
            if self._append(message):
                self._sizes.append(len(message))
                self._end += len(message)
                self._changed.notify_all()
            else:
                self.drain()
                print_message(message)

    def drain(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._end)

    def _append(self, message: bytes) -> bool:
        if self._end + len(message) > self._room:
            return False
        try:
            return os.pwrite(self._file.fileno(), message, self._end) == len(message)
        except OSError:
            return False

    def _print_all(self) -> None:
        start = 0
        while True:
            with self._changed:
                if start and start == self._end:
                    start = self._end = self._file.truncate(0)
                    self._changed.notify_all()
                self._changed.wait_for(lambda: self._sizes)
                sizes, self._sizes = self._sizes, []
            for size in sizes:
                print_message(os.pread(self._file.fileno(), size, start))
                start += size

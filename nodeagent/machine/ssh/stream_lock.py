"""An flock on a machine that a command on the user's computer holds through a stream."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator

from nodeagent.machine.ssh.calls import questions
from nodeagent.machine.ssh.remote_programs import in_threads

WAIT_S = 2.0  # for the stream of a command that has just been killed


def hold(path: str, name: str, *, is_again: bool, expiry_s: float) -> Iterator[str | None]:
    """Yield None for each question while we hold the lock, or else once the other holder's name.

    The file contains the name of its last holder. With `is_again`, we have lost the lock, and
    nobody else may have held it since.
    """
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "r+b", 0) as file:
        is_locked = in_threads(lambda it: fcntl.flock(it, fcntl.LOCK_EX), [file], WAIT_S)
        holder = file.readall().decode("utf-8", "replace").rstrip("\n")
        if not is_locked or (is_again and holder not in ("", name)):
            yield holder
            return
        file.truncate(0)
        file.write(f"{name}\n".encode())
        yield from questions(expiry_s)

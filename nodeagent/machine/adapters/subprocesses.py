"""Programs of this machine, run to their end.

The other adapters start systemctl, ip and the like by this one function, so that every program has
a time-out and fails in the same way.
"""

from __future__ import annotations

import functools
import os
import subprocess
import threading

from nodeagent.errors import HostError

TIMEOUT_S = 10  # for a program that only asks or tells; pass more to one that waits

_asking_version = threading.Lock()


def run(*command: str, timeout_s: float = TIMEOUT_S) -> str:
    """Run a program and return what it wrote to standard output.

    Raises HostError if it is not there, does not end in time or fails; then with the first line of
    its message. There is nothing on standard input: a program that asks a question does not wait.
    """
    operation = f"run {' '.join(command[:2])} for"  # as in `run systemctl start for`
    target = command[-1]
    try:
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            stdin=subprocess.DEVNULL,
            errors="replace",
        )
    except subprocess.TimeoutExpired as error:
        raise HostError(operation, target, f"no answer in {timeout_s:.0f} s") from error
    except OSError as error:
        raise HostError(operation, target, error) from error
    if result.returncode != 0:
        message = result.stderr.strip() or result.stdout.strip()
        if not message:
            message = f"exit code {result.returncode}"
        raise HostError(operation, target, message.splitlines()[0])
    return result.stdout


def version_output(program: str) -> str:
    """Return what a program prints for --version, without asking the same file twice.

    Some need a tenth of a second of a processor for it. Raises HostError as `run` does.
    """
    try:
        file = os.stat(program)
    except OSError as error:
        raise HostError("ask for its version", program, error) from error
    with _asking_version:
        return _version_output(program, file.st_mtime_ns, file.st_ino)


@functools.lru_cache(maxsize=4)
def _version_output(program: str, _mtime_ns: int, _inode: int) -> str:
    return run(program, "--version")

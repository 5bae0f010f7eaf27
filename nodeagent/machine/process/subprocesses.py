"""Runs local programs and returns their output.

The other adapters start systemctl, ip and the like with `run`, so that every program has a timeout
and fails in the same way.
"""

from __future__ import annotations

import functools
import os
import subprocess
import threading

from nodeagent.core import paths
from nodeagent.core.errors import HostError

TIMEOUT_S = 10  # for a program that returns at once; pass more for one that waits
# The minimum while apt installs a new machine's packages, perhaps on its only processor. Two
# programs that hang still end within the watchdog's 60 s.
BESIDE_APT_TIMEOUT_S = 25

_version_lock = threading.Lock()


def run(*command: str, timeout_s: float = TIMEOUT_S, input_text: str = "") -> str:
    """Run a program and return what it wrote to standard output.

    Raises HostError if it is not installed, times out or fails; in the last case with the first
    line of its error message. Standard input has only `input_text`, so no prompt waits.
    """
    if os.path.exists(paths.PACKAGES_PENDING):
        timeout_s = max(timeout_s, BESIDE_APT_TIMEOUT_S)
    operation = f"run {' '.join(command[:2])} for"  # as in `run systemctl start for`
    target = command[-1]
    try:
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            input=input_text or None,
            stdin=None if input_text else subprocess.DEVNULL,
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
    """Return what a program prints for --version; the result is cached until the file changes.

    Some programs need a tenth of a second of processor time for it. Raises HostError as `run` does.
    """
    try:
        file = os.stat(program)
    except OSError as error:
        raise HostError("ask for its version", program, error) from error
    with _version_lock:
        return _cached_version_output(program, file.st_mtime_ns, file.st_ino)


@functools.lru_cache(maxsize=4)
def _cached_version_output(program: str, _mtime_ns: int, _inode: int) -> str:
    return run(program, "--version")

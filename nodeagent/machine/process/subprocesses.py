"""Runs local programs and returns their output.

The other adapters start systemctl, ip and the like with `run`, so that every program has a timeout
and fails in the same way.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import subprocess
import threading
from collections.abc import Iterable, Sequence

from nodeagent.core import paths
from nodeagent.core.errors import CommandTimeout, HostError, as_host_error

TIMEOUT_S = 10  # for a program that returns at once; pass more for one that waits
# The minimum while apt installs a new machine's packages, perhaps on its only CPU. Two
# programs that hang still end within the watchdog's 60 s.
BESIDE_APT_TIMEOUT_S = 25

_version_lock = threading.Lock()


def run(*command: str, timeout_s: float = TIMEOUT_S, input_text: str = "") -> str:
    """Run a program and return what it wrote to standard output.

    Raises HostError if it is not installed, times out or fails; in the last case with the first
    line of its error message. Standard input contains only `input_text`, so a prompt cannot block.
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


def run_to_end(
    name: str, command: Sequence[str], timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Run a program and let the caller check its exit code; `name` is its name in errors.

    Raises HostError if it cannot be started or times out. Its children are killed with it.
    """
    with as_host_error("run", name, OSError):
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
            start_new_session=True,
        )
    with process:
        try:
            output, errors = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired as error:
            raise CommandTimeout(name, timeout_s) from error
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


def version_output(program: str) -> str:
    """Return what a program prints for --version; the result is cached until the file changes.

    Some programs need 0.1 s of CPU time for it. Raises HostError as `run` does.
    """
    with as_host_error("ask for its version", program, OSError):
        file = os.stat(program)
    with _version_lock:
        return _cached_version_output(program, file.st_mtime_ns, file.st_ino)


@functools.lru_cache(maxsize=4)
def _cached_version_output(program: str, _mtime_ns: int, _inode: int) -> str:
    return run(program, "--version")


# -- Transient units


def systemd_run_command(
    *command: str, options: Iterable[str], properties: Iterable[str] = ()
) -> list[str]:
    """Return the systemd-run(1) command line that runs a command as a transient unit.

    The command then runs outside the sandbox of the agent's unit, and outlives the calling process.
    `properties` are the unit's properties, as NAME=VALUE.
    """
    settings = [f"--property={setting}" for setting in properties]
    words = [word.replace("$", "$$") for word in command]  # systemd would expand variables
    return ["systemd-run", "--quiet", "--collect", *options, *settings, *words]

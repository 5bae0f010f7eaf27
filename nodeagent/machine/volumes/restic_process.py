"""Runs one restic command, with its credential files in place for as long as it runs.

Your computer sends this file to a machine on which only restic is installed (restic.py), so it must
use only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from typing import IO, TypedDict


class Call(TypedDict):
    """A restic command, with its environment and its credential files."""

    command: list[str]
    environment: dict[str, str]
    directory: str  # the working directory
    timeout_s: float
    files_directory: str  # created for this call, and removed afterwards
    files: dict[str, str]  # their texts, by their names in that directory


class ResticOutcome(TypedDict):
    """The exit code and the error output of a command."""

    exit_code: int | None  # None: it was killed at its timeout
    errors: str


def run(call: Call, output: IO[bytes]) -> ResticOutcome:
    """Write the command's standard output to a file. Its children are killed with it."""
    try:
        for name, text in call["files"].items():
            os.makedirs(call["files_directory"], 0o700, exist_ok=True)
            path = os.path.join(call["files_directory"], name)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
                file.write(text)
        return _wait_for(call, output)
    except OSError as error:
        return {"exit_code": 1, "errors": str(error)}
    finally:
        shutil.rmtree(call["files_directory"], ignore_errors=True)


def _wait_for(call: Call, output: IO[bytes]) -> ResticOutcome:
    with subprocess.Popen(
        call["command"],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.PIPE,
        env=call["environment"],
        cwd=call["directory"],
        start_new_session=True,
    ) as process:
        try:
            errors = process.communicate(timeout=call["timeout_s"])[1]
        except subprocess.TimeoutExpired as timeout:
            return {"exit_code": None, "errors": (timeout.stderr or b"").decode("utf-8", "replace")}
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    return {"exit_code": process.returncode, "errors": errors.decode("utf-8", "replace")}

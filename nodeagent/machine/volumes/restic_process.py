"""Runs one restic command, with its credential files in place for as long as it runs.

It also runs on a machine on which only restic is installed (remote_restic.py), so it must need only
the standard library.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from dataclasses import field, replace
from typing import IO, NoReturn

from nodeagent.core import json_records
from nodeagent.core.frozen_dataclass import frozen_dataclass


@frozen_dataclass
class Call:
    """A restic command, with its environment and its credential files."""

    command: list[str]
    environment: dict[str, str] = field(repr=False)
    directory: str  # the working directory
    timeout_s: float
    files_directory: str  # created for this call, and removed afterwards
    files: dict[str, str] = field(repr=False)  # their texts, by their names in that directory


@frozen_dataclass
class ResticOutcome:
    """The exit code and the error output of a command."""

    exit_code: int | None  # None: it was killed at its timeout
    errors: str


def run(call: Call, output: IO[bytes]) -> ResticOutcome:
    """Write the command's standard output to a file. Its children are killed with it."""
    try:
        for name, text in call.files.items():
            os.makedirs(call.files_directory, 0o700, exist_ok=True)
            path = os.path.join(call.files_directory, name)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
                file.write(text)
        return _wait_for(call, output)
    except OSError as error:
        return ResticOutcome(1, str(error))
    finally:
        shutil.rmtree(call.files_directory, ignore_errors=True)


def run_on_pipe(call: Call) -> NoReturn:
    """Run the command on a pipe's output. The outcome is the last line of the pipe's errors."""
    outcome = run(call, sys.stdout.buffer)
    outcome = replace(outcome, errors=outcome.errors[-4000:])
    print(f"\n{json_records.dump(outcome)}", file=sys.stderr)
    sys.exit(0)


def _wait_for(call: Call, output: IO[bytes]) -> ResticOutcome:
    with subprocess.Popen(
        call.command,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.PIPE,
        env=call.environment,
        cwd=call.directory,
        start_new_session=True,
    ) as process:
        try:
            errors = process.communicate(timeout=call.timeout_s)[1]
        except subprocess.TimeoutExpired as timeout:
            return ResticOutcome(None, (timeout.stderr or b"").decode("utf-8", "replace"))
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    return ResticOutcome(process.returncode, errors.decode("utf-8", "replace"))

"""Runs pip and shiv, with which a release's file is built."""

from __future__ import annotations

import importlib.util
import logging
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from nodeagent.core.errors import HostError

log = logging.getLogger(__name__)

#: Dependencies of the wheel that only a build needs. A release's file does not include them.
BUILD_TOOLS = ("pip", "shiv")
SOURCE_DATE_EPOCH = "1700000000"  # a date that every zip can hold, and the same in every build
TIMEOUT_S = 900
WITHOUT_A_BUILD = "or name the file of a release with --program FILE"


def check_installed() -> None:
    """Raise HostError if this installation lacks one of BUILD_TOOLS."""
    missing = [name for name in BUILD_TOOLS if importlib.util.find_spec(name) is None]
    if missing:
        cause = f"{sys.executable} has no {', '.join(missing)}"
        hint = f"install nodeagent again with its dependencies, {WITHOUT_A_BUILD}"
        raise HostError("build", "the program for the machines", cause, hint)


def run_tool(tool: str, arguments: Sequence[str], scratch: Path, *, target: str, hint: str) -> None:
    """Run a tool with this Python and the user's configuration; raises HostError if it fails.

    It runs in `scratch`, because `python -m` would import from the user's current directory.
    """
    operation = f"run {tool} for"
    try:
        result = subprocess.run(
            [sys.executable, "-m", tool, *arguments],
            cwd=scratch,
            env={**os.environ, "SOURCE_DATE_EPOCH": SOURCE_DATE_EPOCH},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise HostError(operation, target, f"no end within {TIMEOUT_S} s", hint) from error
    except OSError as error:
        raise HostError(operation, target, error, hint) from error
    if result.returncode:
        log.debug("%s printed:\n%s", tool, result.stdout)
        cause = _last_error(result.stdout) or f"exit status {result.returncode}"
        raise HostError(operation, target, cause, hint)


def _last_error(output: str) -> str:
    """Return the last line that pip has marked as an error, or else the last line."""
    lines = output.strip().splitlines()
    errors = [line.removeprefix("ERROR: ") for line in lines if line.startswith("ERROR: ")]
    return (errors or lines or [""])[-1]

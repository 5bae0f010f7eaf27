"""Runs `nodeagent run` inside a machine, with a wall clock hours off. Not part of the program.

Only the agent's own clock is changed. `HOURS` is a file with the number of hours that it is ahead,
and may be written while the agent runs; without that file it is one hour.

The usual tool for this is libfaketime. But the agent compares its monotonic clock with systemd's,
so that this one has to stay as it is, and with that setting libfaketime breaks every sleep.
"""

from __future__ import annotations

import contextlib
import sys
import time
from pathlib import Path

from nodeagent import cli

HOURS = Path("/run/hours")

real_time = time.time


def later() -> float:
    """The time that the agent gets from `time.time()`."""
    hours = 1.0
    with contextlib.suppress(OSError):
        hours = float(HOURS.read_text("ascii"))
    return real_time() + hours * 3600


time.time = later

if __name__ == "__main__":
    sys.exit(cli.main(["run"]))

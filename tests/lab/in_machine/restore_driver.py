"""Runs `nodeagent restore-here` inside a machine, and dies after each change. Not of the program.

It survives a change that it repeats, as the agent's driver does with `mortal`. After those that
/root/power has in its lines, it stops instead, for the test to cut the power.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from nodeagent import cli
from nodeagent.agent.converge import cycle
from nodeagent.agent.converge.changes import Change
from nodeagent.machine.protocols import Host

CHANGES = Path("/root/changes")
POWER = Path("/root/power")
STOPPED = Path("/run/stopped")


def main() -> int:
    make = cycle.apply_change

    def apply(change: Change, host: Host) -> None:
        make(change, host)
        CHANGES.touch()
        if str(change) in CHANGES.read_text().splitlines():
            return
        with CHANGES.open("a") as file:
            print(change, file=file)
        if POWER.exists() and str(change) in POWER.read_text().splitlines():
            STOPPED.touch()
            os.kill(os.getpid(), signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGKILL)

    cycle.apply_change = apply
    return cli.main(["restore-here"])


if __name__ == "__main__":
    sys.exit(main())

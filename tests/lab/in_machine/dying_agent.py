"""Runs `nodeagent run` inside a machine, and dies at a chosen change. Not part of the program.

Files below `/run/driver` say when, and what else is different:

    die_after   the number of a change, the first of this process being 1: it dies after that one,
                by SIGKILL, and never again
    mortal      while this exists, it dies after each change that it makes for the first time, but
                not after one that it repeats: what is noted before a file is written has to be
                noted again by the next process
    hold        while this exists, the quorum step waits, and so do those after it. What one server
                alone does for the cluster, another one does
    changes     gets one line for every change that was made
    died        exists when it has died
"""

from __future__ import annotations

import dataclasses
import os
import signal
import sys
from pathlib import Path
from typing import Any

from nodeagent import cli
from nodeagent.agent import step_order
from nodeagent.agent.converge import cycle
from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.plan import AnyStep, Plan, wait
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

DIRECTORY = Path("/run/driver")
DIE_AFTER = DIRECTORY / "die_after"
MORTAL = DIRECTORY / "mortal"
HOLD = DIRECTORY / "hold"
CHANGES = DIRECTORY / "changes"
DIED = DIRECTORY / "died"


def held(step: AnyStep) -> AnyStep:
    """The same step, but that it waits while the file `hold` exists."""

    def diff(spec: NodeSpec, state: Any) -> Plan:
        return wait("the test") if HOLD.exists() else step.diff(spec, state)

    return dataclasses.replace(step, diff=diff)


def main() -> int:
    changes_left = -1  # until it dies; it never does if this is negative
    if DIE_AFTER.exists() and not DIED.exists():
        changes_left = int(DIE_AFTER.read_text())
    make = cycle.apply_change

    def apply(change: Change, host: Host) -> None:
        """Make the change as the agent does, and die after it if it is time to."""
        nonlocal changes_left
        make(change, host)
        is_new = not CHANGES.exists() or str(change) not in CHANGES.read_text().splitlines()
        with CHANGES.open("a") as file:
            print(change, file=file)
        changes_left -= 1
        if changes_left == 0 or (is_new and MORTAL.exists()):
            DIED.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    cycle.apply_change = apply
    step_order.STEPS = tuple(
        held(step) if step.name == "quorum" else step for step in step_order.STEPS
    )
    return cli.main(["run"])


if __name__ == "__main__":
    sys.exit(main())

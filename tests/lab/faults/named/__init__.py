"""Faults that are put into real machines, to see what `nodeagent diagnose` finds.

Each module of this package has a table `FAULTS` for one group of checks. A test of the journey
`diagnose` or of the campaign of that name injects each fault, reads the first finding, and repairs
it. An `Act` is what is done to a machine; most are shell scripts. Where none undoes the
fault, it is repaired by the commands that `diagnose` prints, as they stand.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

Act = Callable[[Machine], object]  # the result has no meaning


@dataclass(frozen=True)
class Fault:
    """One fault, and what `diagnose` has to say about it."""

    name: str
    inject: Act
    #: The id of the check that must have the first finding.
    check: str
    #: Words that must be in the cause that it names.
    words: str
    #: Makes the machine whole again. When its agent runs after that, `diagnose` must find nothing.
    #: None: what `diagnose` advises does.
    undo: Act | None = None
    #: Checks that may find something as well, and that a naive tool would blame: never the first.
    naive: tuple[str, ...] = ()
    #: Which machine gets it: `server`, the only one of its cluster; `worker`, a worker of that one;
    #: `trio`, one of three servers; `classic`, a server with classic Swarm.
    on: str = "server"
    #: Whether the agent is paused before, so that it does not repair the fault.
    is_paused: bool = True

    def repair(self, machine: Machine, said: Mapping[str, Any] | None = None) -> None:
        if self.undo is not None:
            self.undo(machine)
        else:
            follow_advice(machine, self.check, said)


def follow_advice(machine: Machine, check: str, said: Mapping[str, Any] | None = None) -> None:
    """Type the commands that `diagnose` prints for this check, or has just `said`.

    systemd starts some daemons again and again, and in between there is nothing to say of them.
    """

    def advice() -> list[str] | Waiting:
        answer = json.loads(machine.run("nodeagent", "diagnose", "--json", check=False).stdout)
        return _commands(answer, check) or Waiting(answer["verdict"])

    commands = _commands(said, check) if said else []
    commands = commands or wait_until(advice, 60, f"advice of {check}")
    script = "\n".join(("set +e", *commands))  # as in a terminal: a `grep` may find nothing
    machine.sh(script, check=False, timeout_s=90)


def _commands(said: Mapping[str, Any], check: str) -> list[str]:
    for row in said["checks"]:
        if row["id"] == check and row["status"] in ("fail", "warn") and row["fix"]:
            return list(row["fix"])
    return []

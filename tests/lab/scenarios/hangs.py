"""What an agent says, and what its verbs answer, while something hangs."""

from __future__ import annotations

import json
import time

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

# So long may the agent sleep, ask and ask again before it says what is wrong (test_partition.py).
NOTICED_S = 100
WATCHDOG_S = 60  # of nodeagent.service: whatever hangs, a round is over before that


def message(machine: Machine) -> str:
    return str(cluster.status(machine).get("sentence", "no word from the agent"))


def wait_says(machine: Machine, words: str, timeout_s: float = NOTICED_S) -> str:
    """Return the message of its agent once these words are in it."""

    def says() -> str | Waiting:
        said = message(machine)
        return said if words in said else Waiting(said)

    return wait_until(says, timeout_s, f"{machine.name} to say: {words}")


def answers(machine: Machine, words: str) -> float:
    """`status` and `plan` answer, and say the same; returns how long the plan took."""
    shown = machine.run("nodeagent", "status", check=False).stdout
    assert words in " ".join(shown.split()), shown
    began = time.monotonic()
    planned = machine.run("nodeagent", "plan", "--json", check=False, timeout_s=WATCHDOG_S).stdout
    took_s = time.monotonic() - began
    steps = json.loads(planned)["steps"].values()
    told = " ".join(step[key] for step in steps for key in ("waits_for", "blocked", "error"))
    assert words in told, told
    return took_s

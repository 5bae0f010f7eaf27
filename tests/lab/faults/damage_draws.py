"""What the two tests of randomly drawn damages share: their seed, and what they demand."""

from __future__ import annotations

from typing import Any

from tests.lab.rig.host import run
from tests.lab.rig.lab import Machine

#: A node that is healthy at so many checks in a row has not noticed the damage.
HEALTHY_CHECKS = 3
#: The share of all damages that has to be named, and that of a few, of which more can be missed.
NAMED = 0.9
NAMED_OF_A_FEW = 0.6


def seed() -> int:
    """Another one after each commit, and the same for the same."""
    return int(run("git", "rev-list", "--count", "HEAD").stdout)


def record_baseline(machine: Machine) -> bool:
    """Record a node's baseline; returns whether that worked, which says that it is healthy."""
    return machine.run("nodeagent", "changes", "--record-baseline", check=False).returncode == 0


def is_alarm(answer: dict[str, Any]) -> bool:
    return answer["verdict"]["outcome"] in ("fail", "warn")

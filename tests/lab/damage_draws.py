"""What the two tests of randomly drawn damages share: their seed, and what they demand."""

from __future__ import annotations

from typing import Any

from tests.lab.host import run
from tests.lab.lab import Machine

#: A node that is well at so many looks in a row has not noticed the damage.
WELL_LOOKS = 3
#: The share of all damages that has to be named, and that of a few, of which more can be missed.
NAMED = 0.9
NAMED_OF_A_FEW = 0.6


def seed() -> int:
    """Another one after each commit, and the same for the same."""
    return int(run("git", "rev-list", "--count", "HEAD").stdout)


def remember(machine: Machine) -> bool:
    """Have a node written down as it is; returns whether it was, which says that it is well."""
    return machine.run("nodeagent", "changes", "--remember", check=False).returncode == 0


def is_alarm(answer: dict[str, Any]) -> bool:
    return answer["verdict"]["outcome"] in ("fail", "warn")

"""Asks `diagnose` again and again while something goes on, and keeps what it said."""

from __future__ import annotations

import contextlib
import json
import re
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.lab.rig.host import LabError
from tests.lab.rig.lab import Machine

PAUSE_S = 1.5  # between two looks, which would otherwise take a processor for themselves


@dataclass
class Looks:
    """What was said on one machine."""

    name: str
    #: How often each outcome was said.
    outcomes: Counter[str] = field(default_factory=Counter)
    #: The messages of all that was neither healthy, converging nor late, with their times.
    blamed: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.name}: {dict(self.outcomes)}"


@contextlib.contextmanager
def looking(machines: Sequence[Machine], pause_s: float = PAUSE_S) -> Iterator[list[Looks]]:
    """Ask on all these machines until the block ends; a machine that is off is left out."""
    has_ended = threading.Event()
    all_looks = [Looks(machine.name) for machine in machines]
    threads = [
        threading.Thread(target=_look, args=(machine, looks, has_ended, pause_s))
        for machine, looks in zip(machines, all_looks, strict=True)
    ]
    for thread in threads:
        thread.start()
    try:
        yield all_looks
    finally:
        has_ended.set()
        for thread in threads:
            thread.join()


def _was_only_late(said: dict[str, Any]) -> bool:
    """Whether nothing was found, and facts are missing only because the box is overloaded."""
    reasons = [row["reason"] for row in said["checks"] if row["status"] == "unknown"]
    are_timeouts = all(re.search("timeout|no answer|in time", reason) for reason in reasons)
    return said["verdict"]["outcome"] == "incomplete" and are_timeouts


def _look(machine: Machine, looks: Looks, has_ended: threading.Event, pause_s: float) -> None:
    began = time.monotonic()
    while not has_ended.is_set():
        age_s = time.monotonic() - began
        try:
            asked = machine.run("nodeagent", "diagnose", "--json", check=False, timeout_s=60)
            said = json.loads(asked.stdout)
        except (LabError, ValueError):  # it has not begun its boot, or has no nodeagent yet
            has_ended.wait(0.2)
            continue
        verdict = said["verdict"]
        looks.outcomes[verdict["outcome"]] += 1
        if verdict["outcome"] not in ("ok", "converging") and not _was_only_late(said):
            looks.blamed.append(
                f"{machine.name} after {age_s:.0f} s: {verdict['sentence']} {said['unknown'] or ''}"
            )
        has_ended.wait(pause_s)

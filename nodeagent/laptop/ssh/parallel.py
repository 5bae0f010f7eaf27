"""Works on several machines at a time, for all of the laptop's verbs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent import futures
from typing import TypeVar

from nodeagent.laptop.machine_lists.machine_list import Target

MAX_PARALLEL = 16  # machines
T = TypeVar("T")


def in_parallel(action: Callable[[Target], T], targets: Sequence[Target]) -> list[T]:
    """Call `action` for all machines in parallel; return the results in the targets' order."""
    with futures.ThreadPoolExecutor(MAX_PARALLEL) as pool:
        return list(pool.map(action, targets))

"""Why a stack cannot be deployed to this cluster, although its files are correct."""

from __future__ import annotations

from collections.abc import Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Problem, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass


@frozen_dataclass
class Refusal:
    """A line of `advice` that is indented is a command."""

    problem: Problem
    advice: Sequence[str] = ()


def refusal_error(stack: str, refusals: Sequence[Refusal]) -> RefusedError:
    lines = [f"stack {stack} was not changed:"]
    for refusal in refusals:
        lines += map(one_line, (f"{refusal.problem}.", *refusal.advice))
    return RefusedError("\n".join(lines))

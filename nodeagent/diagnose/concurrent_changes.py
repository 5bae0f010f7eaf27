"""Nothing is blamed for what was seen while the agent was changing it.

Facts are collected beside the agent, without its lock. A file that was missing at first and a step
that is done at last are both true, and look like a fault together.
"""

from __future__ import annotations

from collections.abc import Callable

from nodeagent import paths
from nodeagent.diagnose.findings import Facts, Verdict
from nodeagent.errors import HostError
from nodeagent.machine import json_text
from nodeagent.machine.protocols import Files

MAX_LOOKS = 4  # an agent that never comes to rest must not keep its fault from being told

Look = Callable[[], tuple[Facts, Verdict]]


def steady_look(look: Look, files: Files) -> tuple[Facts, Verdict]:
    """Return the first look that blames nothing, or during which the agent did not get on."""
    for _ in range(MAX_LOOKS):
        before = _standing(files)
        facts, verdict = look()
        if verdict.outcome in ("ok", "converging") or _standing(files) == before:
            break
    return facts, verdict


def _standing(files: Files) -> list[str]:
    """Return the state of each step, and the change that is being made; [] where nobody can say."""
    try:
        steps = json_text.parse(files.read(paths.STATUS) or "")["steps"].values()
        return [step["sentence" if step["state"] == "changing" else "state"] for step in steps]
    except (HostError, ValueError, TypeError, KeyError, AttributeError):
        return []

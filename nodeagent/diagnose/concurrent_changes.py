"""Repeats a diagnosis during which the agent changed the node, to avoid false findings.

Facts are collected while the agent runs, without its lock. A file may be missing when it is read,
and its step may be done a moment later. Both facts are true, but together they look like a fault.
"""

from __future__ import annotations

from collections.abc import Callable

from nodeagent.core import json_text, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.protocols import Files
from nodeagent.shared.findings import Facts, Verdict

MAX_ATTEMPTS = 4  # so that a fault is reported even if the agent never stops changing things


def diagnose_until_stable(
    diagnose: Callable[[], tuple[Facts, Verdict]], files: Files, *, is_root: bool = False
) -> tuple[Facts, Verdict]:
    """Call `diagnose` until it finds no fault, or the agent made no progress during the call.

    An incomplete result gets one more attempt: a source may have been late only because systemd or
    the processors were busy for a moment. Without root it would be incomplete again. Return the
    result of the last call.
    """
    for attempt in range(MAX_ATTEMPTS):
        before = _step_states(files)
        facts, verdict = diagnose()
        if is_root and attempt == 0 and verdict.outcome == "incomplete":
            continue
        if verdict.outcome in ("ok", "converging") or _step_states(files) == before:
            break
    return facts, verdict


def _step_states(files: Files) -> list[str]:
    """Return the state of each step, or the change it is making; [] if the status is unreadable."""
    try:
        steps = json_text.parse(files.read(paths.STATUS) or "")["steps"].values()
        return [step["sentence" if step["state"] == "changing" else "state"] for step in steps]
    except (HostError, ValueError, TypeError, KeyError, AttributeError):
        return []

"""What is wrong may mend itself; what goes on being wrong is cured, once it has lasted.

A file below /run remembers since when something has been wrong, so that neither a restart of the
agent nor a kill begins the count anew, and a reboot does.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent.converge.changes import Change, RemoveFile, WriteFile
from nodeagent.converge.plan import Plan, change, wait
from nodeagent.machine import json_text


def noted_s(note: str | None) -> float | None:
    """Return the time with which a note begins; None where there is none, or it is damaged."""
    try:
        return json_text.time_of((note or "").partition(" ")[0])
    except ValueError:
        return None


def outlast(
    path: Path,
    noted: str | None,
    now_s: float,
    trouble: str,
    lasts_s: float,
    words: str,
    cure: Change,
) -> Plan:
    """Wait with these words until `trouble` has lasted, then cure it; `path` remembers since when.

    `noted` is what stands in that file, such as `1000.000 Consul`: seconds of the monotonic clock
    and the trouble. Another trouble starts the count afresh. `now_s` is of the same clock.
    """
    since_s = noted_s(noted)
    noted_trouble = (noted or "").partition(" ")[2]
    if since_s is None or noted_trouble != trouble:
        return change(WriteFile(path, f"{now_s:.3f} {trouble}", 0o600))
    if now_s - since_s < lasts_s:
        return wait(words)
    return change(RemoveFile(path), cure)  # killed between, it waits once more

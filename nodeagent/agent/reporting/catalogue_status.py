"""The status line that a node puts into Consul's catalogue, where every worker can read it."""

from __future__ import annotations

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.core.redaction import redact


def status_line(cycle: Cycle) -> str:
    """Return the node's state without the errors and the values of its spec that a step quotes.

    A step that waits says for what, and quotes another program only after a colon.
    """
    worst = cycle.worst_result
    if worst is None:
        return redact(cycle.message)
    pause = f"{redact(cycle.paused)}; " if cycle.paused else ""
    detail = "nodeagent status on that node says more"
    if worst.state == "waiting":
        detail = redact(worst.message.partition(": ")[0])
    return f"{pause}{worst.state} at {worst.name}: {detail}"

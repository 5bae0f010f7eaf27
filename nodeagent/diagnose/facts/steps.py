"""What the agent's own steps say of this node: the same as `nodeagent plan` shows.

A step knows better than any check what its part of the machine has to be like. So the steps are
asked again for each diagnosis, and not read from the agent's last status, which may be from before
the fault.
"""

from __future__ import annotations

import threading
from typing import TypedDict, cast

from nodeagent import paths
from nodeagent.converge.reason_codes import ReasonCode
from nodeagent.diagnose.facts import TOTAL_TIMEOUT_S, Context, Source
from nodeagent.errors import HostError, SpecError
from nodeagent.machine.model import JsonObject

ANSWER_S = TOTAL_TIMEOUT_S - 0.2  # so that what the other steps have said is not lost


class StepRow(TypedDict, total=False):
    """How a step stands: see StepResult in converge/cycle.py."""

    name: str
    state: str
    sentence: str
    fix: str
    notice: str
    detail: str
    code: ReasonCode
    subject: str


def _steps(context: Context) -> list[StepRow]:
    """Return how the steps stand, in their order.

    The states are those of a paused node (converge/cycle.py): nothing is changed, and a step with
    something to change is `due`. Where the time has run out, the last one is `unknown`: it is the
    step that did not answer. [] where there is no spec to go by, which the source `spec` reports.
    """
    ask_steps = context.ask_steps
    if ask_steps is None:
        raise HostError("ask", "the steps", "they are on another machine")
    if not context.probes.is_root():
        raise PermissionError(1, "", "the steps")
    if not context.has(paths.SPEC):
        return []

    told_rows: list[JsonObject] = []
    errors: list[Exception] = []

    def ask() -> None:
        try:
            ask_steps(told_rows.append)
        except SpecError:
            pass  # the source `spec` has the sentence
        except Exception as error:  # noqa: BLE001  it is raised again below
            errors.append(error)

    # A daemon thread, because a step may wait for longer than this command is to take.
    thread = threading.Thread(target=ask, name="ask-steps", daemon=True)
    thread.start()
    limit_s = ANSWER_S * context.probes.patience
    thread.join(limit_s)
    if errors:
        raise errors[0]
    rows = cast("list[StepRow]", list(told_rows))
    if thread.is_alive():
        last_name = rows[-1]["name"] if rows else "nothing"
        silence = f"no answer within {limit_s:.1f} s from the step after {last_name}"
        rows.append({"name": "", "state": "unknown", "sentence": silence, "fix": ""})
    return rows


STEPS = Source("steps", _steps)
SOURCES = (STEPS,)

"""Facts from the agent's own steps: the same results that `nodeagent plan` shows.

A step knows better than any check what its part of the machine should be like. So the steps are
queried anew for each diagnosis. The agent's last status is not used, because it may be from before
the fault.
"""

from __future__ import annotations

import threading
from typing import TypedDict, cast

from nodeagent.core import paths
from nodeagent.core.errors import HostError, SpecError
from nodeagent.diagnose.collect import Context, FactSource
from nodeagent.diagnose.timeouts import TOTAL_TIMEOUT_S
from nodeagent.machine.model import JsonObject
from nodeagent.shared.reason_codes import ReasonCode

STEPS_TIMEOUT_S = TOTAL_TIMEOUT_S - 0.2  # so that the results of the other steps are not lost


class StepFacts(TypedDict, total=False):
    """A step's result: see StepResult in agent/converge/cycle.py."""

    name: str
    state: str
    sentence: str
    fix: str
    notice: str
    detail: str
    code: ReasonCode
    subject: str


def _step_results(context: Context) -> list[StepFacts]:
    """Return the steps' results, in their order.

    The states are those of a paused node (agent/converge/cycle.py): nothing is changed, and a step
    with something to change is `due`. Where the time has run out, the last one is `unknown`: it is
    the step that did not answer. [] where there is no spec to go by, which the source `spec`
    reports.
    """
    ask_steps = context.ask_steps
    if ask_steps is None:
        raise HostError("ask", "the steps", "they are on another machine")
    if not context.probes.is_root():
        raise PermissionError(1, "", "the steps")
    if not context.exists(paths.SPEC):
        return []

    reported: list[JsonObject] = []
    errors: list[Exception] = []

    def query() -> None:
        try:
            ask_steps(reported.append)
        except SpecError:
            pass  # the source `spec` reports it
        except Exception as error:  # noqa: BLE001  it is raised again below
            errors.append(error)

    # A daemon thread, because a step may wait for longer than this command is to take.
    thread = threading.Thread(target=query, name="ask-steps", daemon=True)
    thread.start()
    limit_s = STEPS_TIMEOUT_S * context.probes.timeout_factor
    thread.join(limit_s)
    if errors:
        raise errors[0]
    results = cast("list[StepFacts]", list(reported))
    if thread.is_alive():
        last_name = results[-1]["name"] if results else "nothing"
        message = f"no answer within {limit_s:.1f} s from the step after {last_name}"
        results.append({"name": "", "state": "unknown", "sentence": message, "fix": ""})
    return results


STEPS = FactSource("steps", _step_results)

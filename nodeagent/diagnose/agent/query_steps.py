"""Asks for the states of the agent's steps, for `diagnose` and `changes`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodeagent.core import paths

if TYPE_CHECKING:
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.process.threads import StepCallback


def query_step_states(report: StepCallback) -> None:
    """Report each step's present state, and change nothing; raises SpecError for an invalid spec.

    The running agent is queried first, which is quicker. If its answer is incomplete, this process
    observes the steps itself.
    """
    from nodeagent.machine.process import threads

    reported: set[str] = set()

    def report_once(step: JsonObject) -> None:
        if step["name"] not in reported:
            reported.add(step["name"])
            report(step)

    if not threads.query_socket(paths.STEPS_SOCKET, report_once):
        from nodeagent.agent.step_states import observe_step_states

        observe_step_states(report_once)

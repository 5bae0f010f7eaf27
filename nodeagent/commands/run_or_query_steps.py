"""Runs the agent's loop for a verb such as `apply`, or asks for the states of its steps."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nodeagent.core import paths
from nodeagent.core.errors import Exit, UsageError

if TYPE_CHECKING:
    from nodeagent.agent import main_loop
    from nodeagent.agent.converge.cycle import Cycle
    from nodeagent.agent.converge.plan import AnyStep
    from nodeagent.agent.reporting.status_file import Listener
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.process.steps_socket import StepCallback


def require_spec_file(arguments: argparse.Namespace) -> None:
    """Raise UsageError if the spec is to come from standard input."""
    from nodeagent.machine.terminal.input_file import STANDARD_INPUT

    if arguments.spec == STANDARD_INPUT:
        raise UsageError("--spec needs a file here, because every round reads it again")


def make_loop(
    arguments: argparse.Namespace,
    listener: Listener | None = None,
    steps: Sequence[AnyStep] | None = None,
) -> main_loop.Loop:
    """Return the agent's loop on this machine, ready to run.

    Without `steps` it has those of a node, and first handles a change of role or host name.
    `listener` is called whenever the status changes. The status file belongs to the running agent,
    so only the verb `run` writes it.
    """
    from nodeagent.agent import main_loop
    from nodeagent.agent.reporting.status_file import StatusFile
    from nodeagent.agent.step_order import STEPS
    from nodeagent.machine.local_host import local_host

    require_spec_file(arguments)
    is_whole_node = not steps
    steps = steps or STEPS
    host = local_host()
    status_file = StatusFile(
        files=host.files if arguments.verb == "run" else None,
        clock=host.clock,
        pid=os.getpid(),
        node=host.network.hostname(),
        steps=[step.name for step in steps],
        listener=listener,
    )
    return main_loop.Loop(host, steps, status_file, arguments.spec, may_change_role=is_whole_node)


def query_step_states(report: StepCallback) -> None:
    """Report each step's present state, and change nothing; raises SpecError for an invalid spec.

    The running agent is queried first, which is quicker. If its answer is incomplete, this process
    observes the steps itself.
    """
    from nodeagent.machine.process import steps_socket

    reported: set[str] = set()

    def report_once(step: JsonObject) -> None:
        if step["name"] not in reported:
            reported.add(step["name"])
            report(step)

    if not steps_socket.query(paths.STEPS_SOCKET, report_once):
        from nodeagent.agent.answer_plan_and_diagnose import observe_step_states

        observe_step_states(report_once)


def exit_code(cycle: Cycle) -> Exit:
    """Return how a verb ends after its last cycle.

    A failure counts as waiting, because it may be transient: only what needs an operator is
    BLOCKED.
    """
    if cycle.is_ready:
        return Exit.OK
    if cycle.is_blocked:
        return Exit.BLOCKED
    return Exit.WAITING

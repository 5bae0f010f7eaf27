"""What the verbs that change this node share: the root check, the agent's loop, the exit code."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nodeagent.commands.verbs import VERBS
from nodeagent.core import paths
from nodeagent.core.errors import Exit, NotRootError, UsageError

if TYPE_CHECKING:
    from nodeagent.agent import main_loop
    from nodeagent.agent.converge.cycle import Cycle
    from nodeagent.agent.converge.plan import AnyStep
    from nodeagent.agent.reporting.status_file import Listener
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.process.steps_socket import StepCallback


def require_root(verb: str) -> None:
    """Raise NotRootError, with the command to use instead, unless this process is root.

    Raises UsageError on a system other than Linux, where sudo would not help.
    """
    require_linux(verb)
    if os.geteuid() == 0:
        return
    if _takes_cluster(verb) and _has_no_spec():
        raise NotRootError(_not_a_node_message(verb))
    raise NotRootError(f"{verb} needs root: sudo nodeagent {verb}")


def require_linux(verb: str) -> None:
    """Raise UsageError where a verb that is about to work on this machine cannot, as on macOS."""
    if sys.platform != "linux":
        raise UsageError(_not_a_node_message(verb))


def _not_a_node_message(verb: str) -> str:
    advice = f"run it on one, or see nodeagent {verb} --help"
    if _takes_cluster(verb):
        advice = f"name the cluster's directory, as in nodeagent {verb} CLUSTER"
    return f"this machine is not a node: {advice}"


def _takes_cluster(verb: str) -> bool:
    return verb in VERBS and VERBS[verb].takes_cluster


def _has_no_spec() -> bool:
    """Whether the spec is missing. One in a directory that only root can read may exist."""
    try:
        paths.SPEC.stat()
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False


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

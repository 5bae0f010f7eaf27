"""What the verbs that change this node share: the root check, the agent's loop, the exit code."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nodeagent.commands.verbs import VERBS
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError, NotRootError, UsageError

if TYPE_CHECKING:
    from nodeagent.agent import main_loop
    from nodeagent.agent.converge.cycle import Cycle
    from nodeagent.agent.converge.plan import AnyStep
    from nodeagent.agent.reporting import status
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.process.steps_socket import StepCallback
    from nodeagent.machine.protocols import Host
    from nodeagent.spec.spec import NodeSpec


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
    listener: status.Listener | None = None,
    steps: Sequence[AnyStep] | None = None,
) -> main_loop.Loop:
    """Return the agent's loop on this machine, ready to run.

    Without `steps` it has those of a node, and first handles a change of role or host name.
    `listener` is called whenever the status changes. The status file belongs to the running agent,
    so only the verb `run` writes it.
    """
    from nodeagent.agent import main_loop
    from nodeagent.agent.leave import leave_cluster
    from nodeagent.agent.reporting import status
    from nodeagent.agent.step_order import STEPS
    from nodeagent.machine.local_host import local_host

    require_spec_file(arguments)
    is_whole_node = not steps
    steps = steps or STEPS
    host = local_host()
    status_file = status.StatusFile(
        files=host.files if arguments.verb == "run" else None,
        clock=host.clock,
        pid=os.getpid(),
        node=host.network.hostname(),
        steps=[step.name for step in steps],
        listener=listener,
    )
    loop = main_loop.Loop(host=host, steps=steps, status=status_file, spec_path=arguments.spec)
    if is_whole_node:
        loop.role_step = leave_cluster.ROLE_STEP
    return loop


def current_steps(spec: NodeSpec, host: Host) -> Sequence[AnyStep]:
    """Return a node's steps, or only the step `role` while a change of role is pending."""
    from nodeagent.agent.leave import leave_cluster
    from nodeagent.agent.step_order import STEPS
    from nodeagent.agent.steps.node.identity import recorded_role

    with contextlib.suppress(HostError):  # the step `identity` says what is wrong
        present_role = recorded_role(host.files.read(paths.IDENTITY))
        if present_role not in ("", spec.role):
            return (leave_cluster.ROLE_STEP,)
    return STEPS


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
        observe_step_states(report_once)


def observe_step_states(report: StepCallback) -> None:
    """Observe each step in this process, which may be the agent's, and report its state.

    The first result may be for `install`, which is not one of the agent's steps: it reports that
    files which that verb wrote have been changed.
    """
    from nodeagent.agent.converge.changes import EnableUnit
    from nodeagent.agent.converge.cycle import StepResult, run_cycle
    from nodeagent.agent.install import install
    from nodeagent.agent.steps.node import resolve_spec
    from nodeagent.machine.host_wrappers import without_sd_notify
    from nodeagent.machine.local_host import local_host

    def progress(result: StepResult) -> None:
        report(result.as_json())

    host = without_sd_notify(local_host())
    # The check unit.agent gives more detail on an agent that is not enabled.
    changes = [
        change for change in install.repair_changes(host) if change != EnableUnit(paths.AGENT_UNIT)
    ]
    if changes:
        progress(StepResult("install", "due", str(changes[0]), "nodeagent install"))
    spec = resolve_spec.load(host, may_ask_provider=False)
    run_cycle(spec, host, current_steps(spec, host), progress, paused="diagnose is looking")


def is_final(cycle: Cycle) -> bool:
    """Whether another cycle would be no use: the node is ready, or an operator has to act."""
    return cycle.is_ready or cycle.is_blocked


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

"""What the verbs have in common that change this node: root, the agent's loop, the exit code."""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nodeagent import paths
from nodeagent.errors import Exit, HostError, NotRootError, UsageError

if TYPE_CHECKING:
    from nodeagent.agent import main_loop, status
    from nodeagent.converge.cycle import Cycle
    from nodeagent.converge.plan import AnyStep
    from nodeagent.machine.adapters.steps_socket import Tell
    from nodeagent.machine.model import JsonObject
    from nodeagent.machine.protocols import Host
    from nodeagent.spec.spec import NodeSpec


def need_root(verb: str) -> None:
    """Raise NotRootError, with the command that works, for anybody else."""
    if os.geteuid() != 0:
        raise NotRootError(f"{verb} needs root: sudo nodeagent {verb}")


def need_spec_file(arguments: argparse.Namespace) -> None:
    """Raise UsageError if the spec is to come from standard input."""
    from nodeagent.machine.adapters.input_file import STANDARD_INPUT

    if arguments.spec == STANDARD_INPUT:
        raise UsageError("--spec needs a file here, for every round reads it again")


def make_loop(
    arguments: argparse.Namespace,
    listener: status.Listener | None = None,
    steps: Sequence[AnyStep] | None = None,
) -> main_loop.Loop:
    """Return the agent's loop on this machine, ready to run.

    Without `steps` it has those of a node, and takes up a new role or host name before them.
    `listener` is called with each news of the status. The status file is the running agent's, so
    only the verb `run` writes it.
    """
    from nodeagent.agent import main_loop, status
    from nodeagent.agent.step_order import STEPS
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.operations.leave import leave_cluster

    need_spec_file(arguments)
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


def steps_now(spec: NodeSpec, host: Host) -> Sequence[AnyStep]:
    """Return a node's steps; or, where the spec gives it another role, the one that comes first."""
    from nodeagent.agent.step_order import STEPS
    from nodeagent.operations.leave import leave_cluster
    from nodeagent.steps.node.identity import recorded_role

    with contextlib.suppress(HostError):  # the step `identity` says what is wrong
        present_role = recorded_role(host.files.read(paths.IDENTITY))
        if present_role not in ("", spec.role):
            return (leave_cluster.ROLE_STEP,)
    return STEPS


def ask_steps(tell: Tell) -> None:
    """Tell how each step stands now, and change nothing; raises SpecError if the spec is wrong.

    The running agent is asked, which is quicker. Where it does not tell all, this process looks.
    """
    from nodeagent.machine.adapters import steps_socket

    told: set[str] = set()

    def tell_once(row: JsonObject) -> None:
        if row["name"] not in told:
            told.add(row["name"])
            tell(row)

    if not steps_socket.ask(paths.STEPS_SOCKET, tell_once):
        look_at_steps(tell_once)


def look_at_steps(tell: Tell) -> None:
    """Do the same in this process, which can be the agent's.

    The first is `install`, which is no step of the agent's: it says whether the files that this
    verb has written are still the same.
    """
    from nodeagent.converge.changes import EnableUnit
    from nodeagent.converge.cycle import StepResult, run_cycle
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.protocols import without_sd_notify
    from nodeagent.operations.provision import install
    from nodeagent.steps.node import node_spec

    def progress(result: StepResult) -> None:
        tell(result.as_json())

    host = without_sd_notify(local_host())
    # The check unit.agent says more of an agent that is not enabled.
    changes = [change for change in install.repairs(host) if change != EnableUnit(paths.AGENT_UNIT)]
    if changes:
        progress(StepResult("install", "due", str(changes[0]), "nodeagent install"))
    spec = node_spec.load(host, may_ask_provider=False)
    run_cycle(spec, host, steps_now(spec, host), progress, paused="diagnose is looking")


def is_final(cycle: Cycle) -> bool:
    """Whether another cycle would be no use: the node is ready, or an operator has to act."""
    return cycle.is_ready or cycle.is_blocked


def exit_code(cycle: Cycle) -> Exit:
    """Return how a verb ends after its last cycle.

    A failure counts as a wait, for it may pass: only what needs an operator is BLOCKED.
    """
    if cycle.is_ready:
        return Exit.OK
    if cycle.is_blocked:
        return Exit.BLOCKED
    return Exit.WAITING

"""The command `leave`: remove this node from its cluster.

It runs the agent's loop with a single step, `leave`, which drains the node and removes it from the
Swarm and from Consul. Each round starts from the observed state, so running the command again
completes a run that was killed or timed out.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import time
from typing import Any

from nodeagent.agent.operations.progress import ProgressPrinter
from nodeagent.commands.arguments import add_spec_option, require_root, require_spec_file, seconds
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import HostError, SpecError
from nodeagent.machine.terminal import confirm


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "leave",
        run,
        about="remove this node from its cluster; if interrupted, run it again to continue",
        example="sudo nodeagent leave --timeout 600",
    )
    add_spec_option(parser)
    parser.add_argument(
        "--timeout",
        type=seconds,
        metavar="S",
        default=300.0,
        help="stop waiting after S seconds, and report what is still pending (default: 300)",
    )
    parser.add_argument(
        "--without-quorum",
        action="store_true",
        help="leave even if the servers would lose their quorum, or have already lost it",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="leave even if a service has data here, a job runs, or a new task does not start",
    )
    parser.add_argument(
        "--drop-swarm",
        action="store_true",
        help="leave even as the last manager, which deletes the Swarm's services and secrets",
    )
    about = "with --drop-swarm: do not ask for confirmation"
    parser.add_argument("-y", "--yes", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when this node has left, 3 when it is blocked, and 6 on a timeout.

    Raises RefusedError when the node is paused.
    """
    require_root("leave")
    from nodeagent.agent import leave
    from nodeagent.agent.converge import pause
    from nodeagent.agent.converge.cycle import exit_code
    from nodeagent.agent.features.drain.request import local_drain_client
    from nodeagent.agent.loop import local_loop

    attempt = str(time.time_ns())
    step = leave.leave_step(
        without_quorum=arguments.without_quorum,
        is_forced=arguments.force,
        drops_swarm=arguments.drop_swarm,
        attempt=attempt,
    )
    require_spec_file(arguments)
    loop = local_loop(arguments.spec, ProgressPrinter(sys.stdout), steps=(step,))
    pause.refuse_if_paused(loop.host.files)
    if arguments.drop_swarm:
        question = "On the last manager, this deletes the Swarm's services and secrets. Leave?"
        confirm(question, is_confirmed=arguments.yes)
    last_cycle = loop.run(until=lambda cycle: cycle.is_final, deadline_s=arguments.timeout)
    if not last_cycle.is_ready:
        print(last_cycle.message)
    if last_cycle.is_blocked:
        with contextlib.suppress(HostError, SpecError):  # either may be why it is blocked
            local_drain_client().cancel_if_stopped(attempt)
    return exit_code(last_cycle)

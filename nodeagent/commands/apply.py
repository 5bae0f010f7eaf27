"""The command `apply`: bring this node in line with its spec once, with progress on the terminal.

It runs the agent's own loop, but stops when the node is ready or blocked, or after `--timeout`. The
agent may run at the same time, because a lock allows only one round at a time.
"""

from __future__ import annotations

import argparse
import sys
from typing import Any

from nodeagent.agent.operations.progress import ProgressPrinter
from nodeagent.commands.arguments import add_spec_option, require_root, require_spec_file, seconds
from nodeagent.commands.parser import add_command


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "apply",
        run,
        example="sudo nodeagent apply --timeout 120",
    )
    add_spec_option(parser)
    parser.add_argument(
        "--timeout",
        type=seconds,
        metavar="S",
        default=300.0,
        help="stop waiting after S seconds (default: 300)",
    )
    about = "only show what would change; the same as `nodeagent plan`"
    parser.add_argument("--plan", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the node is ready, 3 when it is blocked, and 6 when time has run out.

    Raises RefusedError when the node is paused.
    """
    require_root("apply")
    if arguments.plan:
        from nodeagent.commands.plan import show_plans

        return show_plans(arguments.spec, is_json=False)
    from nodeagent.agent.converge import pause
    from nodeagent.agent.converge.cycle import exit_code
    from nodeagent.agent.loop import local_loop

    require_spec_file(arguments)
    loop = local_loop(arguments.spec, ProgressPrinter(sys.stdout))
    pause.refuse_if_paused(loop.host.files)
    last_cycle = loop.run(until=lambda cycle: cycle.is_final, deadline_s=arguments.timeout)
    plural = "" if loop.changes_made == 1 else "s"
    print(f"{last_cycle.message} ({loop.changes_made} change{plural} made)")
    return exit_code(last_cycle)

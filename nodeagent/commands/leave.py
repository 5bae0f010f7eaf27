"""The verb `leave`: take this node out of its cluster.

It is the agent's loop with one step in place of all others, `operations/leave/leave_cluster.py`. That step drains
the node and gives up its places in the Swarm and in Consul, round after round, by what is still
there; so a run that was killed or has given up is made up for by the next one.
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

from nodeagent.commands.arguments import add_spec_option, add_verb, seconds
from nodeagent.commands.common import exit_code, is_final, make_loop, need_root


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "leave",
        run,
        example="sudo nodeagent leave --timeout 600",
    )
    add_spec_option(parser)
    parser.add_argument(
        "--timeout",
        type=seconds,
        metavar="S",
        default=300.0,
        help="stop waiting for others after S seconds and say what for; default 300",
    )
    parser.add_argument(
        "--without-quorum",
        action="store_true",
        help="leave even if the cluster's servers lose their quorum by it, or have none",
    )


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when this node is in no cluster any more, 3 when something blocks it, and 6 when
    time has run out. Raises RefusedError when the node is paused.
    """
    need_root("leave")
    from nodeagent.agent import status
    from nodeagent.converge import pause
    from nodeagent.operations.leave import leave_cluster

    step = leave_cluster.leave(without_quorum=arguments.without_quorum, attempt=str(time.time_ns()))
    loop = make_loop(arguments, status.Lines(sys.stdout), steps=(step,))
    pause.refuse_if_paused(loop.host.files)
    last_cycle = loop.run(until=is_final, deadline_s=arguments.timeout)
    if not last_cycle.is_ready:
        print(last_cycle.message)
    return exit_code(last_cycle)

"""The command `remove`: remove a node from a cluster. The work is done in `laptop/remove.py`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from nodeagent.commands.arguments import PLAN_HELP
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.commands.push import make_pusher
from nodeagent.core.errors import Exit
from nodeagent.machine.terminal import confirm


def add_to(commands: Any) -> None:
    parser = add_command(commands, "remove", run, example="nodeagent remove demo worker2")
    add_cluster_argument(parser)
    parser.add_argument("node", metavar="NODE", help="the node's name in machines.txt")
    about = (
        "the machine no longer exists: remove it from machines.txt, or from the Swarm if it is "
        "not listed there"
    )
    parser.add_argument("--destroyed", action="store_true", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    about = "continue even if a service would start on another node without its data, or a job runs"
    parser.add_argument("--force", action="store_true", help=about)
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop import remove

    cluster = open_cluster(arguments.directory)
    request = remove.RemoveRequest(
        arguments.node,
        is_destroyed=arguments.destroyed,
        is_plan=arguments.plan,
        is_forced=arguments.force,
        confirm=partial(confirm, is_confirmed=arguments.yes),
    )
    remove.run(make_pusher(cluster), request)
    return Exit.OK

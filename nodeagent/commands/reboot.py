"""The command `reboot`: reboot nodes one at a time. The work is done in `laptop/reboot.py`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from nodeagent.commands.arguments import PLAN_HELP, seconds
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.machine.terminal import confirm_on_terminal

TIMEOUT_S = 900.0  # enough for the firmware of a large machine


def add_to(commands: Any) -> None:
    parser = add_command(commands, "reboot", run, example="nodeagent reboot demo worker1")
    parser.allows_options_between_positionals = True
    add_cluster_argument(parser)
    about = "the nodes to reboot, as named in machines.txt (default: all)"
    parser.add_argument("nodes", nargs="*", default=[], metavar="NODE", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    about = "continue even if a service could start without its data, a job runs, or a drain fails"
    parser.add_argument("--force", action="store_true", help=about)
    about = f"wait at most S seconds for each node to be ready again (default: {TIMEOUT_S:g})"
    parser.add_argument("--timeout", type=seconds, default=TIMEOUT_S, metavar="S", help=about)
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop import reboot

    request = reboot.RebootRequest(
        names=tuple(arguments.nodes),
        is_plan=arguments.plan,
        is_forced=arguments.force,
        timeout_s=arguments.timeout,
        confirm=partial(confirm_on_terminal, is_confirmed=arguments.yes),
    )
    return reboot.run(open_cluster(arguments.directory), request)

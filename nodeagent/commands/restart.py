"""The command `restart`: replace services' tasks. The work is in `laptop/deploy/restart.py`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from nodeagent.commands.arguments import PLAN_HELP
from nodeagent.commands.cluster_argument import add_found_cluster_argument, open_cluster
from nodeagent.commands.deploy import add_timeout_option
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import Exit

DETAILS = """
The new tasks have the same image and settings, and no job runs again.
To apply a change of your files, use deploy."""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "restart", run, example="nodeagent restart demo web")
    parser.description = f"{parser.description}\n{DETAILS}"
    add_found_cluster_argument(parser)
    about = "a stack, or a service with or without the stack prefix"
    parser.add_argument("names", nargs="+", metavar="STACK|SERVICE", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    add_timeout_option(parser)


def run(arguments: argparse.Namespace) -> int:
    cluster = open_cluster(arguments.directory, may_ask_nodes=True)
    from nodeagent.commands.diagnose import explain_service
    from nodeagent.laptop.deploy.masking import mask_output
    from nodeagent.laptop.deploy.restart import Restart, named_services
    from nodeagent.laptop.deploy.target import DeployTarget
    from nodeagent.laptop.services import find_manager

    server, swarm = find_manager(cluster, *arguments.names)
    stacks = {each.stack for each in named_services(swarm, arguments.names)}
    mask = mask_output(cluster, [str(arguments.directory), *arguments.names])
    mask.add_services(each for each in swarm.services if each.stack in stacks)
    restart = Restart(
        words=arguments.names,
        target=DeployTarget(cluster, server),
        directory=cluster.directory,
        clock=cluster.clock,
        say=cluster.say,
        timeout_s=arguments.timeout,
        explain=partial(explain_service, cluster),
    )
    if arguments.plan:
        restart.preview(swarm)
    else:
        restart.run(swarm)
    return Exit.OK

"""The command `undeploy`: remove a stack. The work is done in `laptop/deploy/undeploy.py`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from nodeagent.commands.arguments import PLAN_HELP
from nodeagent.commands.cluster_argument import add_found_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit
from nodeagent.machine.terminal import confirm


def add_to(commands: Any) -> None:
    parser = add_command(commands, "undeploy", run, example="nodeagent undeploy demo shop --plan")
    add_found_cluster_argument(parser)
    parser.add_argument("stack", metavar="STACK", help="the stack's name")
    about = "also remove its volumes from all nodes, after a last backup if there is storage"
    parser.add_argument("--volumes", action="store_true", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")


def run(arguments: argparse.Namespace) -> int:
    cluster = open_cluster(arguments.directory, may_ask_nodes=True)
    from nodeagent.laptop.deploy.target import DeployTarget
    from nodeagent.laptop.deploy.undeploy import Undeployment
    from nodeagent.laptop.services import find_manager

    if arguments.verbose and not arguments.volumes:
        command = ("nodeagent", "undeploy", arguments.directory, arguments.stack, "--volumes")
        note = "-v means --verbose, and keeps the volumes. To remove them too, run:"
        cluster.say(advise(note, shell_command(*command)))
    server, swarm = find_manager(cluster, arguments.stack)
    target = DeployTarget(cluster, server)
    undeployment = Undeployment(
        arguments.stack, arguments.volumes, target, cluster.directory, cluster.clock, cluster.say
    )
    if arguments.plan:
        undeployment.preview(swarm)
    else:
        undeployment.run(swarm, partial(confirm, is_confirmed=arguments.yes))
    return Exit.OK

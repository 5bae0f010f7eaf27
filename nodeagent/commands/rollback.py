"""The command `rollback`: deploy an earlier release of a stack. The work is in `laptop/deploy/`."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from nodeagent.commands.cluster_argument import (
    add_found_cluster_argument,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.deploy import (
    PLAN_HELP,
    add_switch_option,
    add_timeout_option,
    logins_for,
    switch_options,
    switching_services,
)
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import Exit
from nodeagent.machine.terminal import confirm_on_terminal


def add_to(commands: Any) -> None:
    parser = add_command(commands, "rollback", run, example="nodeagent rollback demo shop --plan")
    parser.set_defaults(only_reads=lambda given: given.list)
    add_found_cluster_argument(parser)
    parser.add_argument("stack", metavar="STACK", help="the stack's name")
    parser.add_argument("--list", action="store_true", help="list the stored releases")
    about = "the release to deploy (default: the last earlier one that was up)"
    parser.add_argument("--to", type=int, metavar="N", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_timeout_option(parser)
    add_switch_option(parser)


def run(arguments: argparse.Namespace) -> int:
    if arguments.list:
        given = {"--to": arguments.to is not None, "--plan": arguments.plan}
        refuse_options(given, "cannot be combined with --list")
    cluster = open_cluster(arguments.directory, may_ask_nodes=not arguments.list)
    from nodeagent.commands.diagnose import explain_service
    from nodeagent.laptop.deploy.build.delivery import Delivery
    from nodeagent.laptop.deploy.deploy import Deployment, DeployRequest
    from nodeagent.laptop.deploy.masking import mask_output
    from nodeagent.laptop.deploy.observe import observe_services
    from nodeagent.laptop.deploy.releases import rollback
    from nodeagent.laptop.deploy.target import DeployTarget
    from nodeagent.laptop.services import find_manager

    server, swarm = find_manager(cluster, arguments.stack)
    target, directory = DeployTarget(cluster, server), cluster.directory
    history = rollback.known_history(arguments.stack, target.read_releases(arguments.stack), swarm)
    if arguments.list:
        history = history.as_seen(observe_services(history.stack, swarm, target))
        cluster.say("\n".join(rollback.list_releases(history)))
        return Exit.OK
    release = rollback.choose_release(history, arguments.to, directory)
    stack = rollback.specs_of(history.stack, release, swarm)
    request = DeployRequest(
        stack=stack,
        command=[
            "nodeagent",
            "rollback",
            str(directory.path),
            history.stack,
            "--to",
            str(release.number),
            *["--yes"] * arguments.yes,
            *switch_options(arguments),
        ],
        is_pruning=True,
        timeout_s=arguments.timeout,
        explain=partial(explain_service, cluster),
        switching=switching_services(stack, arguments),
        rollback_to=release,
        logins=logins_for(stack, cluster),
    )
    mask = mask_output(cluster, request.command)
    mask.add_services(release.content.swarm_services)
    mask.add_services(each for each in swarm.services if each.stack == stack.name)
    deployment = Deployment(request, target, directory, cluster.clock, cluster.say)
    delivery = Delivery(target, swarm)
    delivery.keep(stack)
    if arguments.plan:
        deployment.preview(swarm)
    else:
        delivery.prepare_nodes(stack)
        deployment.run(swarm, partial(confirm_on_terminal, is_confirmed=arguments.yes))
        delivery.finish()
    return Exit.OK

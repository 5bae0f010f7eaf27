"""The verb `remove`: take a machine out of a cluster, and nodeagent off it, over SSH."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.cluster_argument import (
    PLAN_ENDING,
    PLAN_HELP,
    add_cluster_argument,
    open_cluster,
    say,
)
from nodeagent.commands.push import make_pusher
from nodeagent.commands.shared_parser import add_verb
from nodeagent.errors import Exit


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "remove", run, example="nodeagent remove demo worker2")
    add_cluster_argument(parser)
    parser.add_argument("node", metavar="NODE", help="its name in the cluster's machines.txt")
    about = "the machine is destroyed: only take it off the list"
    parser.add_argument("--destroyed", action="store_true", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)


def run(arguments: argparse.Namespace) -> int:
    from nodeagent.operations.remote import remove

    cluster = open_cluster(arguments.directory)
    remove.remove_machine(
        make_pusher(cluster),
        arguments.node,
        is_destroyed=arguments.destroyed,
        is_plan=arguments.plan,
    )
    say(PLAN_ENDING if arguments.plan else f"{arguments.node} is removed.")
    return Exit.OK

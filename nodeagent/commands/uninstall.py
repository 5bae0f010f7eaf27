"""The command `uninstall`: delete a cluster. The work is done in `laptop/uninstall.py`."""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.arguments import PLAN_HELP
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.commands.push import make_pusher

WHAT_IS_DELETED = """
This saves a last backup in CLUSTER/backups. It then deletes the Swarm with
all its services, secrets, configs and networks, and the backups on the
nodes. Docker stays installed, with its images and volumes. A Swarm that you
adopted keeps running, but nodes that were added after the adoption leave it."""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "uninstall", run, example="nodeagent uninstall demo --plan")
    parser.description = f"{parser.description}\n{WHAT_IS_DELETED}"
    add_cluster_argument(parser)
    about = "skip a node that is down; can be repeated"
    parser.add_argument("--without", action="append", default=[], metavar="NODE", help=about)
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--plan", action="store_true", help=PLAN_HELP)
    actions.add_argument(
        "-y",
        "--yes",
        action="store_true",
        help="do not ask for confirmation; this cannot be undone",
    )
    about = "continue even if a service of an adopted Swarm could start without its data"
    parser.add_argument("--force", action="store_true", help=about)
    about = "continue even if the directory has no keys that identify the cluster"
    parser.add_argument("--without-keys", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop import uninstall

    request = uninstall.UninstallRequest(
        left_out=arguments.without,
        is_plan=arguments.plan,
        is_confirmed=arguments.yes,
        is_forced=arguments.force,
        is_keyless=arguments.without_keys,
    )
    return uninstall.run(make_pusher(open_cluster(arguments.directory)), request)

"""The command `recover`: recover from a lost quorum, new addresses or a damaged Consul.

The work is done in `laptop/recover/`, or on a server in `agent/operations/`.
"""

from __future__ import annotations

import argparse
from typing import Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.cluster_argument import (
    add_cluster_argument,
    is_node,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import Exit, UsageError


def add_to(commands: Any) -> None:
    parser = add_command(commands, "recover", run, example="nodeagent recover demo --plan")
    add_cluster_argument(parser, is_optional=True)
    parser.add_argument(
        "--gone",
        action="append",
        default=[],
        metavar="NAME",
        help="a server that is permanently lost; can be repeated",
    )
    parser.add_argument(
        "--rejoin",
        action="store_true",
        help=(
            "on a server: join another server that has already recovered, and keep a copy of the "
            "old state"
        ),
    )
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "-y", "--yes", action="store_true", help="make the changes without asking for confirmation"
    )
    about = "show what would be done, without changing anything; on a server, this is the default"
    actions.add_argument("--plan", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the server has recovered, and with --plan; 3 if --yes is needed.

    Raises UsageError on a worker, and RefusedError where recovering would do harm or the node is
    paused.
    """
    if arguments.directory is not None:
        return _recover_over_ssh(arguments)
    require_root("recover")
    from nodeagent.agent.operations.recover import recover, recovery_changes
    from nodeagent.machine.local_host import local_host

    if arguments.rejoin and arguments.gone:
        raise UsageError(
            "--rejoin is for servers that survived, and --gone for the server that recovers first"
        )
    host = local_host()
    copies = recovery_changes.new_copies_directory(host.clock.now())
    gone_servers = tuple(dict.fromkeys(arguments.gone))
    request = recover.RecoveryRequest(copies, gone_servers, arguments.rejoin)
    is_done = recover.run(host, request, say, is_plan=not arguments.yes)
    return Exit.OK if is_done or arguments.plan else Exit.BLOCKED


def _recover_over_ssh(arguments: argparse.Namespace) -> int:
    from nodeagent.commands.push import make_pusher, release_reader
    from nodeagent.laptop.recover import recover

    refuse_options(
        {"--rejoin": arguments.rejoin}, "is for one server, and CLUSTER for all: drop it"
    )
    if is_node() and not arguments.directory.is_dir():
        raise UsageError(
            f"there is no directory {arguments.directory}: run this on your computer. If the "
            "cluster has no directory, run this on a server:",
            "sudo nodeagent recover",
        )
    request = recover.RecoverRequest(
        release_reader(None), arguments.gone, is_plan=arguments.plan, is_confirmed=arguments.yes
    )
    return recover.run(make_pusher(open_cluster(arguments.directory)), request)

"""The command `move`: move a service with its volumes to another node."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from nodeagent.commands.cluster_argument import (
    add_found_cluster_argument,
    is_cluster_directory,
    is_node,
    not_a_cluster_error,
)
from nodeagent.commands.messages import say
from nodeagent.commands.on_server import (
    add_relay_options,
    end_with_relay,
    question_for,
    relay_to_server,
)
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import Exit, UsageError


def add_to(commands: Any) -> None:
    parser = add_command(
        commands, "move", run, example="nodeagent move demo site_db worker2 --plan"
    )
    add_found_cluster_argument(parser, "on a server, the cluster's name", kind=str)
    about = "the service to move, or volume/NAME; services that share its volumes move with it"
    parser.add_argument("service", metavar="SERVICE", help=about)
    parser.add_argument("node", metavar="NODE", help="the destination node")
    parser.add_argument(
        "--plan", action="store_true", help="check and describe the move, without changing anything"
    )
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")
    add_relay_options(parser)


def run(arguments: argparse.Namespace) -> int:
    """Return the exit code; raises UsageError, RefusedError and HostError."""
    word = arguments.directory
    if not arguments.called and is_cluster_directory(Path(word)):
        words = [*["--plan"] * arguments.plan, "--", "-", arguments.service, arguments.node]
        return relay_to_server(arguments, "move", words)
    if not is_node():
        raise not_a_cluster_error(Path(word))

    from nodeagent.agent.operations.move import Move
    from nodeagent.commands.backup import local_backup_job
    from nodeagent.shared.backups import restore_advice

    local = local_backup_job("move")
    directory = arguments.called or restore_advice.directory_name(local.spec)
    if not arguments.called and word != directory:
        raise UsageError(f"this is cluster {directory}, and {word} is not a cluster directory")
    service, node, ask = arguments.service, arguments.node.lower(), question_for(arguments)
    end_with_relay(arguments)
    move = Move(
        local.spec, local.host, service, node, directory, say, ask, arguments.plan, local.tools
    )
    move.with_full_name().run()
    return Exit.OK

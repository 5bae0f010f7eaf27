"""The flags of `ssh` and `exec`. What they do is in `laptop/sessions.py`."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command

COMMAND_HELP = """
COMMAND follows --, and is a shell if it is left out. It gets its arguments
unchanged, this computer's input, and a terminal if there is one. Its exit code
is passed on."""


def add_to(commands: Any) -> None:
    ssh = add_command(commands, "ssh", run_ssh, example="nodeagent ssh demo worker1 -- df -h")
    ssh.usage = "%(prog)s [-h] CLUSTER [NODE] [-- COMMAND ...]"
    add_cluster_argument(ssh)
    about = "its name in the cluster's machines.txt; default: a server that answers"
    ssh.add_argument("node", nargs="?", metavar="NODE", help=about)

    example = "nodeagent exec demo db -- pg_dump app > app.sql"
    exec_ = add_command(commands, "exec", run_exec, example=example)
    exec_.usage = "%(prog)s [-h] [--node NAME] CLUSTER SERVICE [-- COMMAND ...]"
    add_cluster_argument(exec_)
    about = "a service, with or without its stack's name; or a task, such as web.2, or its id"
    exec_.add_argument("service", metavar="SERVICE", help=about)
    exec_.add_argument("--node", metavar="NAME", help="take the service's task on this node")

    for parser in (ssh, exec_):
        parser.takes_remote_command = True
        parser.description = f"{parser.description}\n{COMMAND_HELP}"


def run_ssh(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop import sessions

    cluster = open_cluster(arguments.directory)
    return sessions.run_on_node(
        cluster, arguments.node, arguments.command, has_terminal=_has_terminal()
    )


def run_exec(arguments: argparse.Namespace) -> int:
    from nodeagent.laptop import sessions

    cluster = open_cluster(arguments.directory)
    task = sessions.choose_task(cluster, arguments.service, arguments.node)
    return sessions.run_in_task(cluster, task, arguments.command, has_terminal=_has_terminal())


def _has_terminal() -> bool:
    """Output to a file gets no terminal, which would change its line ends and add the errors."""
    return sys.stdin.isatty() and sys.stdout.isatty()

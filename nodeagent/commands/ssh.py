"""The commands `ssh` and `exec`: open a shell. The work is done in `laptop/sessions.py`."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from nodeagent.commands.cluster_argument import (
    add_cluster_argument,
    add_found_cluster_argument,
    open_cluster,
)
from nodeagent.commands.parser import add_command

COMMAND_HELP = """
Put COMMAND after {}, or omit it to open a shell. Its arguments are passed
unchanged, it reads your stdin, and its exit code is returned. A terminal is
allocated if stdin and stdout are terminals."""


def add_to(commands: Any) -> None:
    ssh = add_command(commands, "ssh", run_ssh, example="nodeagent ssh demo worker1 -- df -h")
    ssh.usage = "%(prog)s [-h] CLUSTER [NODE] [-- COMMAND ...]"
    add_cluster_argument(ssh)
    about = "the node's name in machines.txt (default: a reachable server)"
    ssh.add_argument("node", nargs="?", metavar="NODE", help=about)

    example = "nodeagent exec demo db -- pg_dump --username app > app.sql"
    exec_ = add_command(commands, "exec", run_exec, example=example)
    exec_.usage = "%(prog)s [OPTIONS] [CLUSTER] SERVICE [[--] COMMAND ...]"
    add_found_cluster_argument(exec_)
    about = (
        "a service name, with or without the stack prefix; a task name, such as web.2; or a task ID"
    )
    exec_.add_argument("service", metavar="SERVICE", help=about)
    exec_.add_argument("--node", metavar="NAME", help="use the service's task on this node")
    about = "use a new, temporary container, even if the service is stopped"
    exec_.add_argument("--new", action="store_true", help=about)
    exec_.add_argument("-u", "--user", metavar="USER[:GROUP]", help="run the command as this user")
    exec_.add_argument("-w", "--workdir", metavar="PATH", help="run the command in this directory")
    about = "set a variable for the command; can be repeated"
    exec_.add_argument(
        "-e", "--env", type=_variable, action="append", default=[], metavar="NAME=VALUE", help=about
    )
    about = "do not allocate a terminal"
    exec_.add_argument("-T", action="store_true", dest="is_without_terminal", help=about)
    about = "accepted as in Docker; both are automatic"
    exec_.add_argument("-i", "-t", "--interactive", "--tty", action="store_true", help=about)

    for parser, place in ((ssh, "--"), (exec_, "SERVICE")):
        parser.takes_remote_command = True
        parser.description = f"{parser.description}\n{COMMAND_HELP.format(place)}"


def _variable(text: str) -> str:
    """Docker would take the value of a bare name from the node's environment."""
    if "=" in text[1:]:
        return text
    raise argparse.ArgumentTypeError(f"{text!r}: write NAME=VALUE")


def run_ssh(arguments: argparse.Namespace) -> int:
    cluster = open_cluster(arguments.directory)
    from nodeagent.laptop import sessions

    return sessions.run_on_node(
        cluster, arguments.node, arguments.command, has_terminal=_has_terminal()
    )


def run_exec(arguments: argparse.Namespace) -> int:
    cluster = open_cluster(arguments.directory)
    from nodeagent.laptop import sessions

    has_terminal = _has_terminal() and not arguments.is_without_terminal
    options = [f"--env={each}" for each in arguments.env]
    options += [f"--user={arguments.user}"] if arguments.user else []
    options += [f"--workdir={arguments.workdir}"] if arguments.workdir else []
    if arguments.new:
        from nodeagent.laptop.applications.one_off import run_in_new_container

        return run_in_new_container(
            cluster,
            arguments.service,
            arguments.node,
            arguments.command,
            has_terminal=has_terminal,
            options=options,
        )
    advice = "To run the command in a new container of the service, add --new."
    task = sessions.choose_task(cluster, arguments.service, arguments.node, advice)
    return sessions.run_in_task(
        cluster, task, arguments.command, has_terminal=has_terminal, options=options
    )


def _has_terminal() -> bool:
    """Redirected output must not get a terminal, which would alter line ends and add stderr."""
    return sys.stdin.isatty() and sys.stdout.isatty()

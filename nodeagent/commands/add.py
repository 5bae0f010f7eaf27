"""The command `add`: make a machine a node of a cluster, over SSH."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import PLAN_HELP
from nodeagent.commands.bootstrap import make_bootstrap
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.file_arguments import release_finder
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.commands.push import make_pusher
from nodeagent.core.advice import Fix
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, HostError, UsageError
from nodeagent.core.progress import Done
from nodeagent.machine.terminal import confirm

if TYPE_CHECKING:
    from nodeagent.laptop.machines.machine_list import Target
    from nodeagent.laptop.push.lock import PushLock
    from nodeagent.laptop.ssh.cluster import RemoteCluster


def add_to(commands: Any) -> None:
    parser = add_command(commands, "add", run, example="nodeagent add demo worker2 192.0.2.22")
    add_cluster_argument(parser)
    parser.add_argument("name", metavar="NAME", help="the machine's host name")
    parser.add_argument("login", metavar="LOGIN", help="its SSH login, as [USER@]HOST[:PORT]")
    about = (
        "its IP address in the cluster's network (default: selected by `address` in cluster.yaml)"
    )
    parser.add_argument("address", metavar="ADDRESS", nargs="?", help=about)
    parser.allows_options_between_positionals = True
    about = "the node's role (default: server for a name such as server2, otherwise worker)"
    parser.add_argument("--role", choices=("server", "worker"), help=about)
    about = "continue even if the cluster does not close its own ports on a public address"
    parser.add_argument("--open", action="store_true", dest="may_be_open", help=about)
    parser.add_argument("--plan", action="store_true", help=PLAN_HELP)
    about = "replace the destroyed or rebuilt node of this name with this machine"
    parser.add_argument("--replace", action="store_true", help=about)
    about = "do not ask before replacing a node, or stopping the machine's containers"
    parser.add_argument("-y", "--yes", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Make a machine a node, and add it to machines.txt. An existing node is only added there."""
    from nodeagent.laptop.bootstrap.bootstrap import add_machines
    from nodeagent.laptop.bootstrap.containers import check_self_tests
    from nodeagent.laptop.bootstrap.request import BootstrapRequest
    from nodeagent.laptop.push.plan import PLAN_ENDING
    from nodeagent.laptop.replace import ReplaceRequest, replace_machine
    from nodeagent.machine.ssh.client import HostKeyMismatch

    cluster = open_cluster(arguments.directory)
    directory = cluster.directory
    listed = cluster.find_machine(arguments.name)
    role = listed.role if listed and arguments.replace else None
    target = _parse_target(arguments, arguments.role or role)
    ask = partial(confirm, is_confirmed=arguments.yes)
    request = BootstrapRequest(
        directory.cluster_name(),
        (target,),
        release_finder(None),
        may_be_open=arguments.may_be_open,
        is_plan=arguments.plan,
        may_create=False,
        is_replacement=arguments.replace,
        confirm=ask,
    )
    bootstrap = make_bootstrap(directory.path)

    def add(lock: PushLock | None = None, on_checked: Callable[[], None] = lambda: None) -> None:
        add_machines(bootstrap, replace(request, before_install=on_checked), lock)

    if arguments.replace:
        replace_machine(make_pusher(cluster), ReplaceRequest(target, add, arguments.plan, ask))
    elif listed and listed.login != target.login:
        raise UsageError(
            f"{directory.machines_file} has a {listed.name} at {listed.ssh}: choose another "
            "name; or, if that machine is destroyed, add --replace"
        )
    else:
        try:
            add()
        except HostKeyMismatch as error:
            if not listed:
                raise
            hint = "if you have rebuilt that machine, add --replace"
            raise HostError("trust", error.target, error.cause, hint) from error
    if arguments.plan:
        say(PLAN_ENDING)
        return Exit.OK
    check_self_tests(bootstrap.shell, [target])
    say(Done(f"{target.name} is ready, and in {directory.machines_file}."))
    if listed and listed.login != target.login:
        _print_context_if_outdated(cluster, listed, target)
    return Exit.OK


def _print_context_if_outdated(cluster: RemoteCluster, old: Target, new: Target) -> None:
    from nodeagent.machine.docker.context import context_host
    from nodeagent.machine.ssh.login import DEFAULT_USER

    name = cluster.directory.cluster_name()
    if old.role != "server" or context_host(name) != old.login.url:
        return
    login = new.login
    if login.user != DEFAULT_USER:
        say(f"Docker's client does not use sudo, so {login.user} has to be allowed to use Docker:")
        say(Fix(login.command_line(shell_command("usermod", "-aG", "docker", login.user))))
    say(f"To update your Docker context, log in once ({login.command_line()}), then:")
    say(Fix(shell_command("docker", "context", "update", name, "--docker", f"host={login.url}")))


def _parse_target(arguments: argparse.Namespace, role: str | None) -> Target:
    """Return the machine that the arguments of `add` describe; raises UsageError."""
    from nodeagent.laptop.machines import machine_list

    words = (arguments.name, arguments.login, arguments.address, role)
    target, *_ = machine_list.parse_lines(" ".join(filter(None, words)))
    if target.is_role_unclear:
        raise UsageError(
            f"it is not clear whether {target.name} should manage the cluster and get its key: add "
            "--role server or --role worker"
        )
    return target

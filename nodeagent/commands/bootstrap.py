"""The command `bootstrap`: create a cluster over SSH. The work is done in `laptop/bootstrap/`."""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.file_arguments import read_machine_list, release_finder
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.core.advice import Say
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import UsageError
from nodeagent.machine.terminal import confirm

if TYPE_CHECKING:
    from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
    from nodeagent.laptop.bootstrap.request import BootstrapRequest
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.laptop.machines.machine_list import Target


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "bootstrap",
        run,
        example="nodeagent bootstrap demo machines.txt",
    )
    about = (
        "the name of the cluster, and of the directory that holds its settings, machine list and "
        "keys"
    )
    parser.add_argument("name", metavar="NAME", help=about)
    parser.add_argument(
        "machines",
        type=Path,
        metavar="MACHINES",
        nargs="?",
        help=(
            "a file with each machine's name and SSH login, an Ansible inventory, or the output "
            "of doctl, hcloud or Terraform; - for stdin (default: NAME/machines.txt)"
        ),
    )
    about = "instead of a file: the SSH login of each machine; the first three become servers"
    parser.add_argument("logins", metavar="USER@HOST", nargs="*", help=about)
    parser.allows_options_between_positionals = True
    about = "the machines that become servers (default: those named server1, server2 and so on)"
    parser.add_argument("--servers", metavar="NAME,…", default="", help=about)
    about = (
        "the release file to install on a new cluster (default: the release that you are running)"
    )
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "leave the cluster's own ports open, because a firewall of yours protects them"
    parser.add_argument("--open", action="store_true", dest="may_be_open", help=about)
    about = "log in to the machines and show what would be done, without changing them"
    parser.add_argument("--plan", action="store_true", help=about)
    about = (
        "confirm that the unreachable servers in NAME/machines.txt are destroyed, and create the "
        "cluster again"
    )
    parser.add_argument("--destroyed", action="store_true", help=about)
    about = (
        "do not ask before stopping the machines' containers, or starting over with a cluster that "
        "never became ready"
    )
    parser.add_argument("-y", "--yes", action="store_true", help=about)
    about = "the same as MACHINES"
    parser.add_argument("--machines", type=Path, metavar="FILE", dest="machines_file", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Create the cluster, and print what its directory contains and how to connect Docker.

    Raises UsageError for an invalid name or machine list, and whatever `Bootstrap.run` raises.
    """
    from nodeagent.laptop.bootstrap import bootstrap
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.machine.linux.files import LocalFiles

    if arguments.machines_file is not None:
        if arguments.machines is not None:
            raise UsageError("give the machines either as arguments or with --machines, not both")
        arguments.machines = arguments.machines_file
    if Path(arguments.name).is_file():
        example = shell_command("nodeagent", "bootstrap", "demo", arguments.name)
        raise UsageError(
            f"{arguments.name} is a file, and the cluster's name comes first:", example
        )
    directory = ClusterDirectory(Path(arguments.name), LocalFiles())
    name = directory.cluster_name() if directory.machines() else arguments.name.rstrip("/")
    request = read_request(arguments, directory, name, is_restore=False)
    ask = partial(confirm, is_confirmed=arguments.yes)
    request = replace(request, are_destroyed=arguments.destroyed, confirm=ask)
    return bootstrap.run(make_bootstrap(directory.path), request)


def read_request(
    arguments: argparse.Namespace, directory: ClusterDirectory, name: str, *, is_restore: bool
) -> BootstrapRequest:
    """Build the request from the options that `bootstrap` and `restore --machines` share."""
    from nodeagent.laptop.bootstrap.request import BootstrapRequest

    check_cluster_name(name)
    targets = _read_targets(arguments, directory, is_restore=is_restore)
    find_program = release_finder(arguments.program)
    return BootstrapRequest(
        name, targets, find_program, arguments.may_be_open, is_plan=arguments.plan
    )


def _read_targets(
    arguments: argparse.Namespace, directory: ClusterDirectory, *, is_restore: bool
) -> tuple[Target, ...]:
    from nodeagent.laptop.machines import machine_list

    if arguments.machines is None and not directory.files.exists(directory.machines_file):
        bootstrap = shell_command("nodeagent", "bootstrap", directory.path, "FILE")
        raise UsageError("name a list of machines:", bootstrap)
    servers = [name for name in arguments.servers.split(",") if name]
    if logins := _logins(arguments):
        return machine_list.from_logins(logins, servers, directory.machines())
    text = read_machine_list(arguments.machines or directory.machines_file)
    if directory.machines():  # the servers may be in the directory's list
        if not (servers or is_restore) and (logins := machine_list.bare_logins(text)):
            return machine_list.from_logins(logins, (), directory.machines())
        return machine_list.parse_lines(text, servers, is_whole_cluster=is_restore)
    return machine_list.parse(text, servers)


def _logins(arguments: argparse.Namespace) -> list[str]:
    """Return the SSH logins on the command line; an empty list if a file was given instead."""
    from nodeagent.spec.address import IPV4

    if arguments.machines is None or "logins" not in arguments:
        return []
    first = str(arguments.machines)
    if arguments.machines.exists() or first == "-":
        if arguments.logins:
            raise UsageError(f"specify either the list {first} or the machines' logins, not both")
        return []
    is_login = arguments.logins or "@" in first or IPV4.fullmatch(first.partition(":")[0])
    return [first, *arguments.logins] if is_login else []


def check_cluster_name(name: str) -> None:
    """Raise UsageError unless a cluster can have this name."""
    from nodeagent.spec.keys import NAME

    if NAME.error_hint(name) is not None:
        raise UsageError(f"{name!r} is not a valid cluster name; allowed: {NAME.expected}")


def make_bootstrap(path: Path, say: Say = say) -> Bootstrap:
    """Return a `Bootstrap` with real adapters, and create the cluster's private directory."""
    from nodeagent.commands.file_arguments import check_strictly
    from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
    from nodeagent.laptop.directory.directory import ClusterDirectory
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.network.http_download import WebFetcher
    from nodeagent.machine.pki.local_pki import LocalPki
    from nodeagent.machine.ssh.client import SshClient

    directory = ClusterDirectory(path, LocalFiles())
    directory.files.make_private_directory(path)
    return Bootstrap(
        directory=directory,
        client=SshClient(directory.known_hosts_file),
        web=WebFetcher(),
        pki=LocalPki(),
        clock=SystemClock(),
        say=say,
        check_strictly=check_strictly,
    )

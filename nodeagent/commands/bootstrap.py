"""The verb `bootstrap`: turn existing machines into a cluster, over SSH.

It runs on the owner's computer and needs no root there. It prints its progress; the work is done in
`operations/provision/bootstrap.py`.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.backup import open_restore_source
from nodeagent.commands.shared_parser import add_verb
from nodeagent.errors import Exit, UsageError

if TYPE_CHECKING:
    from nodeagent.operations.provision.bootstrap import Bootstrap


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "bootstrap",
        run,
        example="nodeagent bootstrap demo machines.txt",
    )
    about = "the cluster's name; its file, its keys and user-data are in a directory of that name"
    parser.add_argument("name", metavar="NAME", help=about)
    parser.add_argument(
        "machines",
        type=Path,
        metavar="MACHINES",
        help="a line for each: its name, the address to log in as root (or USER@ADDRESS), and, if "
        "that is another one, its address in the cluster's network; - for stdin",
    )
    about = "the machines that become servers; default: server1, server2 and so on"
    parser.add_argument("--servers", metavar="NAME,…", default="", help=about)
    about = "the file of a release for a new cluster; default: the one that runs here"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "continue without a firewall between here and the cluster"
    parser.add_argument("--open", action="store_true", dest="may_be_open", help=about)
    about = "restore the cluster from this backup, which NAME/secrets.json decrypts"
    parser.add_argument("--restore", type=Path, metavar="FILE", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Make the cluster, and say where its key and the user-data for further machines are.

    Raises UsageError for a name or a list of machines that cannot be used, and what
    `Bootstrap.run` raises.
    """
    from nodeagent.operations.provision import cluster_files, machine_list
    from nodeagent.operations.provision.bootstrap import BootstrapRequest

    check_cluster_name(arguments.name)
    text = read_machine_list(arguments.machines)
    servers = [name for name in arguments.servers.split(",") if name]
    targets = machine_list.parse(text, servers)
    program = arguments.program or running_release_file()
    source = None
    if arguments.restore is not None:
        secrets_file = Path(arguments.name, cluster_files.SECRETS_FILE_NAME)
        source = open_restore_source(arguments.restore, arguments.name, secrets_file)
    request = BootstrapRequest(arguments.name, targets, program, arguments.may_be_open, source)
    written_files = make_bootstrap(request.directory).run(request)
    user_data = " and ".join(str(file) for file in written_files)
    key_file = request.directory / cluster_files.SECRETS_FILE_NAME
    print(
        f"All {len(targets)} nodes are ready. User-data for more: {user_data}"
        f"\nKeep {key_file} safe: it is the cluster's key."
    )
    return Exit.OK


def check_cluster_name(name: str) -> None:
    """Raise UsageError unless a cluster can have this name."""
    from nodeagent.spec.value_types import NAME

    if NAME.error_hint(name) is not None:
        raise UsageError(f"{name!r} cannot name a cluster; allowed: {NAME.expected}")


def read_machine_list(file: Path) -> str:
    """Return the text of a list of machines; raises UsageError."""
    from nodeagent.machine.adapters.input_file import decode, display_name, read

    try:
        return decode(read(file))
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"{display_name(file)} cannot be read: {error}") from error


def make_bootstrap(directory: Path) -> Bootstrap:
    """Return a `Bootstrap` with real adapters, and create the cluster's private directory."""
    from nodeagent.machine.adapters.clock import SystemClock
    from nodeagent.machine.adapters.files import LocalFiles
    from nodeagent.machine.adapters.http_download import WebFetcher
    from nodeagent.machine.adapters.pki import LocalPki
    from nodeagent.machine.adapters.ssh import SshClient
    from nodeagent.operations.provision.bootstrap import Bootstrap

    def say(line: str) -> None:
        # In one write: several machines are worked on at once, and print would split a line.
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()

    files = LocalFiles()
    files.make_private_directory(directory)
    return Bootstrap(
        shell=SshClient(directory / "known_hosts"),
        files=files,
        web=WebFetcher(),
        pki=LocalPki(),
        clock=SystemClock(),
        say=say,
    )


def running_release_file() -> Path:
    """Return the file of a release that runs here; raises UsageError for any other installation."""
    from nodeagent.operations.provision.install import running_program

    file = running_program().file
    if file is None:
        raise UsageError(
            "name the file of a release for these machines: --program nodeagent-….pyz (`make dist` "
            "builds it)"
        )
    return file

"""The verb `bootstrap`: turn existing machines into a cluster, over SSH.

It runs on the owner's computer and needs no root there. It prints its progress; the work is done in
`laptop/bootstrap/bootstrap.py`.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments.cluster_argument import open_cluster
from nodeagent.commands.arguments.common_flags import PLAN_ENDING
from nodeagent.commands.arguments.machines_argument import read_machine_list
from nodeagent.commands.arguments.release_argument import release_finder
from nodeagent.commands.change.backup import open_restore_source
from nodeagent.commands.change.push import make_pusher
from nodeagent.commands.create.print_next_steps import print_next_steps
from nodeagent.commands.messages import say
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit, UsageError

if TYPE_CHECKING:
    from nodeagent.laptop.bootstrap.bootstrap import Bootstrap, BootstrapRequest
    from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
    from nodeagent.laptop.machine_lists.machine_list import Target
    from nodeagent.laptop.push.lock import PushLock
    from nodeagent.shared.backups.check_before_restore import RestoreSource


def add_to(verbs: Any) -> None:
    parser = add_verb(
        verbs,
        "bootstrap",
        run,
        example="nodeagent bootstrap demo machines.txt",
    )
    about = "the cluster's name, and the directory for its settings, its machines and its keys"
    parser.add_argument("name", metavar="NAME", help=about)
    parser.add_argument(
        "machines",
        type=Path,
        metavar="MACHINES",
        nargs="?",
        help="a list with a name and a login for each machine, an Ansible inventory, or the output "
        "of doctl, hcloud or Terraform; - for stdin; default: NAME/machines.txt",
    )
    parser.allows_options_between_positionals = True
    about = "the machines that become servers; default: server1, server2 and so on"
    parser.add_argument("--servers", metavar="NAME,…", default="", help=about)
    about = "the file of a release for a new cluster; default: the one that runs here"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "continue without a firewall between here and the cluster"
    parser.add_argument("--open", action="store_true", dest="may_be_open", help=about)
    about = "restore the cluster from this backup, which NAME/secrets.json decrypts"
    parser.add_argument("--restore", type=Path, metavar="FILE", help=about)
    about = "log in to the machines and show what would be done; change nothing there"
    parser.add_argument("--plan", action="store_true", help=about)
    about = "the servers in NAME/machines.txt that do not answer are destroyed: create it anew"
    parser.add_argument("--destroyed", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Make the cluster, and say what its directory has and how Docker's client reaches it.

    Raises UsageError for a name or a list of machines that cannot be used, and what
    `Bootstrap.run` raises.
    """
    from nodeagent.laptop import encryption
    from nodeagent.laptop.bootstrap.bootstrap import BootstrapRequest
    from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
    from nodeagent.machine.linux.files import LocalFiles

    directory = ClusterDirectory(Path(arguments.name), LocalFiles())
    name = directory.cluster_name() if directory.machines() else arguments.name.rstrip("/")
    check_cluster_name(name)
    targets = _read_targets(arguments, directory)
    source = None
    if arguments.restore is not None:
        source = open_restore_source(arguments.restore, name, directory.secrets_file)
    find_program = release_finder(arguments.program)
    request = BootstrapRequest(
        name,
        targets,
        find_program,
        arguments.may_be_open,
        source,
        arguments.plan,
        are_destroyed=arguments.destroyed,
    )
    is_encryption_demanded = encryption.is_in_settings(directory)
    make_nodes(directory.path, request)
    if arguments.plan:
        say(PLAN_ENDING)
        return Exit.OK
    say("The node is ready." if len(targets) == 1 else f"All {len(targets)} nodes are ready.")
    exit_code: int = Exit.OK
    if encryption.is_in_settings(directory):
        outcome = encryption.wait_until_switched(open_cluster(directory.path))
        exit_code = outcome if is_encryption_demanded else Exit.OK
    if source is not None:
        exit_code = _wait_for_volumes(directory, source) or exit_code
    print_next_steps(directory)
    return exit_code


def _wait_for_volumes(directory: ClusterDirectory, source: RestoreSource) -> int:
    from nodeagent.laptop.fetch_status import find_server
    from nodeagent.laptop.ssh.remote_verbs import relay_verb

    if not any(node.repository for node in source.backup.manifest.nodes):
        return Exit.OK
    say("The nodes are restoring the volumes. They go on if you interrupt this.")
    cluster = open_cluster(directory.path)
    return relay_verb(cluster, find_server(cluster)[0], "wait-for-volumes")


def _read_targets(arguments: argparse.Namespace, directory: ClusterDirectory) -> tuple[Target, ...]:
    from nodeagent.laptop.machine_lists import machine_list

    if arguments.machines is None and not directory.files.exists(directory.machines_file):
        raise UsageError(f"name a list of machines: nodeagent bootstrap {arguments.name} FILE")
    text = read_machine_list(arguments.machines or directory.machines_file)
    servers = [name for name in arguments.servers.split(",") if name]
    if directory.machines():  # the servers may be in the directory's list
        return machine_list.parse_lines(text, servers)
    return machine_list.parse(text, servers)


def make_nodes(path: Path, request: BootstrapRequest, held: PushLock | None = None) -> None:
    """Make the request's machines nodes, and tell those that ran before about new servers.

    `held` is the cluster's lock, if the caller has it.
    """
    bootstrap = make_bootstrap(path)
    had_cluster = bootstrap.run(request)
    has_node_files = bootstrap.directory.files.exists(path / "nodes")  # which may need a push
    if (had_cluster or has_node_files) and not request.is_plan:
        make_pusher(open_cluster(path, bootstrap.client)).push_servers(held)


def check_cluster_name(name: str) -> None:
    """Raise UsageError unless a cluster can have this name."""
    from nodeagent.spec.keys_and_defaults.top_level import NAME

    if NAME.error_hint(name) is not None:
        raise UsageError(f"{name!r} cannot name a cluster; allowed: {NAME.expected}")


def make_bootstrap(path: Path) -> Bootstrap:
    """Return a `Bootstrap` with real adapters, and create the cluster's private directory."""
    from nodeagent.commands.arguments.spec_argument import check_strictly
    from nodeagent.laptop.bootstrap.bootstrap import Bootstrap
    from nodeagent.laptop.directory.cluster_directory import ClusterDirectory
    from nodeagent.machine.clock import SystemClock
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.machine.network.http_download import WebFetcher
    from nodeagent.machine.pki.keys_and_certificates import LocalPki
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

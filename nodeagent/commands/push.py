"""The command `push`: apply the directory's settings. The work is done in `laptop/push/`."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import seconds
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster, refuse_options
from nodeagent.commands.file_arguments import release_finder
from nodeagent.commands.parser import add_command
from nodeagent.laptop.ssh.parallel import PUSH_TIMEOUT_S

if TYPE_CHECKING:
    from nodeagent.laptop.push.plan import Release
    from nodeagent.laptop.push.push import Pusher
    from nodeagent.laptop.ssh.cluster import RemoteCluster


def add_to(commands: Any) -> None:
    parser = add_command(commands, "push", run, example="nodeagent push demo --plan")
    add_cluster_argument(parser)
    about = "show what would change on each node, without changing anything"
    parser.add_argument("--plan", action="store_true", help=about)
    about = "also upgrade all nodes to the nodeagent release that you are running"
    parser.add_argument("--upgrade", action="store_true", help=about)
    about = "install this release file on all nodes, even if it is older"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "first add this port, such as 8080 or 53/udp, to ports.public; can be repeated"
    parser.add_argument("--public", action="append", default=[], metavar="PORT", help=about)
    about = "overwrite settings that were edited directly on a node"
    parser.add_argument("--overwrite", action="store_true", help=about)
    about = "skip a node that is down; can be repeated"
    parser.add_argument("--without", action="append", default=[], metavar="NODE", help=about)
    about = f"wait at most S seconds for each node to be ready (default: {PUSH_TIMEOUT_S:.0f})"
    parser.add_argument("--timeout", type=seconds, metavar="S", default=PUSH_TIMEOUT_S, help=about)
    about = (
        "continue even if a service could start without its data, a job runs, or backups would be "
        "deleted"
    )
    parser.add_argument("--force", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when all nodes have their settings; raises RefusedError if the push has stopped."""
    if arguments.public:
        refuse_options({"--plan": arguments.plan}, "cannot be combined with --public")
    cluster = open_cluster(arguments.directory, needs_all=not arguments.without)
    if arguments.public:
        from nodeagent.laptop.protection import make_public

        make_public(cluster.directory, arguments.public, cluster.say)

    from nodeagent.laptop.push import push

    has_program = arguments.program is not None
    request = push.PushRequest(
        is_plan=arguments.plan,
        overwrite=arguments.overwrite,
        left_out=arguments.without,
        timeout_s=arguments.timeout,
        find_release=release_reader(arguments.program)
        if arguments.upgrade or has_program
        else None,
        may_downgrade=has_program,
        is_forced=arguments.force,
    )
    return push.run(make_pusher(cluster), request)


def make_pusher(cluster: RemoteCluster) -> Pusher:
    from nodeagent.commands.file_arguments import check_strictly
    from nodeagent.laptop.push.push import Pusher
    from nodeagent.machine.pki.local_pki import LocalPki

    return Pusher(cluster, LocalPki(), check_strictly)


def release_reader(named_file: Path | None) -> Callable[[str], Release]:
    """Return a function that describes the release for an architecture."""
    from nodeagent.laptop.push.plan import Release
    from nodeagent.machine.network.http_download import WebFetcher
    from nodeagent.machine.release.release_file import release_identity

    find_file = release_finder(named_file)

    def read_release(processor: str) -> Release:
        file = find_file(processor)
        identity = release_identity(file)
        return Release(file, WebFetcher().digest(str(file)), identity.version, identity.build)

    return read_release

"""The verb `push`: bring the edits in a cluster's directory to its nodes."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.arguments.common_flags import PLAN_ENDING, seconds
from nodeagent.commands.arguments.release_argument import release_finder
from nodeagent.commands.messages import say
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit
from nodeagent.laptop.ssh.timeouts_and_retries import PUSH_TIMEOUT_S

if TYPE_CHECKING:
    from nodeagent.laptop.push.plan import Release
    from nodeagent.laptop.push.push import Pusher
    from nodeagent.laptop.ssh.remote_cluster import RemoteCluster


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "push", run, example="nodeagent push demo --plan")
    add_cluster_argument(parser)
    about = "show what would change on which node; change nothing"
    parser.add_argument("--plan", action="store_true", help=about)
    about = "also give all nodes the release of nodeagent that runs here"
    parser.add_argument("--upgrade", action="store_true", help=about)
    about = "give all nodes this file of a release, even an older one"
    parser.add_argument("--program", type=Path, metavar="FILE", help=about)
    about = "replace what was edited in a node's own spec"
    parser.add_argument("--overwrite", action="store_true", help=about)
    about = "leave out a node that is down; can be repeated"
    parser.add_argument("--without", action="append", default=[], metavar="NODE", help=about)
    about = f"how long each node may take to be ready; default {PUSH_TIMEOUT_S:.0f}"
    parser.add_argument("--timeout", type=seconds, metavar="S", default=PUSH_TIMEOUT_S, help=about)
    about = "go on although a service could start without its data, or backups would be deleted"
    parser.add_argument("--force", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when all nodes have their settings; raises RefusedError if the push has stopped."""
    from nodeagent.laptop import encryption
    from nodeagent.laptop.push.push import PushRequest

    cluster = open_cluster(arguments.directory)
    has_program = arguments.program is not None
    request = PushRequest(
        is_plan=arguments.plan,
        overwrite=arguments.overwrite,
        left_out=arguments.without,
        timeout_s=arguments.timeout,
        find_release=_release_reader(arguments.program)
        if arguments.upgrade or has_program
        else None,
        may_downgrade=has_program,
        is_forced=arguments.force,
    )
    rollout = make_pusher(cluster).push(request)
    changed = rollout.changing
    is_encrypted = encryption.is_in_settings(cluster.directory)
    has_changes = bool(changed) or rollout.has_new_credentials
    if has_changes and arguments.plan:
        say(PLAN_ENDING)
    elif changed:
        nodes = "1 node is" if len(changed) == 1 else f"{len(changed)} nodes are"
        say(f"{nodes} changed and ready, and the user-data in {arguments.directory} is renewed.")
    elif rollout.has_new_credentials:
        say("The credentials are stored, and the servers pass them on to the nodes.")
    elif is_encrypted and not encryption.is_on(cluster):
        say("The nodes have these settings already, and are still turning encryption on.")
    else:
        say("There is nothing to change on the nodes.")
    was_encrypted = any(plan.old.network.is_encrypted for plan in changed)
    if not arguments.plan and (was_encrypted or is_encrypted):
        return encryption.wait_until_switched(cluster)
    return Exit.OK


def make_pusher(cluster: RemoteCluster) -> Pusher:
    from nodeagent.commands.arguments.spec_argument import check_strictly
    from nodeagent.laptop.push.push import Pusher
    from nodeagent.machine.pki.keys_and_certificates import LocalPki

    return Pusher(cluster, LocalPki(), check_strictly)


def _release_reader(named_file: Path | None) -> Callable[[str], Release]:
    """Return a function that describes the release for a kind of processor."""
    from nodeagent.laptop.push.plan import Release
    from nodeagent.machine.network.http_download import WebFetcher
    from nodeagent.machine.release.inspect_file import release_identity

    find_file = release_finder(named_file)

    def read_release(processor: str) -> Release:
        file = find_file(processor)
        identity = release_identity(file)
        return Release(file, WebFetcher().digest(str(file)), identity.version, identity.build)

    return read_release

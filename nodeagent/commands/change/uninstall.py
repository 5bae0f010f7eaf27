"""The verb `uninstall`: take nodeagent off all machines of a cluster, over SSH."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.arguments.common_flags import PLAN_HELP
from nodeagent.commands.change.push import make_pusher
from nodeagent.commands.confirm import can_ask, confirm
from nodeagent.commands.create.bootstrap import make_bootstrap
from nodeagent.commands.messages import say
from nodeagent.commands.verb_parser import add_verb
from nodeagent.core.errors import Exit

if TYPE_CHECKING:
    from nodeagent.laptop.machine_lists.machine_list import Target
    from nodeagent.laptop.push.lock import PushLock
    from nodeagent.laptop.ssh.node_state import NodeState
    from nodeagent.laptop.ssh.remote_cluster import RemoteCluster


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "uninstall", run, example="nodeagent uninstall demo --yes")
    add_cluster_argument(parser)
    about = "leave out a node that is down; can be repeated"
    parser.add_argument("--without", action="append", default=[], metavar="NODE", help=about)
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--plan", action="store_true", help=PLAN_HELP)
    actions.add_argument(
        "--yes", action="store_true", help="do it without asking; this cannot be undone"
    )
    about = "in an adopted Swarm: go on although a service would start without its data"
    parser.add_argument("--force", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when it is done or only planned, and 3 in a script without --plan or --yes."""
    from nodeagent.laptop.push import lock as push_lock

    cluster = open_cluster(arguments.directory)
    left_out = [cluster.machine(name) for name in arguments.without]
    is_plan = arguments.plan or not (arguments.yes or can_ask())
    with push_lock.hold(cluster, left_out, is_plan=is_plan) as lock:
        return _check_and_uninstall(arguments, cluster, None if is_plan else lock)


def _check_and_uninstall(
    arguments: argparse.Namespace, cluster: RemoteCluster, lock: PushLock | None
) -> int:
    """Without the cluster's lock, it only says what it would do."""
    from nodeagent.laptop import uninstall
    from nodeagent.laptop.ssh import node_state

    directory = cluster.directory
    states = node_state.read_required_states(cluster, arguments.without)
    nodes = {machine: state for machine, state in states.items() if state.is_installed}
    if not nodes:
        say(f"No machine in {directory.machines_file} has nodeagent.")
        return Exit.OK
    for paragraph in uninstall.describe_uninstall(cluster, nodes, is_confirmed=arguments.yes):
        say(paragraph)
    uninstall.check(cluster, nodes, is_forced=arguments.force)
    if lock is None:
        say(f"Nothing was changed. To do it: {_command_to_do_it(arguments)}")
        return Exit.OK if arguments.plan else Exit.BLOCKED
    question = f"Uninstall cluster {directory.cluster_name()}? This cannot be undone."
    confirm(question, is_confirmed=arguments.yes)
    _uninstall(cluster, nodes, lock, is_forced=arguments.force)
    return Exit.OK


def _command_to_do_it(arguments: argparse.Namespace) -> str:
    words = ["nodeagent", "uninstall", str(arguments.directory)]
    for name in arguments.without:
        words += ["--without", name]
    if arguments.force:
        words.append("--force")
    return shlex.join([*words, "--yes"])


def _uninstall(
    cluster: RemoteCluster, nodes: Mapping[Target, NodeState], lock: PushLock, *, is_forced: bool
) -> None:
    from nodeagent.laptop import remove, uninstall
    from nodeagent.laptop.adoption.adopt_swarm import Adopter
    from nodeagent.laptop.directory import renew_secrets_json
    from nodeagent.machine.pki.keys_and_certificates import LocalPki

    directory = cluster.directory

    def remove_node(machine: Target) -> None:
        pusher = make_pusher(open_cluster(directory.path, cluster.client))  # with the shorter list
        remove.remove_machine(pusher, remove.RemoveRequest(machine.name, is_forced=is_forced), lock)

    def undo_adoption(adopted: Sequence[Target]) -> None:
        adopter = Adopter(make_bootstrap(directory.path), directory.cluster_name(), say)
        adopter.undo_adoption(adopter.survey(adopted, finds_others=False))

    pki = LocalPki()
    uninstall.uninstall(cluster, nodes, pki, remove_node=remove_node, undo_adoption=undo_adoption)
    key = ", with the cluster's key" if renew_secrets_json.is_saved(directory, pki) else ""
    say(f"nodeagent is off all these machines. {directory.path} stays{key}.")

"""The verb `uninstall`: take nodeagent off all machines of a cluster, over SSH."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from nodeagent.commands.bootstrap import make_bootstrap
from nodeagent.commands.cluster_argument import (
    PLAN_HELP,
    add_cluster_argument,
    open_cluster,
    say,
)
from nodeagent.commands.shared_parser import add_verb
from nodeagent.errors import Exit

if TYPE_CHECKING:
    from nodeagent.operations.provision.machine_list import Target


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "uninstall", run, example="nodeagent uninstall demo --yes")
    add_cluster_argument(parser)
    about = "leave out a node that is down; can be repeated"
    parser.add_argument("--without", action="append", default=[], metavar="NODE", help=about)
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--plan", action="store_true", help=PLAN_HELP)
    actions.add_argument("--yes", action="store_true", help="do it; this cannot be undone")


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when it is done or only planned, and 3 if neither --plan nor --yes is given."""
    from nodeagent.machine.adapters.pki import LocalPki
    from nodeagent.operations.adoption.over_ssh import Adopter
    from nodeagent.operations.remote import node_state, uninstall

    cluster = open_cluster(arguments.directory)
    directory = cluster.directory
    states = node_state.read_required_states(cluster, arguments.without)
    nodes = {machine: state for machine, state in states.items() if state.is_installed}
    if not nodes:
        say(f"No machine in {directory.machines_file} has nodeagent.")
        return Exit.OK
    for paragraph in uninstall.describe_uninstall(cluster, nodes):
        say(paragraph)
    if not arguments.yes:
        say(f"Nothing was changed. To do it: nodeagent uninstall {directory.path} --yes")
        return Exit.OK if arguments.plan else Exit.BLOCKED

    def undo_adoption(adopted: Sequence[Target]) -> None:
        adopter = Adopter(make_bootstrap(directory.path), directory.cluster_name(), say)
        adopter.undo_adoption(adopter.survey(adopted))

    uninstall.uninstall(cluster, nodes, LocalPki(), undo_adoption)
    say(f"nodeagent is off all these machines. {directory.path} stays, with the cluster's key.")
    return Exit.OK

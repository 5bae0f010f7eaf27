"""The command `update`: list the pending updates, or request them now."""

from __future__ import annotations

import argparse
import json
import sys
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_root
from nodeagent.commands.cluster_argument import add_cluster_argument, open_cluster
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.errors import Exit, RefusedError, UsageError

if TYPE_CHECKING:
    from nodeagent.machine.protocols import Host
    from nodeagent.shared.reports.update_list import UpdateList
    from nodeagent.spec.spec import NodeSpec

CHECK_TIMEOUT_S = 600  # how long a check for updates is waited for


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "update",
        run,
        example="nodeagent update demo --now",
    )
    add_cluster_argument(parser, is_optional=True)
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "--plan",
        action="store_true",
        help="list the pending updates (the default); with CLUSTER or on a server, for all nodes",
    )
    actions.add_argument(
        "--now",
        action="store_true",
        help="update all nodes without waiting for the update window; on a worker, only that node",
    )
    parser.set_defaults(only_reads=lambda given: not given.now)
    parser.add_argument("--json", action="store_true", help="print the pending updates as JSON")
    about = "with --now: update a node even if a service could start elsewhere without its data"
    parser.add_argument("--force", action="store_true", help=about)


def run(arguments: argparse.Namespace) -> int:
    """Return 0; raises RefusedError where the spec asks for no updates."""
    if arguments.now and arguments.json:
        raise UsageError("--now prints no list, so it cannot be combined with --json")
    if arguments.force and not arguments.now:
        raise UsageError("--force needs --now")
    if arguments.directory is not None:
        _run_over_ssh(arguments)
        return Exit.OK
    require_root("update")
    from nodeagent.agent.converge import pause
    from nodeagent.agent.operations import update
    from nodeagent.machine.local_host import local_host
    from nodeagent.shared.records.update_records import FORCED_SUFFIX

    host = local_host()
    spec = spec_with_updates(host)
    if arguments.now:
        pause.refuse_if_paused(host.files)
        if not arguments.force:
            _refuse_if_data_at_risk(spec, host)
        if not spec.is_server:  # a server's request makes every node check automatically
            _check_for_updates(host)
        request = f"{host.clock.now()}{FORCED_SUFFIX if arguments.force else ''}"
        host.files.write(paths.UPDATE_REQUESTED, request, 0o600)
        nodes = "all nodes, one after another" if spec.is_server else "this node"
        print(f"requested the update of {nodes}; see nodeagent status --cluster --watch")
        return Exit.OK
    _check_for_updates(host)
    _print_list(update.read(spec, host), is_json=arguments.json)
    return Exit.OK


def _refuse_if_data_at_risk(spec: NodeSpec, host: Host) -> None:
    """Raise RefusedError if data is at risk. A server checks all nodes, and a worker itself."""
    from nodeagent.agent.steps.disruption import own_swarm_view
    from nodeagent.shared import disruption

    objection = disruption.data_objection(own_swarm_view(spec, host).local_data)
    if objection is not None:
        raise RefusedError(objection.describe(disruption.FORCE_ADVICE, spec.cluster))


def _run_over_ssh(arguments: argparse.Namespace) -> None:
    from nodeagent.laptop import update

    cluster = open_cluster(arguments.directory)
    if arguments.now:
        update.request_now(cluster, is_forced=arguments.force)
    else:
        _print_list(update.read(cluster), is_json=arguments.json)


def _print_list(listed: UpdateList, *, is_json: bool) -> None:
    from nodeagent.core.wrap_text import columns
    from nodeagent.shared.reports.update_list import update_list_text

    if is_json:
        print(json.dumps(listed.as_json(), indent=2))
    else:
        sys.stdout.write(update_list_text(listed, columns()))


def spec_with_updates(host: Host) -> NodeSpec:
    """Return this node's spec; raises RefusedError if it asks for no updates."""
    from nodeagent.agent.steps import node_spec

    spec = node_spec.load(host)
    if spec.updates.window is None:
        raise RefusedError(
            f"{paths.SPEC} asks for no updates: add `updates: {{window: 02:00-05:00}}`"
        )
    return spec


def _check_for_updates(host: Host) -> None:
    """Start the unit that checks for updates, and wait for it."""
    from nodeagent.machine import polling

    host.systemd.start_no_block(paths.UPDATE_UNIT)
    for _ in polling.attempts(host.clock, interval_s=0.2, timeout_s=CHECK_TIMEOUT_S):
        if host.systemd.unit(paths.UPDATE_UNIT).active != "activating":
            return

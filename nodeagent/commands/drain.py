"""The command `drain`: move a node's tasks to other nodes without downtime, or end the drain."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_root, seconds
from nodeagent.commands.cluster_argument import (
    add_cluster_argument,
    is_cluster_directory,
    is_node,
    not_a_cluster_error,
    open_cluster,
)
from nodeagent.commands.messages import say
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.advice import advise
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import Exit, RefusedError, UsageError
from nodeagent.shared.records.drain_records import MAX_MOVE_TIMEOUT_S, MOVE_TIMEOUT_S

if TYPE_CHECKING:
    from nodeagent.agent.features.drain.request import DrainClient


def add_to(commands: Any) -> None:
    parser = add_command(commands, "drain", run, example="nodeagent drain demo worker1")
    parser.allows_options_between_positionals = True
    add_cluster_argument(parser, is_optional=True)
    about = "the node to drain (default: this node); a worker can drain only itself"
    parser.add_argument("node", nargs="?", metavar="NODE", help=about)
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "--back", action="store_true", help="end the drain, so that the node can run tasks again"
    )
    actions.add_argument(
        "--force",
        action="store_true",
        help=(
            "drain the node even if a service has data on it, a job runs, or a replacement task "
            "does not start"
        ),
    )
    parser.add_argument(
        "--timeout",
        type=seconds,
        metavar="S",
        default=float(MOVE_TIMEOUT_S),
        help="give up on replacement tasks that are not running after S seconds "
        f"(default: {MOVE_TIMEOUT_S}, maximum: {MAX_MOVE_TIMEOUT_S})",
    )


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the drain is done or ended, 3 if it would harm a service, and 6 on a timeout.

    Raises RefusedError if no server can drain this node.
    """
    directory, node_name = _cluster_and_node(arguments)
    if directory is None:
        require_root("drain")
    from nodeagent.shared.disruption import data_objection
    from nodeagent.shared.records import drain_records

    if arguments.timeout > MAX_MOVE_TIMEOUT_S:
        raise RefusedError(f"--timeout is {MAX_MOVE_TIMEOUT_S} at most")
    if directory is not None:
        return _drain_over_ssh(arguments, directory, node_name)
    from nodeagent.agent.features.drain.request import local_drain_client

    drainer = local_drain_client(node_name)
    _check_can_drain(drainer)
    if arguments.back:
        return _end_drain(drainer)
    request = drainer.request_drain(
        drain_records.MANUAL, int(arguments.timeout), is_forced=arguments.force
    )
    answer = drainer.wait_for_drain(request, say)
    node = drainer.node
    back = shell_command("sudo", "nodeagent", "drain", "--back", node)
    force = shell_command("sudo", "nodeagent", "drain", "--force", node)
    if answer.state == "done":
        say(advise(f"{answer.message}; to end that:", back))
        return Exit.OK
    if answer.state == "stopped":
        drainer.cancel_request()
        if objection := data_objection(answer.local_data):
            advice = advise("To drain it regardless:", force)
            say(objection.describe(advice, drainer.spec.cluster))
            return Exit.BLOCKED
        say(f"{node} keeps its tasks: {answer.message}")
        say(advise("correct that; or:", force))
        return Exit.BLOCKED
    say(advise(f"{answer.message}; the drain continues; to cancel it:", back))
    return Exit.WAITING


def _cluster_and_node(arguments: argparse.Namespace) -> tuple[Path | None, str | None]:
    """Return CLUSTER and NODE. A single argument is the node, unless it is a cluster directory."""
    first_word = arguments.directory
    if first_word is None or arguments.node is not None or is_cluster_directory(first_word):
        return first_word, arguments.node
    if not is_node():
        raise not_a_cluster_error(first_word)
    return None, str(first_word)


def _drain_over_ssh(arguments: argparse.Namespace, directory: Path, node: str | None) -> int:
    from nodeagent.laptop.drain import drain_node

    cluster = open_cluster(directory)
    if node is None:
        options = ["--back"] if arguments.back else []
        drain = shell_command("nodeagent", "drain", cluster.directory.path, *options, "NODE")
        raise UsageError("name the node:", drain)
    return drain_node(
        cluster,
        node,
        is_back=arguments.back,
        is_forced=arguments.force,
        timeout_s=arguments.timeout,
    )


def _check_can_drain(drainer: DrainClient) -> None:
    """Raise RefusedError unless a server would act on a drain request for this node."""
    from nodeagent.agent.converge import pause

    node, host = drainer.node, drainer.host
    pause.refuse_if_paused(host.files)
    if node != host.network.hostname() and not drainer.spec.is_server:
        raise RefusedError(f"a worker can drain only itself: run this on {node}, or on a server")
    if (host.files.read(paths.SWARM_MODE) or "").strip() == "classic":
        raise RefusedError("a classic Swarm moves no containers: start them elsewhere yourself")
    if not drainer.is_drain_supported():
        raise RefusedError("no running server can move tasks: see", "nodeagent status --cluster")
    if not drainer.machine_id() and drainer.current_request() is None:
        raise RefusedError(
            f"this cluster has no running node {node}: see", "nodeagent status --cluster"
        )


def _end_drain(drainer: DrainClient) -> int:
    node = drainer.node
    if drainer.current_request() is None:
        say(f"nodeagent has not drained {node}; to end a drain by Docker, run on a server:")
        print(
            shell_command(
                "docker", "node", "update", "--availability", "active", drainer.swarm_reference()
            )
        )
        return Exit.OK
    drainer.cancel_request()
    if not drainer.wait_until_undrained():
        say(f"waiting for a server to restore the availability of {node}")
        return Exit.WAITING
    say(f"{node} is back to its previous availability")
    return Exit.OK

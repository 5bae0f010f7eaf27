"""The verb `drain`: move a node's tasks to others without downtime, or end its drain."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.commands.common import require_root
from nodeagent.commands.shared_parser import add_verb, seconds
from nodeagent.errors import Exit, RefusedError

if TYPE_CHECKING:
    from nodeagent.features.drain.drain_client import DrainClient


def add_to(verbs: Any) -> None:
    parser = add_verb(verbs, "drain", run, example="sudo nodeagent drain worker1")
    parser.add_argument(
        "node", nargs="?", metavar="NODE", help="on a server, any node; default: this one"
    )
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument("--back", action="store_true", help="let the node have tasks again")
    actions.add_argument(
        "--force",
        action="store_true",
        help="drain it even if the new task of a service does not run",
    )
    parser.add_argument(
        "--timeout",
        type=seconds,
        metavar="S",
        default=300.0,
        help="give up new tasks that do not run after S seconds, 3600 at most; default 300",
    )


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when the drain is done or ended, 3 if it would harm a service, and 6 on a timeout.

    Raises RefusedError if no server can drain this node.
    """
    require_root("drain")
    from nodeagent.steps.records import drain_records

    if arguments.timeout > drain_records.MAX_MOVE_TIMEOUT_S:
        raise RefusedError(f"--timeout is {drain_records.MAX_MOVE_TIMEOUT_S} at most")
    drainer = make_drain_client(arguments.node)
    _check_can_drain(drainer)
    if arguments.back:
        return _end_drain(drainer)
    request = drainer.request_drain(
        drain_records.MANUAL, int(arguments.timeout), is_forced=arguments.force
    )
    answer = drainer.wait_for_drain(request, say)
    node = drainer.node
    if answer.state == "done":
        say(f"{answer.message}; to end that: sudo nodeagent drain --back {node}")
        return Exit.OK
    if answer.state == "stopped":
        drainer.cancel_request()
        say(f"{node} keeps its tasks: {answer.message}")
        say(f"correct that; or: sudo nodeagent drain --force {node}")
        return Exit.BLOCKED
    say(f"{answer.message}; it goes on, unless: sudo nodeagent drain --back {node}")
    return Exit.WAITING


def make_drain_client(node: str | None = None) -> DrainClient:
    """Return the drain client for a node; by default, for this one."""
    from nodeagent.features.drain.drain_client import DrainClient
    from nodeagent.machine.adapters.local_host import local_host
    from nodeagent.machine.model import short_hostname
    from nodeagent.spec import spec

    host = local_host()
    name = short_hostname(node) if node else host.network.hostname()
    return DrainClient(spec.load(paths.SPEC, spec.Spec), host, name)


def _check_can_drain(drainer: DrainClient) -> None:
    """Raise RefusedError unless a server would act on a drain request for this node."""
    from nodeagent.converge import pause

    node, host = drainer.node, drainer.host
    pause.refuse_if_paused(host.files)
    if node != host.network.hostname() and not drainer.spec.is_server:
        raise RefusedError(f"a worker can drain only itself: run this on {node}, or on a server")
    if (host.files.read(paths.SWARM_MODE) or "").strip() == "classic":
        raise RefusedError("a classic Swarm moves no containers: start them elsewhere yourself")
    if not drainer.is_drain_supported():
        raise RefusedError("no server runs that can move tasks: see nodeagent status --cluster")
    if not drainer.machine_id() and drainer.current_request() is None:
        raise RefusedError(f"no node {node} runs in this cluster: see nodeagent status --cluster")


def _end_drain(drainer: DrainClient) -> int:
    node = drainer.node
    if drainer.current_request() is None:
        say(f"nobody has asked nodeagent to drain {node}; if Docker was asked, on a server:")
        print(f"docker node update --availability active {node}")
        return Exit.OK
    drainer.cancel_request()
    if not drainer.wait_until_undrained():
        say(f"waiting for a server to give {node} its availability back")
        return Exit.WAITING
    say(f"{node} has the availability that it had before")
    return Exit.OK


def say(message: str) -> None:
    print(message, flush=True)

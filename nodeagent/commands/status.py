"""The command `status`: show the status of one node or of the whole cluster.

The agent writes its node's state to a file (`agent/status.py`), and publishes a one-line summary in
Consul. This command reads the file, or with `--cluster` Consul, so it is fast and does not need
root. With `--wait` and `--watch` it polls. With a cluster directory, it runs itself on one of the
machines, and formats the JSON here.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import require_installation, seconds
from nodeagent.commands.cluster_argument import (
    READ_CLUSTER_STATUS,
    add_found_cluster_argument,
    add_node_option,
    check_node_option,
    open_cluster,
)
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.errors import Exit, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass

if TYPE_CHECKING:
    from nodeagent.machine.terminal import Screen

POLL_S = 0.1  # of the status file, by `--wait` and `--watch`
CLUSTER_POLL_S = 1.0  # of Consul
SSH_POLL_S = 3.0  # each time, nodeagent starts on a node


def add_to(commands: Any) -> None:
    parser = add_command(
        commands,
        "status",
        run,
        example="nodeagent status demo --wait --timeout 120",
    )
    add_found_cluster_argument(parser, "omit it on a node")
    parser.allows_options_between_positionals = False  # it has only one, and has to start quickly
    add_node_option(parser, "show only this node's status (default: all nodes)")
    parser.add_argument(
        "--cluster", action="store_true", help="on a node: show all nodes, as recorded in Consul"
    )
    parser.add_argument(
        "--wait",
        action="store_true",
        help="wait until the node is ready; with CLUSTER or --cluster, until all nodes are",
    )
    parser.add_argument(
        "--watch", action="store_true", help="keep showing changes, until you press q or Ctrl-C"
    )
    parser.add_argument("--timeout", type=seconds, metavar="S", help="give up after S seconds")
    parser.add_argument(
        "--json", action="store_true", help="print JSON; with --watch, one line for each change"
    )
    parser.add_argument(
        "--steps", action="store_true", help="show all steps of one node, including completed ones"
    )


@frozen_dataclass
class _StatusSource:
    """How to read and show the status of this node, or of the cluster.

    `read` returns the present status, and the other functions get what it returned.
    """

    read: Callable[[], Any]
    text: Callable[[Any, int], str]  # for a terminal so many columns wide
    message: Callable[[Any], str]  # in one line, without a newline
    states: Callable[[Any], Sequence[str]]  # of each node; none where nothing is known
    has_data_fault: Callable[[Any], bool]
    poll_s: float


def run(arguments: argparse.Namespace) -> int:
    """Return 0 when all that is shown is ready, 3 when a node is blocked or paused, and else 6.

    A fault of the data also gives 3, except with `--wait` for a single node, by which systemd units
    and other commands learn that the node is ready.

    With `--wait`, only the final status goes to standard output. Progress goes to standard error,
    with one line for each change.
    """
    from nodeagent.machine.clock import SystemClock

    clock = SystemClock()
    source = _status_source(arguments)
    deadline = clock.monotonic() + (arguments.timeout or float("inf"))
    last_printed = ""
    with _screen_for(arguments) as screen:
        while True:
            status = source.read()
            exit_code = _exit_code(source.states(status))
            is_last = clock.monotonic() >= deadline or _is_final(arguments, exit_code)
            if source.has_data_fault(status):
                exit_code = Exit.BLOCKED
            text = _render(arguments, source, status)
            if screen is not None:
                screen.show(_with_summary_in_view(text, source.message(status)))
            elif arguments.watch or is_last:
                if text != last_printed:
                    print(text, end="", flush=True)
                    last_printed = text
            else:
                message = source.message(status)
                if message != last_printed:
                    print(message, file=sys.stderr)
                    last_printed = message
            if is_last:
                return exit_code
            if screen is None:
                clock.wait(source.poll_s)
            elif screen.wait_for_quit(source.poll_s):  # q was typed while it waited
                return exit_code


def _screen_for(arguments: argparse.Namespace) -> contextlib.AbstractContextManager[Screen | None]:
    """Return the whole terminal for `--watch`, or None where text is printed line by line."""
    if arguments.watch and not arguments.json:
        from nodeagent.machine.terminal import Screen, supports_escape_sequences

        if supports_escape_sequences():
            return Screen()
    return contextlib.nullcontext()


def _with_summary_in_view(text: str, summary: str) -> str:
    """Put the summary first if the text is taller than the terminal, which cuts off its end."""
    from nodeagent.core.wrap_text import terminal_size

    size = terminal_size()
    if text.count("\n") < size.lines:
        return text
    return f"{summary[: size.columns]}\n{text}"


def _exit_code(states: Sequence[str]) -> Exit:
    if "blocked" in states or "paused" in states:
        return Exit.BLOCKED
    if set(states) == {"ready"}:
        return Exit.OK
    return Exit.WAITING


def _is_final(arguments: argparse.Namespace, exit_code: Exit) -> bool:
    """Whether this status is the last one to be shown, however much time is left."""
    if arguments.wait and exit_code == Exit.OK:
        return True
    return not (arguments.wait or arguments.watch)


def _render(arguments: argparse.Namespace, source: _StatusSource, status: Any) -> str:
    if arguments.json:
        indent = None if arguments.watch else 2
        return json.dumps(status, indent=indent) + "\n"
    from nodeagent.core.wrap_text import columns

    return source.text(status, columns())


def _status_source(arguments: argparse.Namespace) -> _StatusSource:
    check_node_option(arguments)
    is_of_all_nodes = arguments.cluster or (arguments.directory and arguments.node is None)
    if arguments.steps and is_of_all_nodes:
        raise UsageError("--steps is for one node:", "nodeagent status CLUSTER --node NAME --steps")
    if arguments.directory is not None:
        return _remote_status_source(arguments)
    if arguments.cluster:
        return _cluster_status_source()
    # A script may poll a machine on which cloud-init has yet to install nodeagent.
    if not (arguments.json or arguments.wait or arguments.watch or os.path.exists(paths.STATUS)):
        require_installation("status")
    return _node_status_source(arguments)


def _node_states(node_status: Any) -> Sequence[str]:
    """Return no state if the agent has not run in this boot, or was ready and has stopped."""
    if node_status is None:
        return ()
    if node_status["state"] == "ready" and not node_status["is_running"]:
        return ()
    return (node_status["state"],)


def _node_has_data_fault(arguments: argparse.Namespace, node_status: Any) -> bool:
    if arguments.wait or node_status is None:
        return False
    return any(step.get("code") == "data-fault" for step in node_status["steps"].values())


def _cluster_has_data_fault(cluster_status: Any) -> bool:
    return bool(cluster_status["data_faults"])


def _cluster_states(cluster_status: Any) -> Sequence[str]:
    return [node["state"] for node in cluster_status["nodes"]]


def _cluster_message(cluster_status: Any) -> str:
    return str(cluster_status["sentence"])


def _node_status_source(arguments: argparse.Namespace) -> _StatusSource:
    from nodeagent.core.wrap_text import fix_columns
    from nodeagent.machine.linux.files import LocalFiles
    from nodeagent.shared.reports.node_status import read_status, status_line, status_text

    return _StatusSource(
        read=partial(read_status, LocalFiles()),
        text=partial(status_text, fix_columns=fix_columns(), with_all_steps=arguments.steps),
        message=status_line,
        states=_node_states,
        has_data_fault=partial(_node_has_data_fault, arguments),
        poll_s=POLL_S,
    )


def _cluster_status_source() -> _StatusSource:
    from nodeagent.machine.probes.local_probes import LocalProbes
    from nodeagent.shared.reports import cluster_status, cluster_table

    return _StatusSource(
        read=partial(cluster_status.read, LocalProbes()),
        text=cluster_table.format_table,
        message=_cluster_message,
        states=_cluster_states,
        has_data_fault=_cluster_has_data_fault,
        poll_s=CLUSTER_POLL_S,
    )


def _remote_status_source(arguments: argparse.Namespace) -> _StatusSource:
    cluster = open_cluster(arguments.directory, () if arguments.node else READ_CLUSTER_STATUS)
    from nodeagent.laptop.status import ClusterStatusReader, NodeStatusReader

    if arguments.node is None:
        reader = ClusterStatusReader(cluster)
        return _StatusSource(
            reader.read,
            reader.text,
            _cluster_message,
            _cluster_states,
            _cluster_has_data_fault,
            SSH_POLL_S,
        )
    node_reader = NodeStatusReader(
        cluster,
        cluster.machine(arguments.node),
        keeps_trying=arguments.wait or arguments.watch,
        with_all_steps=arguments.steps,
    )
    return _StatusSource(
        node_reader.read,
        node_reader.text,
        node_reader.message,
        _node_states,
        partial(_node_has_data_fault, arguments),
        SSH_POLL_S,
    )

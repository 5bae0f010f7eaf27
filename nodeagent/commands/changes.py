"""The command `changes`: show how a node differs from when it was last healthy."""

from __future__ import annotations

import argparse
import json
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.commands.arguments import parse_time, require_root
from nodeagent.commands.cluster_argument import (
    add_cluster_argument,
    add_node_option,
    check_node_option,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.parser import add_command
from nodeagent.core.errors import Exit, HostError, UsageError
from nodeagent.shared.reports import node_changes

if TYPE_CHECKING:
    from nodeagent.diagnose.baseline.changes import BaselineDigest
    from nodeagent.diagnose.collect import Context
    from nodeagent.machine.model import JsonObject
    from nodeagent.shared.reports.node_changes import NodeChanges

NO_SNAPSHOT_HINT = (
    "the agent takes the first snapshot when the node has been ready for two minutes; "
    "`nodeagent changes --record-baseline` takes one now"
)
# argparse before Python 3.13 cannot wrap a group of options.
USAGE = """\
%(prog)s [-h] [--node NAME] [--since TIME] [--json]
                         [--cluster | --like FILE | --digest |
                          --record-baseline | --revert FILE] [CLUSTER]"""


def add_to(commands: Any) -> None:
    parser = add_command(commands, "changes", run, example="nodeagent changes demo --since 3d")
    add_cluster_argument(parser, is_optional=True)
    add_node_option(
        parser, "show only this node's changes (default: the latest changes of every node)"
    )
    parser.add_argument(
        "--since",
        type=parse_time,
        metavar="TIME",
        help="show changes since a date, or in the last period, such as 2h or 3d",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.usage = USAGE
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument(
        "--cluster", action="store_true", help="on a server: show the latest changes of every node"
    )
    add_like_option(exclusive)
    exclusive.add_argument(
        "--digest", action="store_true", help="print a digest of the baseline, for --like"
    )
    exclusive.add_argument(
        "--record-baseline",
        action="store_true",
        help="record the node's current state as the baseline for comparisons",
    )
    exclusive.add_argument(
        "--revert",
        type=Path,
        metavar="FILE",
        help="revert a file below /etc to its earlier content",
    )


def add_like_option(parser: Any) -> None:
    """Add `--like`, for commands that compare a node with a baseline."""
    parser.add_argument(
        "--like",
        type=Path,
        metavar="FILE",
        help="compare with another node, using the output of its `changes --digest`; - for stdin",
    )


def read_digest(path: Path) -> BaselineDigest:
    """Read a file that `--digest` printed; raises UsageError if it is unreadable or invalid."""
    from nodeagent.core import file_limits
    from nodeagent.diagnose.baseline.changes import BaselineDigest
    from nodeagent.machine import input_file
    from nodeagent.spec import document

    try:
        digest = BaselineDigest.parse(
            input_file.decode(document.read_bytes(path, file_limits.REPORT))
        )
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise UsageError(f"{input_file.display_name(path)}: {reason}") from error
    if digest is None:
        raise UsageError(
            f"{input_file.display_name(path)}: is not the output of `changes --digest`"
        )
    return digest


def run(arguments: argparse.Namespace) -> int:
    """Return 0, whatever has changed; with `--record-baseline`, 3 if the node is unhealthy.

    Raises HostError where there is nothing to compare with.
    """
    check_node_option(arguments)
    if arguments.directory is not None:
        _run_over_ssh(arguments)
        return Exit.OK
    require_root("changes")
    if arguments.record_baseline:
        return _accept_as_baseline()
    from nodeagent.diagnose.baseline.record import make_context

    context = make_context(peer=read_digest(arguments.like) if arguments.like else None)
    if arguments.digest:
        print(_own_digest(context))
    elif arguments.revert:
        print(_revert(context, arguments.revert.absolute(), arguments.since))
    else:
        _print_changes(context, arguments)
    return Exit.OK


def _run_over_ssh(arguments: argparse.Namespace) -> None:
    from nodeagent.laptop.changes import changes_of_all_nodes, changes_of_node, since_option
    from nodeagent.laptop.ssh.cluster import run_command, say_output

    cluster = open_cluster(arguments.directory)
    if arguments.node is None:
        options = {
            "--like": arguments.like,
            "--digest": arguments.digest,
            "--record-baseline": arguments.record_baseline,
            "--revert": arguments.revert,
        }
        refuse_options(options, "is for one node: add --node NAME")
        _print_list(changes_of_all_nodes(cluster, arguments.since), is_json=arguments.json)
        return

    machine = cluster.machine(arguments.node)
    if arguments.digest:
        print(run_command(cluster, machine, "changes", "--digest"), end="")
    elif arguments.record_baseline:
        say_output(cluster, machine, run_command(cluster, machine, "changes", "--record-baseline"))
    elif arguments.revert:
        if not arguments.revert.is_absolute():
            raise UsageError(f"--revert needs the full path on {machine.name}, such as /etc/hosts")
        words = [f"--revert={arguments.revert}", *since_option(arguments.since)]
        say_output(cluster, machine, run_command(cluster, machine, "changes", *words))
    else:
        peer_digest = read_digest(arguments.like).dump() if arguments.like else ""
        nodes = changes_of_node(cluster, machine, arguments.since, peer_digest)
        _print_list(nodes, is_json=arguments.json)


def _accept_as_baseline() -> int:
    """Accept the node's present state as its baseline, if it is healthy; return the exit code."""
    from nodeagent.diagnose.baseline.record import record_under_lock
    from nodeagent.shared.reports import diagnose_report

    verdict = record_under_lock(ignores_baseline=True)
    if verdict is not None:
        headline = diagnose_report.headline(verdict)
        print(f"no baseline was saved, because this node is not healthy: {headline}")
        return Exit.BLOCKED
    print("saved this node's present state as its baseline: diagnose and changes compare with it")
    return Exit.OK


def _own_digest(context: Context) -> str:
    from nodeagent.diagnose.baseline.baseline import find_baseline
    from nodeagent.diagnose.baseline.changes import BaselineDigest

    baseline = context.cached(find_baseline)
    if not baseline.at or baseline.peer:
        raise HostError("find", "a snapshot of this node while it was healthy", NO_SNAPSHOT_HINT)
    return BaselineDigest(
        context.probes.hostname(), baseline.at, baseline.snapshot, baseline.passed_probes
    ).dump()


def _revert(context: Context, path: Path, since: float | None) -> str:
    """Revert a file to the baseline, or to the snapshot at `since`; return what was done."""
    from nodeagent.diagnose.baseline import baseline
    from nodeagent.diagnose.baseline.record import revert_file
    from nodeagent.machine.local_host import local_host

    history = context.cached(baseline.load_history)
    at = since or history.healthy_at
    if not at or not history.latest:
        raise HostError("find", "a snapshot of this node while it was healthy", NO_SNAPSHOT_HINT)
    return revert_file(
        local_host(), path, history.as_of(at), context.cached(baseline.current_snapshot)
    )


def _print_changes(context: Context, arguments: argparse.Namespace) -> None:
    from nodeagent.diagnose.baseline import record
    from nodeagent.machine.local_host import local_host

    if arguments.cluster:
        nodes = record.cluster_changes(context, local_host(), arguments.since)
    else:
        nodes = [record.local_changes(context, arguments.since)]
        if not nodes[0]["since"]:
            raise HostError("find", "a snapshot to compare with", NO_SNAPSHOT_HINT)
    _print_list(nodes, is_json=arguments.json)


def _print_list(nodes: list[NodeChanges], *, is_json: bool) -> None:
    from nodeagent.core.redaction import Redactor
    from nodeagent.core.wrap_text import columns

    listed: JsonObject = Redactor().value({"schema_version": 1, "nodes": nodes})
    if is_json:
        print(json.dumps(listed, indent=2))
        return
    width = max(columns(), 40)
    indent = " " * node_changes.TIME_COLUMNS
    for line in node_changes.format_lines(listed["nodes"]):
        print(textwrap.fill(line, width, subsequent_indent=indent, break_on_hyphens=False))

"""The command `logs`: show the journal of the agent, Consul or Docker, on one node or all.

With a name, it shows the logs of a stack or a service, which `laptop/applications/logs.py` reads.
"""

from __future__ import annotations

import argparse
import heapq
import itertools
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, BinaryIO, NamedTuple

from nodeagent.commands.arguments import parse_time
from nodeagent.commands.cluster_argument import (
    add_found_cluster_argument,
    add_node_option,
    check_node_option,
    is_node,
    open_cluster,
    refuse_options,
)
from nodeagent.commands.parser import add_command
from nodeagent.core import paths
from nodeagent.core.errors import Exit, HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import LogFilter
from nodeagent.machine.process.command_output import Event

UNITS = {"agent": paths.AGENT_UNIT, "consul": paths.CONSUL_UNIT, "docker": paths.ENGINE_UNIT}
DEFAULT_LINES = 30
MAX_LINES = 999_999_999
THIS_MACHINE = "this machine"

_BATCH_LINES = 1000
_INDENT = "    "  # of a wrapped line's further parts
_TIMESTAMP = re.compile(r"([0-9]{1,11}\.[0-9]+) ")  # as --output=short-unix has it
_REMARK = "-- "  # begins journalctl's own lines, such as `-- No entries --`
_CURSOR = re.compile(r"-- cursor: ([0-9a-z=;]{1,500})")
#: Starts a command line on each of these nodes at once, and yields the events with the node's name.
RunCommands = Callable[[Mapping[str, Sequence[str]]], Iterable[tuple[str, Event]]]


@frozen_dataclass(kw_only=True)
class LogQuery:
    """Which entries of the journal are wanted."""

    unit: str
    since: float | None  # in s since 1970
    max_entries: int | None  # of each node, the latest; None: all that are `since`
    follows: bool

    def command(self) -> list[str]:
        """Return the command line that prints the existing entries."""
        cursor = ["--show-cursor"] if self.follows else []
        return [*self._journalctl(), self._start(), *cursor]

    def follow_command(self, cursor: str) -> list[str]:
        """Return the command line that follows new entries. It exits when its reader does.

        `cursor` is what the first command has printed; "" if it has found no entry.
        """
        start = [f"--after-cursor={cursor}", "--no-tail"] if cursor else [self._start()]
        return [*self._journalctl(), *start, "--follow"]

    def _journalctl(self) -> list[str]:
        # Without --all, an entry with a control character is shown as `[blob data]`.
        words = ["journalctl", f"--unit={self.unit}", "--output=short-unix", "--no-hostname"]
        return [*words, "--all", "--no-pager"]

    def _start(self) -> str:
        if self.since is None:
            return f"--lines={self.max_entries}"
        # With --lines as well, some versions give the first entries, and others the last.
        return f"--since=@{int(self.since)}"


class _Entry(NamedTuple):
    at: float  # in s since 1970
    lines: list[str]


def add_to(commands: Any) -> None:
    parser = add_command(commands, "logs", run, example="nodeagent logs demo shop --since 2h")
    add_found_cluster_argument(parser, "omit it on a node")
    about = "a stack, a service or a task; omit it for the logs of the nodes"
    parser.add_argument("name", nargs="?", metavar="STACK|SERVICE", help=about)
    add_node_option(parser, "show only this node's log (default: all nodes, merged by time)")
    about = "which of the nodes' logs to show (default: agent)"
    parser.add_argument("--unit", choices=UNITS, help=about)
    about = "show entries since a date or time in UTC, or in the last period, such as 30s or 2h"
    parser.add_argument("--since", type=parse_time, metavar="TIME", help=about)
    about = (
        f"show the last N entries of each node or task, or `all` (default: {DEFAULT_LINES}, or all "
        "with --since)"
    )
    parser.add_argument("-n", "--lines", "--tail", type=_line_count, metavar="N", help=about)
    about = "keep printing new entries, until interrupted"
    parser.add_argument("-f", "--follow", action="store_true", help=about)


def _line_count(text: str) -> int:
    if text == "all":
        return MAX_LINES
    if text.isdecimal() and len(text) <= len(str(MAX_LINES)):
        return int(text)
    raise argparse.ArgumentTypeError(f"{text!r}: a number from 0 to {MAX_LINES} is needed")


def run(arguments: argparse.Namespace) -> int:
    """Return 0, or 6 if some lines could not be read; the others are still shown."""
    check_node_option(arguments)
    if arguments.lines is None and arguments.since is None:
        arguments.lines = DEFAULT_LINES
    if arguments.name is not None:
        refuse_options({"--unit": arguments.unit}, "is for the logs of the nodes: omit the name")
        return _show_application(arguments)
    arguments.unit = arguments.unit or "agent"
    return _show_journal(arguments)


# -- The logs of a stack or a service


def _show_application(arguments: argparse.Namespace) -> int:
    cluster = open_cluster(arguments.directory, may_ask_nodes=arguments.node is None)
    from nodeagent.laptop.applications import logs
    from nodeagent.machine.standard_streams import raise_if_output_is_closed

    request = logs.LogRequest(
        name=arguments.name,
        node=arguments.node,
        since=arguments.since or 0.0,
        max_lines=arguments.lines,
        follows=arguments.follow,
    )
    exit_code = Exit.OK
    is_empty = True
    is_terminal = sys.stdout.isatty()
    for item in logs.read_logs(cluster, request):
        if isinstance(item, logs.LogProblem):
            print(f"nodeagent: {item.text}", file=sys.stderr)
            exit_code = Exit.WAITING
        elif item:
            is_empty = False
            print("\n".join(map(_break_line, item) if is_terminal else item), flush=True)
        else:
            raise_if_output_is_closed()
    if is_empty and exit_code == Exit.OK:
        print(f"the log of {arguments.name} has no such lines", file=sys.stderr)
    return exit_code


def _break_line(line: str) -> str:
    """Wrap a line, even within a word, so that no text in a log can pose as another task's."""
    from nodeagent.core.wrap_text import columns

    line, width = line.expandtabs(), max(columns(), 20)
    if len(line) <= width:
        return line
    # textwrap would drop spaces, and takes quadratic time for a long word.
    room = width - len(_INDENT)
    return f"\n{_INDENT}".join(re.findall(rf".{{1,{room}}}$|.{{0,{room - 1}}} |.{{{room}}}", line))


# -- The journal of the nodes


def _show_journal(arguments: argparse.Namespace) -> int:
    from nodeagent.machine.process.command_output import merge_lines

    query = LogQuery(
        unit=UNITS[arguments.unit],
        since=arguments.since,
        max_entries=arguments.lines,
        follows=arguments.follow,
    )
    runners = _runners(arguments)

    def run_commands(commands: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, Event]]:
        return merge_lines({node: partial(runners[node], commands[node]) for node in commands})

    exit_code = Exit.OK
    is_empty = True
    for item in log_lines(run_commands, list(runners), query):
        if isinstance(item, str):
            is_empty = False
            print(_for_terminal(item), flush=arguments.follow)
        else:
            node, error = item
            print(f"nodeagent: no log from {node}: {error}", file=sys.stderr)
            exit_code = Exit.WAITING
    if is_empty and exit_code == Exit.OK:
        print(_empty_log_notice(arguments), file=sys.stderr)
    return exit_code


def _for_terminal(line: str) -> str:
    """Wrap a line on a terminal, so that only a node's name or a time is at the margin."""
    from nodeagent.core.wrap_text import columns, wrap_words

    return "\n".join(wrap_words(line, columns(), _INDENT)) if sys.stdout.isatty() else line


def _runners(arguments: argparse.Namespace) -> dict[str, Callable[[Sequence[str], BinaryIO], int]]:
    """Return a function that runs a command on each machine, by the machine's name."""
    from nodeagent.machine.process.command_output import run_into

    if arguments.directory is None:
        return {THIS_MACHINE: run_into}
    cluster = open_cluster(arguments.directory)
    from nodeagent.machine.ssh.remote_node import RemoteNode, copy
    from nodeagent.machine.ssh.remote_programs import become

    def run_on(node: RemoteNode, command: Sequence[str], output: BinaryIO) -> int:
        return copy(node.pipe(become, command), output)

    machines = cluster.machines if arguments.node is None else [cluster.machine(arguments.node)]
    return {machine.name: partial(run_on, cluster.shell.node(machine)) for machine in machines}


def _empty_log_notice(arguments: argparse.Namespace) -> str:
    notice = f"the journal has no such entries of {UNITS[arguments.unit]}"
    if arguments.directory is None and not is_node():
        return f"{notice}, and this machine is not a node: nodeagent logs CLUSTER"
    return notice


def log_lines(
    run_commands: RunCommands, nodes: Sequence[str], query: LogQuery
) -> Iterator[str | tuple[str, HostError]]:
    """Yield the lines to print, and each node that has failed with its error.

    Lines are in the order of their times. If the query follows, later ones are then yielded as they
    come. With several nodes, each line begins with its node's name.
    """
    width = max(map(len, nodes))
    prefixes = {node: f"{node:{width}}  " if len(nodes) > 1 else "" for node in nodes}
    journals = {node: _Journal(prefixes[node]) for node in nodes}
    sources: list[Iterable[_Entry]] = [
        journals[node].entries(run_commands({node: query.command()})) for node in nodes
    ]
    if query.max_entries is not None:
        sources = [deque(source, maxlen=query.max_entries) for source in sources]
    for entry in heapq.merge(*sources, key=lambda entry: entry.at):
        yield from entry.lines
    commands = {}
    for node, journal in journals.items():
        if journal.error:
            yield node, journal.error
        elif query.follows:
            commands[node] = query.follow_command(journal.cursor)
    for node, line in _lines_and_errors(run_commands(commands)):
        if isinstance(line, HostError):
            yield node, line
        elif not line.startswith(_REMARK):
            yield from (text for _, text in journals[node].shown([line]))


class _Journal:
    """Turns the output of journalctl on one node into the lines to print."""

    def __init__(self, prefix: str) -> None:
        self.cursor = ""
        self.error: HostError | None = None
        self._prefix = prefix
        self._filter = LogFilter()

    def entries(self, events: Iterable[tuple[str, Event]]) -> Iterator[_Entry]:
        """Yield the entries that a command prints. One can have several lines, as a traceback."""
        lines, entry = self._lines(events), _Entry(0.0, [])
        # The filter needs the first lines together, in case they begin within a private key.
        while batch := list(itertools.islice(lines, _BATCH_LINES)):
            for at, text in self.shown(batch):
                if at is not None:
                    if entry.lines:
                        yield entry
                    entry = _Entry(at, [])
                entry.lines.append(text)
        if entry.lines:
            yield entry

    def shown(self, lines: Sequence[str]) -> Iterator[tuple[float | None, str]]:
        """Yield each line's time, and its text with that time in UTC. A continuation has none."""
        for line in self._filter.lines(lines):
            timestamp = _TIMESTAMP.match(line)
            if timestamp is None:
                yield None, self._prefix + line
                continue
            at = float(timestamp[1])
            shown_time = time.strftime("%b %d %H:%M:%S", time.gmtime(at))
            yield at, f"{self._prefix}{shown_time} {line[timestamp.end() :]}"

    def _lines(self, events: Iterable[tuple[str, Event]]) -> Iterator[str]:
        for _, line in _lines_and_errors(events):
            if isinstance(line, HostError):
                self.error = line
            elif cursor := _CURSOR.fullmatch(line):
                self.cursor = cursor[1]
            elif not line.startswith(_REMARK):
                yield line


def _lines_and_errors(events: Iterable[tuple[str, Event]]) -> Iterator[tuple[str, str | HostError]]:
    for node, event in events:
        if not isinstance(event, int):
            yield node, event
        elif event != 0:
            yield node, HostError("run", "journalctl", f"exit status {event}")

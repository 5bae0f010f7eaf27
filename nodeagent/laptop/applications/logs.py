"""Reads the logs of a stack or a service from each node, and merges them.

`docker service logs` goes through a manager, which waits forever for a node that is down. Here
each node has its own SSH session, in which on_node.py reads that node's Engine.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import Literal, NamedTuple

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line, sanitize
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import Redactor, safe_line
from nodeagent.laptop.applications import on_node
from nodeagent.laptop.applications.selection import Selection, select
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import find_manager
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.parallel import RETRY_S
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.ssh.running_script import RunningScript
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.swarm_listing import SwarmListing

SILENCE_S = 15.0  # without a heartbeat, until a node is named; ssh needs 10 s to give up a login
MAX_QUEUED_MESSAGES = 1000  # then the nodes have to wait for the reader
MAX_MESSAGE_BYTES = 16 * on_node.MAX_TEXT_BYTES  # JSON needs up to 6 bytes for one
MAX_TIME_NS = 2**63


@frozen_dataclass(kw_only=True)
class LogRequest:
    name: str
    node: str | None
    since: float  # in s since 1970
    max_lines: int  # of each task, the latest
    follows: bool


class LogProblem(NamedTuple):
    """Says which log is missing from the output, and why."""

    text: str


@dataclass(kw_only=True)
class NodeQuery:
    """What a node is asked for. It is kept up to date, so that a new session continues the last."""

    stack: str
    services: list[str]
    task_prefix: str
    since_ns: int
    max_lines: int | None  # None: all
    follows: bool
    cursors: on_node.Cursors = field(default_factory=dict)


@frozen_dataclass
class Message:
    """What a node prints. `caught-up` follows the earlier lines, and `error` ends a session."""

    kind: Literal["line", "heartbeat", "caught-up", "unreadable", "error"]
    text: str = ""
    task: str = ""  # SERVICE.SLOT.ID
    container: str = ""
    stream: Literal[1, 2] = 1
    at_ns: int = 0  # for `caught-up`, the time from which lines are wanted
    number: int = 0  # among the stream's lines with that time


_Messages = queue.Queue[tuple[str, Message | Exception]]  # each with its machine's name


def read_logs(cluster: RemoteCluster, request: LogRequest) -> Iterator[str | LogProblem | None]:
    """Yield the lines so far in the order of their times, and then new lines as they arrive.

    None is yielded at least every few seconds, so that the caller can end. The sessions end with
    this process.
    """
    only = cluster.machine(request.node) if request.node is not None else None
    _, swarm = find_manager(cluster)
    selection = select(swarm, request.name)
    tasks = [task for each in selection.services for task in selection.tasks_of(swarm, each)]
    node_ids = {task.node_id for task in tasks if task.container_id}
    awaited: set[str] = set()
    down: set[str] = set()
    for node in swarm.nodes:
        machine = cluster.machine_of(node)
        if only not in (None, machine):
            continue
        if machine is None and (node.id in node_ids or (request.follows and node.state == "ready")):
            reason = f"it is not in {cluster.directory.machines_file}"
            yield LogProblem(one_line(f"no log from {node.name}: {reason}"))
        elif machine is not None and node.id in node_ids:
            (down if node.state == "down" else awaited).add(machine.name)
    down -= awaited  # a machine that has joined again is listed twice
    yield from (LogProblem(f"no log from {name}: it is down") for name in sorted(down))

    # A later task can start on any node.
    machines = [each for each in cluster.machines if request.follows or each.name in awaited]
    machines = [each for each in machines if only in (None, each)]
    messages: _Messages = queue.Queue(MAX_QUEUED_MESSAGES)
    for machine in machines:
        arguments = (cluster, machine, _node_query(selection, request), messages)
        threading.Thread(target=_read_node, args=arguments, daemon=True).start()
    names = [machine.name for machine in machines]
    kept = [each for each in _kept_lines(selection, request) if not only or each[0] == only.name]
    line_format = _LineFormat.for_tasks(swarm, selection, [*names, *(node for node, _ in kept)])
    merger = _Merger(line_format, request.follows, awaited, down)
    received = _receive(messages, names)
    yield from merger.earlier_lines(kept, received)
    if request.follows:
        yield from merger.new_lines(received)


def _kept_lines(selection: Selection, request: LogRequest) -> Iterator[tuple[str, Message]]:
    """Yield what retired jobs have kept of their logs, each line with its node."""
    for service in selection.services:
        result = JobResult.of(service)
        for log in result.logs if result else ():
            lines = [line.partition(" ") for line in log.text.splitlines()]
            for written, _, text in lines[max(len(lines) - request.max_lines, 0) :]:
                at = read_time(written)
                if at >= request.since and log.task.startswith(selection.task_prefix):
                    yield log.node, Message("line", text, log.task, at_ns=int(at * 10**9))


# -- One node


def _node_query(selection: Selection, request: LogRequest) -> NodeQuery:
    return NodeQuery(
        stack=selection.stack,
        services=[service.name for service in selection.services],
        task_prefix=selection.task_prefix,
        since_ns=int(request.since * 10**9),
        max_lines=request.max_lines,
        follows=request.follows,
    )


def _read_node(
    cluster: RemoteCluster, machine: Target, query: NodeQuery, messages: _Messages
) -> None:
    """Queue a node's messages. To follow its logs, log in again whenever a session has ended."""
    try:
        while True:
            for message in _run_session(cluster, machine, query):
                messages.put((machine.name, message))
            if not query.follows:
                return
            cluster.clock.wait(RETRY_S)
    except Exception as error:  # noqa: BLE001  `_receive` raises it again
        messages.put((machine.name, error))


def _run_session(cluster: RemoteCluster, machine: Target, query: NodeQuery) -> Iterator[Message]:
    """Yield the messages of one session, and advance the query with them."""
    cause = "its session has ended"
    try:
        source = script_for(on_node.print_logs, asdict(query))
        script = RunningScript(cluster.shell, machine.ssh, source)
        while line := script.reader.readline(MAX_MESSAGE_BYTES):
            message = json_records.parse(Message, line)
            if message is None or not 0 <= message.at_ns < MAX_TIME_NS:
                continue  # a line that was cut off is sent again in the next session
            if message.kind == "line":
                position = [message.at_ns, message.number]
                on_node.advance(query.cursors, message.container, message.stream, position)
            elif message.kind == "caught-up":
                query.since_ns, query.max_lines = message.at_ns, None
            yield message
        script.close()
    except HostError as error:
        cause = error.cause
    yield Message("error", cause)


def _receive(messages: _Messages, names: Collection[str]) -> Iterator[tuple[str, Message]]:
    """Yield the queued messages, and an error for a node that has fallen silent.

    Only the time spent waiting counts, because a pager may keep this process from reading.
    """
    waited_s = 0.0
    heard_at_s = dict.fromkeys(names, waited_s)
    while True:
        began = time.monotonic()
        try:
            name, message = messages.get(timeout=on_node.HEARTBEAT_S)
        except queue.Empty:
            name, message = "", Message("heartbeat")
        waited_s += min(time.monotonic() - began, on_node.HEARTBEAT_S)
        if isinstance(message, Exception):
            raise message
        if name:
            heard_at_s[name] = waited_s
        yield name, message
        for silent in [each for each, at_s in heard_at_s.items() if waited_s - at_s > SILENCE_S]:
            del heard_at_s[silent]
            yield silent, Message("error", "it does not answer")


# -- All nodes


@frozen_dataclass
class _LineFormat:
    task_width: int
    node_width: int

    @classmethod
    def for_tasks(
        cls, swarm: SwarmListing, selection: Selection, nodes: Collection[str]
    ) -> _LineFormat:
        widths = []
        for service in selection.services:
            slot = max((task.slot for task in selection.tasks_of(swarm, service)), default=0)
            slot = max(slot, (JobResult.of(service) or JobResult()).wanted)
            widths.append(len(_replica(f"{service.name}.{slot}")))
        return cls(max(widths), max(map(len, nodes), default=0))

    def line(self, node: str, message: Message) -> str:
        """Return a line without control characters, and without anything like a secret."""
        at = time.strftime("%b %d %H:%M:%S", time.gmtime(message.at_ns // 10**9))
        text = Redactor().without_secrets(one_line(sanitize(message.text).expandtabs()))
        return f"{_replica(message.task):{self.task_width}}  {node:{self.node_width}}  {at} {text}"


def _replica(task: str) -> str:
    """Return `web.2` for `web.2.ID`, and `web` for a global service's `web.NODE_ID.ID`."""
    service, slot, *_ = [*one_line(task[:200]).split("."), ""]
    return f"{service}.{slot}" if slot.isdecimal() and slot != "0" else service


@dataclass
class _Merger:
    """Turns the nodes' messages into lines, and names each problem once."""

    format: _LineFormat
    follows: bool
    awaited: set[str]  # the nodes whose earlier lines have not all arrived
    failed: set[str]  # the nodes that have been named, until they are back
    _unreadable: set[str] = field(default_factory=set)

    def earlier_lines(
        self, kept: Sequence[tuple[str, Message]], received: Iterator[tuple[str, Message]]
    ) -> Iterator[str | LogProblem | None]:
        """The container of a job that has just been retired may still exist."""
        lines, retired = list(kept), {message.task for _, message in kept}
        while self.awaited:
            node, message = next(received)
            if message.kind == "line":
                lines += [] if message.task in retired else [(node, message)]
            elif node in self.awaited or self.follows:  # otherwise its session has simply ended
                yield self._problem(node, message)
        for node, message in sorted(lines, key=lambda each: each[1].at_ns):
            yield self.format.line(node, message)

    def new_lines(
        self, received: Iterator[tuple[str, Message]]
    ) -> Iterator[str | LogProblem | None]:
        for node, message in received:
            if message.kind == "line":
                self.failed.discard(node)
                yield self.format.line(node, message)
            else:
                yield self._problem(node, message)

    def _problem(self, node: str, message: Message) -> LogProblem | None:
        """Take note of a message that is not a line; return a problem if it is new."""
        if message.kind in ("caught-up", "error"):
            self.awaited.discard(node)
        if message.kind == "caught-up":
            self.failed.discard(node)
        elif message.kind == "error" and node not in self.failed:
            self.failed.add(node)
            return LogProblem(f"no log from {node}: {safe_line(message.text)}")
        elif message.kind == "unreadable":
            text = f"no log of {_replica(message.task)} on {node}: {safe_line(message.text)}"
            if text not in self._unreadable:
                self._unreadable.add(text)
                return LogProblem(text)
        return None

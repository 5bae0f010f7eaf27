"""Reads the logs of a stack or a service from each node, and merges them.

`docker service logs` goes through a manager, which waits forever for a node that is down. Here
each node has its own SSH session, in which machine/docker/logs/ reads that node's logs. The lines
travel in batches, and only a few batches of each task are in memory.
"""

from __future__ import annotations

import bisect
import contextlib
import heapq
import itertools
import queue
import sys
import threading
import time
import zlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from operator import itemgetter
from typing import IO, NamedTuple

from nodeagent.core import json_records, json_text
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.redaction import LogFilter, safe_line
from nodeagent.laptop.applications.selection import Selection, select
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import find_manager
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.laptop.ssh.parallel import RETRY_S
from nodeagent.machine.docker.logs import messages, on_node
from nodeagent.machine.docker.logs.messages import Message, NodeQuery
from nodeagent.machine.docker.logs.times import LogTime, log_time
from nodeagent.machine.docker.timestamps import read_time
from nodeagent.machine.ssh.client import MAX_EARLY_LOGINS
from nodeagent.machine.ssh.ssh_pipe import open_output
from nodeagent.shared.records.job_records import JobLog, JobResult
from nodeagent.shared.swarm_listing import SwarmListing

SILENCE_S = 15.0  # without a heartbeat, until a node is named; ssh needs 10 s to give up a login
MAX_QUEUED_BATCHES = 4  # of each node; then it has to wait for the reader
MAX_MESSAGE_BYTES = 2**16
MAX_BATCH_BYTES = 2**24
MAX_LINE_PIECES = 1024  # a line of more than 16 MiB is split
_FULL_PIECE_BYTES = messages.PIECE_BYTES - 3  # its last character may be in the next piece


@frozen_dataclass(kw_only=True)
class LogRequest:
    name: str
    node: str | None
    since: float  # in s since 1970
    max_lines: int | None  # of each task, the latest; None: all
    follows: bool


class LogProblem(NamedTuple):
    """Says which lines are missing from the output, and why."""

    text: str


class _Batch(NamedTuple):
    """Some lines of one task, ready to print. There is at least one."""

    task: str
    times: list[LogTime]  # by which to merge them; they never decrease within a task
    lines: list[str]


#: A line or a piece of a long line: its time, its stream and its text.
_Record = tuple[LogTime, str, str]
#: What `read_logs` yields. An empty list lets the caller end while nothing arrives.
Output = list[str] | LogProblem


def read_logs(cluster: RemoteCluster, request: LogRequest) -> Iterator[Output]:
    """Yield the lines so far in the order of their times, and then new lines as they arrive.

    Something is yielded at least every few seconds. The sessions end with this process.
    """
    only = cluster.machine(request.node) if request.node is not None else None
    _log_in_early(cluster, [only] if only else cluster.machines)
    _, swarm = find_manager(cluster, request.name)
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
    kept = [each for each in _kept_logs(selection) if not only or each.node == only.name]
    names = [*(each.name for each in machines), *(each.node for each in kept)]
    line_format = _LineFormat.for_tasks(swarm, selection, names)
    nodes = [
        _NodeLogs(cluster, each, _node_query(selection, request), line_format, each.name in down)
        for each in machines
    ]
    retired = {each.task for each in kept}  # their containers may still exist
    sources = [each.earlier_batches(retired) for each in nodes if each.name in awaited]
    sources += [_kept_batches(each, request, line_format) for each in kept]
    yield from _merge(sources)
    if request.follows:
        yield from _follow(nodes)


def _log_in_early(cluster: RemoteCluster, machines: Sequence[Target]) -> None:
    """Begin to log in to the machines that may have logs, while a manager lists the tasks."""

    def connect(machine: Target) -> None:
        with contextlib.suppress(HostError):
            if cluster.shell.known_host_key(machine.ssh):  # a new key would have to be reported
                cluster.shell.connect(machine.ssh)

    if len(machines) <= MAX_EARLY_LOGINS:
        for machine in machines:
            threading.Thread(target=connect, args=(machine,), daemon=True).start()


def _node_query(selection: Selection, request: LogRequest) -> NodeQuery:
    return NodeQuery(
        stack=selection.stack,
        services=[service.name for service in selection.services],
        task_prefix=selection.task_prefix,
        since=log_time(request.since) if request.since else "",
        max_lines=request.max_lines,
        follows=request.follows,
    )


# -- All nodes


def _merge(sources: Sequence[Iterator[_Batch | Output]]) -> Iterator[Output]:
    """Yield the lines in the order of their times. Each source is sorted by its batches' starts."""
    waiting: list[tuple[LogTime, str]] = []
    left = 0
    for item in heapq.merge(*sources, key=_start_of):
        if not isinstance(item, _Batch):
            yield item
            continue
        # No later batch has an earlier line. Sorting at each batch would be slow for many tasks.
        if len(waiting) > 2 * left:
            waiting.sort(key=itemgetter(0))
            count = bisect.bisect_right(waiting, item.times[0], key=itemgetter(0))
            yield [line for _, line in waiting[:count]]
            del waiting[:count]
            left = len(waiting)
        waiting += zip(item.times, item.lines, strict=True)
    yield [line for _, line in sorted(waiting, key=itemgetter(0))]


def _start_of(item: _Batch | Output) -> LogTime:
    return item.times[0] if isinstance(item, _Batch) else ""


def _follow(nodes: Sequence[_NodeLogs]) -> Iterator[Output]:
    outputs: queue.Queue[Output | Exception] = queue.Queue(MAX_QUEUED_BATCHES)

    def forward(node: _NodeLogs) -> None:
        try:
            while True:
                item = node.take()
                if item is not None:
                    outputs.put(item.lines if isinstance(item, _Batch) else item)
        except Exception as error:  # noqa: BLE001  the reader's thread raises it again
            outputs.put(error)

    for node in nodes:
        threading.Thread(target=forward, args=(node,), daemon=True).start()
    while True:
        output = outputs.get()
        if isinstance(output, Exception):
            raise output
        yield output


# -- Retired jobs


def _kept_logs(selection: Selection) -> Iterator[JobLog]:
    for service in selection.services:
        logs = (JobResult.of(service) or JobResult()).logs
        yield from (log for log in logs if log.task.startswith(selection.task_prefix))


def _kept_batches(
    log: JobLog, request: LogRequest, line_format: _LineFormat
) -> Iterator[_Batch | Output]:
    """Yield the wanted lines of the log that a retired job has kept."""
    lines = [line.partition(" ") for line in log.text.split("\n")]
    wanted = [(read_time(written), text) for written, _, text in lines]
    wanted = [(at, text) for at, text in wanted if at >= request.since]
    wants_more = request.max_lines is None or request.max_lines > len(lines)
    if log.is_cut and wants_more and len(wanted) == len(lines):
        yield _missing(log.task, log.node, f"a job keeps only its last {len(lines)} lines")
    if request.max_lines is not None:
        wanted = wanted[max(len(wanted) - request.max_lines, 0) :]
    if wanted:
        records = [(log_time(at), "stdout", f"{text}\n") for at, text in wanted]
        yield from _TaskLog(log.task, line_format.prefix(log.task, log.node)).batches(records)


# -- One node


class _NodeLogs:
    """Reads a node's logs in a thread. To follow them, it logs in again after each session."""

    def __init__(
        self,
        cluster: RemoteCluster,
        machine: Target,
        query: NodeQuery,
        line_format: _LineFormat,
        has_failed: bool,
    ) -> None:
        self.name = machine.name
        self._cluster = cluster
        self._machine = machine
        self._query = query
        self._format = line_format
        self._tasks: dict[str, _TaskLog] = {}  # by the container's id
        self._queue: queue.Queue[_Batch | Message | Exception] = queue.Queue(MAX_QUEUED_BATCHES)
        self._heard_at = time.monotonic()
        self._is_caught_up = False  # or has failed to catch up
        self._has_failed = has_failed  # and was named, until it is back
        self._unreadable: set[LogProblem] = set()
        threading.Thread(target=self._read, daemon=True).start()

    def earlier_batches(self, left_out: Collection[str]) -> Iterator[_Batch | Output]:
        """Yield the lines so far, except those of the tasks `left_out`."""
        while not self._is_caught_up:
            item = self.take()
            if item is not None and not (isinstance(item, _Batch) and item.task in left_out):
                yield item

    def take(self) -> _Batch | Output | None:
        """Return the next lines or a new problem; [] if nothing has arrived for a moment."""
        try:
            item = self._queue.get(timeout=messages.HEARTBEAT_S)
        except queue.Empty:
            if time.monotonic() - self._heard_at <= SILENCE_S:
                return []
            return self._problem(Message("error", "it does not answer")) or []
        if isinstance(item, Exception):
            raise item
        if isinstance(item, Message):
            return self._problem(item)
        self._has_failed = False
        return item

    def _problem(self, message: Message) -> LogProblem | None:
        """Take note of a message that has no lines; return a problem if it is new."""
        cause = safe_line(message.text)
        if message.kind == "gap":
            return _missing(message.task, self.name, cause)
        if message.kind == "unreadable":
            problem = LogProblem(f"no log of {_replica(message.task)} on {self.name}: {cause}")
            is_new = problem not in self._unreadable
            self._unreadable.add(problem)
            return problem if is_new else None
        had_failed, self._has_failed = self._has_failed, message.kind == "error"
        self._is_caught_up = True
        is_new = self._has_failed and not had_failed
        return LogProblem(f"no log from {self.name}: {cause}") if is_new else None

    def _read(self) -> None:
        try:
            while True:
                for item in self._run_session():
                    self._queue.put(item)
                    self._heard_at = time.monotonic()  # a pager may have held this thread up
                if not self._query.follows:
                    return
                self._cluster.clock.wait(RETRY_S)
        except Exception as error:  # noqa: BLE001  `take` raises it again
            self._queue.put(error)

    def _run_session(self) -> Iterator[_Batch | Message]:
        """Yield what one session sends, and then its end as an error."""
        query, cause = self._query, "its session has ended"
        query.cursors = {id_: task.last_time for id_, task in self._tasks.items() if task.last_time}
        try:
            pipe = self._cluster.shell.node(self._machine).pipe(on_node.print_logs, query)
            with contextlib.closing(pipe):
                pipe.show_errors(sys.stderr)
                yield from self._receive(open_output(pipe))
            pipe.wait()  # raises if the connection has failed
        except HostError as error:
            cause = error.cause
        yield Message("error", cause)

    def _receive(self, reader: IO[bytes]) -> Iterator[_Batch | Message]:
        """Yield the node's lines and other messages, and advance the query with them."""
        while line := reader.readline(MAX_MESSAGE_BYTES):
            self._heard_at = time.monotonic()
            message = json_records.parse(Message, line)
            if message is None or message.kind == "heartbeat":
                continue
            if message.kind == "lines":
                body = _read_body(reader, message.size)
                if body is None:
                    return  # the next session sends it again
                yield from self._unpack(message, body)
                continue
            if message.kind == "caught-up":
                self._query.since, self._query.max_lines = message.since, None
            if message.kind in ("caught-up", "error") and not self._query.follows:
                for task in self._tasks.values():
                    yield from task.unfinished_lines()
            yield message

    def _unpack(self, message: Message, body: bytes) -> Iterator[_Batch | Message]:
        if message.container not in self._tasks:
            prefix = self._format.prefix(message.task, self.name)
            self._tasks[message.container] = _TaskLog(message.task, prefix)
        task = self._tasks[message.container]
        records, is_damaged = _parse_records(body)
        if is_damaged:
            yield Message("gap", "its log file is damaged", message.task)
        if message.repeats and records and not task.resume_at(records[0][0]):
            yield Message("gap", messages.ROTATED, message.task)
        yield from task.batches(records)


def _read_body(reader: IO[bytes], size: int) -> bytes | None:
    """Return a batch of records; None if it is incomplete or invalid."""
    body = reader.read(min(max(size, 0), MAX_BATCH_BYTES))
    decompressor = zlib.decompressobj()
    try:
        records = decompressor.decompress(body, MAX_BATCH_BYTES)
    except zlib.error:
        return None
    return records if decompressor.eof else None


def _missing(task: str, node: str, cause: str) -> LogProblem:
    return LogProblem(one_line(f"lines of {_replica(task)} on {node} may be missing: {cause}"))


def _parse_records(body: bytes) -> tuple[list[_Record], bool]:
    """Return the valid records, and whether there were others, as a power cut leaves them."""
    lines = body.decode("utf-8", "replace").removesuffix("\n").split("\n")
    records = _valid_records(",".join(lines))
    if records:
        return records, False
    # The Engine appends the next record to the remains of a damaged one.
    lines = [line[line.rfind('{"log":') :] for line in lines]
    return [record for line in lines for record in _valid_records(line)], True


def _valid_records(text: str) -> list[_Record]:
    """Parse records that are separated by commas; return [] if any is invalid."""
    try:
        entries = json_text.parse_response(f"[{text}]")
        # `+ ""` refuses a value that is not a text.
        return [
            (each["time"].rstrip("Z"), each.get("stream", "") + "", each.get("log", "") + "")
            for each in entries
        ]
    except (ValueError, TypeError, KeyError, AttributeError):
        return []


# -- One task


@dataclass
class _Stream:
    """How far stdout or stderr has been read. Only within a stream do the times ascend."""

    last_time: LogTime
    count: int = 0  # of the records with that time
    repeated: int | None = None  # how many of these may still come again; None if no record can
    pieces: list[str] = field(default_factory=list)  # of a line that has not ended yet

    def is_repeated(self, at: LogTime) -> bool:
        if self.repeated is None or at < self.last_time:
            return self.repeated is not None
        if at == self.last_time and self.repeated:
            self.repeated -= 1
            return True
        self.repeated = None  # or a clock that is set back would hide lines
        return False


class _TaskLog:
    """Turns the records of one container into the lines to print."""

    def __init__(self, task: str, prefix: str) -> None:
        self._task = task
        self._prefix = prefix
        self._filter = LogFilter()
        self._streams: dict[str, _Stream] = {}
        self._merged_until: LogTime = ""

    @property
    def last_time(self) -> LogTime:
        return max((stream.last_time for stream in self._streams.values()), default="")

    def resume_at(self, first_time: LogTime) -> bool:
        """Expect records that were already read; return False if some may have been skipped."""
        for stream in self._streams.values():
            stream.repeated = stream.count
        return not self._streams or first_time <= self.last_time

    def batches(self, records: Sequence[_Record]) -> Iterator[_Batch]:
        """Yield the new lines that these records complete."""
        if records and not self._streams:  # whatever came earlier was left out on purpose
            self._streams = {name: _Stream(records[0][0]) for name in ("stdout", "stderr")}
        times, texts = [], []
        for at, name, text in records:
            stream = self._streams["stderr" if name == "stderr" else "stdout"]
            if stream.repeated is not None and stream.is_repeated(at):
                continue
            stream.count = stream.count + 1 if at == stream.last_time else 1
            stream.last_time = at
            if text[-1:] == "\n":
                line = text[:-1]
            elif _is_full_piece(text) and len(stream.pieces) < MAX_LINE_PIECES:
                stream.pieces.append(text)
                continue
            else:
                line = text
            if stream.pieces:
                line = "".join([*stream.pieces, line])
                stream.pieces.clear()
            times.append(at)
            texts.append(line)
        return self._finished(times, texts)

    def unfinished_lines(self) -> Iterator[_Batch]:
        streams = [stream for stream in self._streams.values() if stream.pieces]
        texts = ["".join(stream.pieces) for stream in streams]
        return self._finished([stream.last_time for stream in streams], texts)

    def _finished(self, times: Sequence[LogTime], texts: Sequence[str]) -> Iterator[_Batch]:
        if not times:
            return
        prefixes = {at: f"{self._prefix}{_shown_time(at)} " for at in {at[:19] for at in times}}
        filtered = zip(times, self._filter.lines(texts), strict=True)
        lines = [prefixes[at[:19]] + text for at, text in filtered]
        _, *ascending = itertools.accumulate(times, max, initial=self._merged_until)
        self._merged_until = ascending[-1]
        yield _Batch(self._task, ascending, lines)


def _is_full_piece(text: str) -> bool:
    """Whether more of a line follows. The last line of a log may lack its newline too."""
    return len(text.encode("utf-8", "replace")) >= _FULL_PIECE_BYTES


def _shown_time(at: LogTime) -> str:
    try:
        return f"{datetime.fromisoformat(at):%b %d %H:%M:%S}"
    except ValueError:
        return "??? ?? ??:??:??"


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

    def prefix(self, task: str, node: str) -> str:
        return f"{_replica(task):{self.task_width}}  {one_line(node):{self.node_width}}  "


def _replica(task: str) -> str:
    """Return `web.2` for `web.2.ID`, and `web` for a global service's `web.NODE_ID.ID`."""
    service, slot, *_ = [*one_line(task[:200]).split("."), ""]
    return f"{service}.{slot}" if slot.isdecimal() and slot != "0" else service

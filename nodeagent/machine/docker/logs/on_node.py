"""Reads the logs of a node's tasks, which needs no other node to answer.

It runs there: see machine/ssh/calls.py.
"""

from __future__ import annotations

import contextlib
import heapq
import json
import os
import re
import resource
import subprocess
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from nodeagent.core import paths
from nodeagent.core.redaction import BASE64_KEY, REDACTED, UUID
from nodeagent.machine.docker.engine_requests import (
    EngineRefusal,
    is_engine_running,
    open_engine_response,
)
from nodeagent.machine.docker.logs.container_log import ContainerLog
from nodeagent.machine.docker.logs.engine_logs import EngineLog, inspect_container
from nodeagent.machine.docker.logs.json_files import FileLog, has_readable_files
from nodeagent.machine.docker.logs.messages import ROTATED, Message, NodeQuery
from nodeagent.machine.docker.logs.output import Spool, print_message, send_heartbeats
from nodeagent.machine.docker.logs.times import log_time, resume_time, time_of
from nodeagent.machine.ssh.remote_programs import read_text


def print_logs(query: NodeQuery) -> NoReturn:
    """Print the messages that answer a query, until they end or standard input does."""
    threading.Thread(target=send_heartbeats, daemon=True).start()
    spool = Spool() if query.follows else None
    send = spool.put if spool else print_message
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)  # all logs are open at once
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    try:
        if not is_engine_running():
            raise OSError("its Docker Engine is not running")
        _LogReader(query, send).run()
    except (OSError, ValueError) as error:
        send(Message("error", str(error) or "its Docker Engine does not answer").encode())
    if spool:
        spool.drain()
    os._exit(0)


class _LogReader:
    """Prints the earlier batches in the order of their first times, and then follows each log."""

    def __init__(self, query: NodeQuery, send: Callable[[bytes], None]) -> None:
        self._query = query
        self._since = query.since
        self._begun: set[str] = set()  # the containers' ids
        self._send = send
        self._watching_journal = threading.Lock()  # never released
        self._tasks: dict[str, str] = {}  # by the id, for the logs that the Engine follows
        files = (paths.SECRETS, paths.NODE_TOKEN, paths.CONSUL_KEYS, paths.CONSUL_TOKENS)
        found = re.findall(f'"({UUID}|{BASE64_KEY})"', "".join(map(read_text, files)))
        self._secrets = {secret.encode() for secret in found}

    def run(self) -> None:
        now = time.time()
        if self._query.max_lines == 0:
            self._since = max(self._since, log_time(now))
        logs = []
        for listed in json.load(open_engine_response("/containers/json?all=1")):
            if listed["State"] != "created":
                logs += self._open(listed["Id"], listed["Labels"], self._query.max_lines)
        earlier = [self._messages(log, log.earlier_batches()) for log in logs]
        for _, message in heapq.merge(*earlier, key=lambda each: each[0]):
            self._send(message)
        self._send(Message("caught-up", since=self._since).encode())
        if not self._query.follows:
            return
        for log in logs:
            threading.Thread(target=self._follow, args=(log,), daemon=True).start()
        from urllib.parse import quote

        filters = quote(json.dumps({"type": ["container"], "event": ["start"]}))
        events = f"/events?since={now:.6f}&filters={filters}"
        with contextlib.suppress(OSError):
            for line in open_engine_response(events, may_pause=True):
                actor = json.loads(line)["Actor"]
                for log in self._open(actor["ID"], actor["Attributes"], None):
                    threading.Thread(target=self._follow_new, args=(log,), daemon=True).start()
        raise OSError("its Docker Engine has stopped")

    def _open(self, container: str, labels: Any, max_lines: int | None) -> list[ContainerLog]:
        """Return a container's log, if it is selected and is not being read yet."""
        labels, query = labels or {}, self._query
        task = labels.get("com.docker.swarm.task.name", "")
        is_in_stack = query.stack and labels.get("com.docker.stack.namespace") == query.stack
        is_named = task.partition(".")[0] in query.services
        is_selected = task and (is_in_stack or is_named) and task.startswith(query.task_prefix)
        if not is_selected or container in self._begun:
            return []
        self._begun.add(container)
        try:
            details = inspect_container(container)
        except OSError as error:
            self._report(task, error)
            return []
        since = self._since
        if container in query.cursors:
            since, max_lines = resume_time(query.cursors[container]), None
        kind = FileLog if has_readable_files(details) else EngineLog
        return [kind(details, task, since, max_lines)]

    def _follow_new(self, log: ContainerLog) -> None:
        for _, message in self._messages(log, log.earlier_batches()):
            self._send(message)
        self._follow(log)

    def _follow(self, log: ContainerLog) -> None:
        if not log.is_running:
            return
        if isinstance(log, EngineLog):
            self._tasks[log.container] = log.task
            if self._watching_journal.acquire(blocking=False):
                threading.Thread(target=self._report_skipped_files, daemon=True).start()
        for _, message in self._messages(log, log.new_batches()):
            self._send(message)

    def _messages(self, log: ContainerLog, batches: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        """Yield each batch as a message, with the time of its first record."""
        try:
            for batch in batches:
                if log.has_gap:
                    log.has_gap = False
                    yield "", Message("gap", ROTATED, log.task).encode()
                body = zlib.compress(self._without_secrets(batch), 1)
                header = Message("lines", "", log.task, log.container, len(body), log.repeats)
                log.repeats = False
                yield time_of(batch[: batch.find(b"\n")]), header.encode() + body
        except (OSError, ValueError, EOFError, zlib.error) as error:
            log.is_running = False
            self._report(log.task, error)

    def _without_secrets(self, batch: bytes) -> bytes:
        """Remove this node's keys and tokens, which no pattern could tell from other ids."""
        for secret in self._secrets:
            batch = batch.replace(secret, REDACTED.encode())
        return batch

    def _report(self, task: str, error: Exception) -> None:
        is_removed = isinstance(error, EngineRefusal) and error.status in (404, 409)
        if not is_removed and (not self._query.follows or is_engine_running()):
            self._send(Message("unreadable", str(error), task).encode())

    def _report_skipped_files(self) -> None:
        """The Engine tells only its own log that a follower has missed files, since Docker 23."""
        # setpriv ends journalctl with this process.
        words = ["setpriv", "--pdeathsig=TERM", "journalctl", "-fn0", "-ocat", "-u"]
        with contextlib.suppress(OSError):
            command = [*words, paths.ENGINE_UNIT]
            journal = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            for line in journal.stdout or ():
                found = re.search(rb"file rotations were missed.*/containers/(\w+)/", line)
                if found and found[1].decode() in self._tasks:
                    self._send(Message("gap", ROTATED, self._tasks[found[1].decode()]).encode())

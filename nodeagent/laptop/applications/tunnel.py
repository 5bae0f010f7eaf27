"""Forwards connections from the user's computer to a port of a service's running task."""

from __future__ import annotations

import contextlib
import errno
import sys
import threading
from dataclasses import dataclass, field
from typing import NoReturn

from nodeagent.core import json_records
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, NodeagentError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.sessions import choose_task
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine import polling
from nodeagent.machine.network.local_listener import ADDRESS, Connection, LocalListener
from nodeagent.machine.ssh import multiplexer
from nodeagent.machine.ssh.multiplexer import Hello, Multiplexer
from nodeagent.machine.ssh.ssh_pipe import open_output
from nodeagent.shared.findings import join_first
from nodeagent.shared.service_names import MAX_NAMES

PATIENCE_S = 30.0  # for which a new connection waits for the service's next task
RETRY_S = 2.0
FIRST_UNPRIVILEGED_PORT = 1024


@frozen_dataclass
class _Link:
    """A session to one task."""

    session: Multiplexer
    node: str
    ports: tuple[int, ...]  # on which the task listened when the session began


@dataclass
class Tunnel:
    cluster: RemoteCluster
    name: str  # of a service or a task, as for `exec`
    port: int
    node: str | None = None  # that the task has to run on
    _link: _Link | None = None
    _linking: threading.Lock = field(default_factory=threading.Lock)
    _failure: tuple[float, NodeagentError] | None = None  # the last search for a task, and its end
    _last_problem: str = ""

    def run(self, local_port: int) -> NoReturn:
        """Forward connections until interrupted. Raises RefusedError if none would succeed now."""
        with contextlib.closing(self._listen(local_port)) as listener:
            link = self._link = self._open_link()
            if self.port not in link.ports:
                ports = join_first(list(map(str, link.ports)), MAX_NAMES)
                hint = f"it listens on {ports}" if ports else "it listens on no TCP port"
                raise RefusedError(f"{self._nothing_listens(link)}; {hint}")
            self.cluster.say(
                f"Forwarding {ADDRESS}:{listener.port} to port {self.port} of {self.name} on "
                f"{link.node}. Press Ctrl-C to stop."
            )
            listener.serve(self._handle, self.cluster.clock)

    def _listen(self, port: int) -> LocalListener:
        try:
            return LocalListener(port)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                problem = f"port {port} is in use on this computer"
            elif error.errno == errno.EACCES and port < FIRST_UNPRIVILEGED_PORT:
                problem = f"only root can listen on port {port} of this computer"
            else:
                raise HostError("listen on", f"{ADDRESS}:{port}", error.strerror) from error
        other = port + 8000 if port < FIRST_UNPRIVILEGED_PORT else (port + 1) % 2**16
        options = ["--local", str(other), *(["--node", self.node] if self.node else [])]
        command = shell_command(
            "nodeagent", "tunnel", self.cluster.directory.path, self.name, self.port, *options
        )
        raise UsageError(f"{problem}; choose another:", command)

    def _handle(self, connection: Connection) -> None:
        with connection:
            problem = self._forward(connection)
            if problem and problem != self._last_problem:  # clients tend to retry
                (self.cluster.say_aside or self.cluster.say)(f"nodeagent: {problem}")
            self._last_problem = problem

    def _forward(self, connection: Connection) -> str:
        """Relay a connection to its end; return the reason if it could not be opened."""
        first_link, problem = self._link, ""
        for _ in polling.attempts(self.cluster.clock, interval_s=RETRY_S, timeout_s=PATIENCE_S):
            try:
                link = self._current_link()
            except NodeagentError as error:
                problem = str(error)
                continue
            answer, reason = link.session.forward(connection)
            if answer == multiplexer.OPENED:
                return ""
            if answer != multiplexer.REFUSED:
                problem = f"the task of {self.name} on {link.node} has stopped"
                self._forget(link)
                continue
            problem = self._nothing_listens(link)
            if reason:
                problem = f"port {self.port} of {self.name} fails: {one_line(reason[:200])}"
            if link is first_link:  # a task that has only just started gets more time
                break
        return problem

    def _nothing_listens(self, link: _Link) -> str:
        return f"nothing listens on port {self.port} in {self.name} on {link.node}"

    def _forget(self, link: _Link) -> None:
        """Use a link for no new connection. It ends on the node, after its last connection."""
        with self._linking:
            if self._link is link:
                self._link = None

    def _current_link(self) -> _Link:
        """Return the link, or search for the task again; waiting connections share one search."""
        clock = self.cluster.clock
        with self._linking:
            if self._link and not self._link.session.has_ended:
                return self._link
            if self._failure and clock.monotonic() - self._failure[0] < RETRY_S:
                raise self._failure[1]
            try:
                link = self._link = self._open_link()
            except NodeagentError as error:
                self._failure = (clock.monotonic(), error)
                raise
        (self.cluster.say_aside or self.cluster.say)(f"Reconnected to {self.name} on {link.node}.")
        return link

    def _open_link(self) -> _Link:
        """Start a session to a running task; raises UsageError, RefusedError or HostError."""
        machine, container_id = choose_task(self.cluster, self.name, self.node)
        node = self.cluster.shell.node(machine)
        pipe = node.pipe(multiplexer.serve_container, container_id, self.port)
        pipe.show_errors(sys.stderr)
        session = Multiplexer(open_output(pipe), pipe.write)
        frame = session.receive()
        hello = json_records.parse(Hello, frame[2]) if frame else None
        if hello is None or hello.error:
            pipe.close()
            cause = one_line(hello.error[:200]) if hello else "its session has ended"
            raise HostError("reach", f"{self.name} on {machine.name}", cause)

        def dispatch() -> None:
            session.dispatch()
            pipe.close()

        threading.Thread(target=dispatch, daemon=True).start()
        return _Link(session, machine.name, hello.ports)

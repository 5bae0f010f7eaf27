"""A lock on the servers that lets only one command at a time change a cluster.

Each server holds an `flock` for as long as the command's SSH session to it is alive.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import threading
from collections.abc import Iterator, Sequence

from nodeagent.core import paths
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.ssh import stream_lock
from nodeagent.machine.ssh.calls import KEEPALIVE_S
from nodeagent.machine.ssh.remote_node import Stream
from nodeagent.shared.maintenance_lock import describe_user

EXPIRY_S = 6 * KEEPALIVE_S
ANSWER_TIMEOUT_S = 30.0  # ssh connects within 10 s


class PushLock:
    """The lock of one command. `id` is random, and `owner` says who runs the command, and when."""

    def __init__(self, cluster: RemoteCluster, left_out: Sequence[Target] = ()) -> None:
        self._cluster = cluster
        self.left_out = left_out  # machines that the user has declared down
        self._sessions: dict[Target, Stream[str | None]] = {}
        self._mutex = threading.Lock()
        self.id = secrets.token_hex(4)
        self.owner = describe_user(cluster.clock.now())

    def take(self, servers: Sequence[Target]) -> None:
        """Lock all of these servers that answer; raises RefusedError if one is already locked.

        If two commands start at the same moment, the first server by name decides which one wins.
        """
        waiting = sorted(servers, key=lambda server: server.name)
        while waiting and not self._sessions:
            with contextlib.suppress(HostError):
                self._open(waiting.pop(0), is_again=False)
        self._cluster.on_each(lambda server: self._open(server, is_again=False), waiting)

    def confirm(self) -> None:
        """Check that no other command has held the lock meanwhile; call this before each change.

        Raises RefusedError if another command has, and HostError if no server answers.
        """
        with self._mutex:
            self._cluster.on_each(self._confirm_on, list(self._sessions))
            if not self._sessions:
                raise HostError("lock", "the cluster", "no server answers", "run this again")

    def release(self) -> None:
        self._cluster.on_each(lambda each: self._sessions.pop(each).close(), list(self._sessions))

    def _confirm_on(self, server: Target) -> None:
        with contextlib.suppress(HostError):
            if self._sessions[server].ask(timeout_s=ANSWER_TIMEOUT_S) is None:
                return
        self._sessions.pop(server).close()  # the server has rebooted, or this computer has slept
        self._open(server, is_again=True)

    def _open(self, server: Target, *, is_again: bool) -> None:
        name = f"{self.owner}, process {os.getpid()}, id {self.id}"
        node = self._cluster.shell.node(server, timeout_s=ANSWER_TIMEOUT_S, operation="lock")
        session = node.stream(
            stream_lock.hold, str(paths.PUSH_LOCK), name, is_again=is_again, expiry_s=EXPIRY_S
        )
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(session.close)
            holder = session.ask(timeout_s=ANSWER_TIMEOUT_S)
            if holder is not None:
                raise _taken_error(one_line(holder[:200]), is_again=is_again)
            self._sessions[server] = session
            on_failure.pop_all()


def _taken_error(holder: str, *, is_again: bool) -> RefusedError:
    if is_again:
        return RefusedError(
            f"this command has lost its connection, and another one has locked the cluster since "
            f"({holder}): when that has ended, run this again"
        )
    return RefusedError(
        f"another command is changing this cluster ({holder}): when it has ended, run this again. "
        f"Its lock ends with it, or {EXPIRY_S} s after its computer was last heard from"
    )


@contextlib.contextmanager
def hold_lock(
    cluster: RemoteCluster, left_out: Sequence[Target] = (), *, is_plan: bool = False
) -> Iterator[PushLock]:
    """Hold the cluster's lock in a `with` block; raises RefusedError if it is already held.

    Read the nodes' state inside the block. With `is_plan`, nothing is locked, and `confirm` fails.
    """
    lock = PushLock(cluster, left_out)
    try:
        if not is_plan:
            lock.take([server for server in cluster.servers if server not in left_out])
        yield lock
    finally:
        lock.release()

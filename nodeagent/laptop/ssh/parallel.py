"""Runs an action on several machines in parallel, and defines the timeouts for work over SSH."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import cached_property
from typing import Any, TypeVar

from nodeagent.laptop.machines.machine_list import Target
from nodeagent.machine.clock import interrupt_waits_on

MAX_PARALLEL = 16  # machines
HEAD_START_S = 1.5  # of a machine, before more are asked; ssh needs 10 s to give up
CHANGE_TIMEOUT_S = 4 * 3600.0  # a backup that runs the user's commands can take hours
READY_TIMEOUT_S = 600.0  # for a machine to boot or to be ready; also for slow commands
# A node can become unblocked without help, for example when an address is assigned late, or when
# Consul stops caching a token as unknown (30 s).
BLOCKED_TIMEOUT_S = 60.0
LOGIN_TIMEOUT_S = 90.0  # for a machine that answers but refuses the login
ROOT_LOGIN_TIMEOUT_S = 10.0  # if the login names no user, which is then the likelier cause
RETRY_S = 7.0  # `ufw limit ssh` refuses the sixth connection in 30 s, and all after it
COMMAND_TIMEOUT_S = 60.0  # for a read-only command
PUSH_TIMEOUT_S = 600.0  # for a node to be ready again; the default of `push --timeout`
INSTALL_TIMEOUT_S = 1500.0  # a plain image gets a Docker Engine first
SCRIPT_TIMEOUT_S = 900.0  # longer than the timeout of `nodeagent leave`
T = TypeVar("T")


class shared_property(cached_property[T]):
    """A `cached_property` of which all threads get the same value. Python 3.12 removed its lock."""

    def __init__(self, function: Callable[[Any], T]) -> None:
        super().__init__(function)
        self._lock = threading.RLock()

    # The base class also has an overload for access through the class, which nothing uses.
    def __get__(self, instance: object, owner: type | None = None) -> T:  # type: ignore[override]
        with self._lock:
            return super().__get__(instance, owner)


def in_parallel(action: Callable[[Target], T], targets: Sequence[Target]) -> list[T]:
    """Call `action` for all machines in parallel; return the results in the targets' order.

    After an error, the first MAX_PARALLEL calls are still made, even if a thread begins late. After
    Ctrl-C, each call ends at its next wait.
    """
    interrupted = threading.Event()
    pool = futures.ThreadPoolExecutor(
        MAX_PARALLEL, initializer=interrupt_waits_on, initargs=(interrupted,)
    )
    calls: list[futures.Future[T]] = []
    try:
        calls += (pool.submit(action, target) for target in targets)
        return [call.result() for call in calls]
    except KeyboardInterrupt:
        interrupted.set()
        raise
    finally:
        for call in calls[MAX_PARALLEL:]:
            call.cancel()
        try:
            pool.shutdown()  # after an error, Ctrl-C may come while the other calls go on
        finally:
            interrupted.set()

"""Ports that strangers reach: whoever hangs, creeps or comes in crowds keeps nobody else out.

Each caller is answered in a thread of its own, and pays for its time: the bytes that it takes from
us buy it a second for each LEAST_SPEED of them. Whoever owes too many seconds is cut off. When one
comes too many, one has to go: of the address that has the most callers, the one that owes most.
That may be the newcomer, who then asks again.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections import Counter
from collections.abc import Callable
from time import monotonic

# In bytes/s. Slower is no use: cloud-init/bootstrap.py gives the program up after ten minutes.
LEAST_SPEED = 25_000
AHEAD_S = 5.0  # so much can be paid for in advance: a short stall loses nobody a download
SHORTEST_PAUSE_S = 0.05
NO_FILES_S = 1.0  # until a process that has too many files open looks again


class Caller:
    """Who is being answered."""

    def __init__(self, address: str, connection: socket.socket) -> None:
        self.address = address
        self.connection = connection  # what its thread waits for
        self._paid_until_s = monotonic()

    def pay(self, size: int) -> None:
        """Say that it has taken so many bytes."""
        paid_until_s = self._paid_until_s + size / LEAST_SPEED
        self._paid_until_s = min(paid_until_s, monotonic() + AHEAD_S)

    def debt_s(self) -> float:
        return monotonic() - self._paid_until_s


class Callers:
    """All who are being answered at a port."""

    def __init__(self, most: int, patience_s: float) -> None:
        """There is room for `most` at once, and each may owe `patience_s`."""
        self._most = most
        self._patience_s = patience_s
        self._callers: set[Caller] = set()
        self._lock = threading.Lock()  # for `_callers`, and for closing their connections
        # Who was cut off has no place any more, but its thread may still wait for another program.
        self._threads = threading.Semaphore(2 * most)

    def answer(
        self, address: str, connection: socket.socket, answer: Callable[[Caller], None]
    ) -> None:
        """Call `answer` in a thread of its own, and close the connection after it."""
        if not self._threads.acquire(timeout=self._patience_s):
            connection.close()
            return
        caller = Caller(address, connection)
        with self._lock:
            self._callers.add(caller)
            if len(self._callers) > self._most:
                counts = Counter(each.address for each in self._callers)
                self._cut_off(max(self._callers, key=lambda c: (counts[c.address], c.debt_s())))
        try:
            threading.Thread(target=self._run, args=(caller, answer), daemon=True).start()
        except RuntimeError:  # this process may have no more threads
            self._end(caller)

    def cut_off_late(self) -> float | None:
        """Cut off who owes too much; return in how many seconds the next one may, if any."""
        with self._lock:
            for caller in list(self._callers):
                if caller.debt_s() >= self._patience_s:
                    self._cut_off(caller)
            if not self._callers:
                return None
            most_s = max(caller.debt_s() for caller in self._callers)
            return max(self._patience_s - most_s, SHORTEST_PAUSE_S)

    def cut_off_all(self) -> None:
        with self._lock:
            for caller in list(self._callers):
                self._cut_off(caller)

    def _cut_off(self, caller: Caller) -> None:
        """Wake its thread, which finds the connection at its end."""
        self._callers.remove(caller)
        with contextlib.suppress(OSError):  # it has gone by itself
            caller.connection.shutdown(socket.SHUT_RDWR)

    def _run(self, caller: Caller, answer: Callable[[Caller], None]) -> None:
        try:
            with contextlib.suppress(OSError):  # it has gone, or was cut off
                answer(caller)
        finally:
            self._end(caller)

    def _end(self, caller: Caller) -> None:
        with self._lock:
            self._callers.discard(caller)
            caller.connection.close()
        self._threads.release()


class Port:
    """A TCP port whose callers are answered, from its opening to `close`."""

    def __init__(
        self,
        place: tuple[str, int],
        callers: Callers,
        answer: Callable[[Caller], None],
        is_welcome: Callable[[str], bool] = lambda _address: True,
    ) -> None:
        """Raises OSError when the port is taken, or the address is not this machine's."""
        self._callers = callers
        self._answer = answer
        self._is_welcome = is_welcome
        self._listener = socket.create_server(place)
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._take_calls, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Take no more calls, end those that there are, and free the port."""
        self._is_closed.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes who waits for a call
        self._thread.join()
        self._listener.close()
        self._callers.cut_off_all()

    def _take_calls(self) -> None:
        while not self._is_closed.is_set():
            self._listener.settimeout(self._callers.cut_off_late())
            try:
                connection, client = self._listener.accept()
            except TimeoutError:
                continue
            except OSError:  # it is closed, or this process has too many files open
                self._is_closed.wait(NO_FILES_S)
                continue
            if self._is_welcome(client[0]):
                self._callers.answer(client[0], connection, self._answer)
            else:
                connection.close()

"""The agent's background threads, and the sockets on which one of them reports the steps."""

from __future__ import annotations

import contextlib
import json
import logging
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from nodeagent.core import json_text
from nodeagent.core.errors import HostError, NodeagentError
from nodeagent.machine.model import JsonObject

log = logging.getLogger(__name__)

# -- Background threads

RESTART_DELAY_S = 60.0  # a crashed thread may crash again immediately
MIN_INTERVAL_S = 0.1  # between two runs of `run_on_events`: many events may come at once

Work = Callable[[threading.Event], None]  # runs until the event is set


def start(name: str, work: Work, stop: threading.Event) -> None:
    """Start a daemon thread that runs `work` until `stop` is set; see `run_with_restarts`."""
    threading.Thread(target=run_with_restarts, args=(work, stop), name=name, daemon=True).start()


def run_with_restarts(work: Work, stop: threading.Event) -> None:
    """Run `work` until `stop` is set, and run it again after a crash.

    Otherwise the services in Consul would stay as they were at the crash, and nobody would notice.
    """
    while not stop.is_set():
        try:
            work(stop)
        except Exception:  # whatever it is, the next attempt may succeed
            log.exception("internal error in nodeagent; retrying in %d s", RESTART_DELAY_S)
            stop.wait(RESTART_DELAY_S)


def run_on_events(work: Callable[[], float], wake: threading.Event, stop: threading.Event) -> None:
    """Call `work` whenever `wake` is set or the seconds that it returns have passed."""

    def repeat(_stop: threading.Event) -> None:
        while not stop.is_set():
            wake.clear()
            pause_s = work()
            stop.wait(MIN_INTERVAL_S)
            wake.wait(pause_s)

    run_with_restarts(repeat, stop)


@contextlib.contextmanager
def repeating(work: Callable[[], None], interval_s: float) -> Iterator[None]:
    """Call `work` at this interval during a `with` block, in a daemon thread, to renew a lock."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(interval_s):
            work()

    threading.Thread(target=repeat, name="repeating", daemon=True).start()
    try:
        yield
    finally:
        stop.set()


# -- Step report sockets
#
# The running agent reports its steps to `diagnose` and `plan` on these sockets. It has already
# imported the steps, which would cost a new process more than the rest of these commands. A
# response has one line for each step, a JSON object, between BEGIN and END.

BEGIN = b"looking\n"  # sent at once; a client that does not receive it observes the steps itself
END = b"end\n"
BEGIN_TIMEOUT_S = 0.2  # an agent stopped by a signal accepts connections, and sends nothing
LINE_TIMEOUT_S = 20.0  # an Engine whose Swarm has no leader takes this long to respond

StepCallback = Callable[[JsonObject], object]  # is called for each step
ObserveSteps = Callable[[StepCallback], object]  # observes the steps, and reports each


def serve_socket(path: Path, observe: ObserveSteps) -> None:
    """Serve clients one at a time with `observe`, in a daemon thread.

    Only root can connect. Raises HostError when the socket cannot be created at `path`.
    """
    listener = socket.socket(socket.AF_UNIX)
    try:
        path.unlink(missing_ok=True)  # left by an earlier agent
        listener.bind(str(path))
        path.chmod(0o600)
        listener.listen()
    except OSError as error:
        listener.close()
        raise HostError("listen at", path, error) from error
    thread = threading.Thread(target=_serve_clients, args=(listener, observe), name=path.name)
    thread.daemon = True
    thread.start()


def _serve_clients(listener: socket.socket, observe: ObserveSteps) -> None:
    while True:
        connection, _ = listener.accept()
        # Either the client has gone, or it observes the steps itself and gets the same error.
        with connection, contextlib.suppress(OSError, NodeagentError):
            connection.settimeout(LINE_TIMEOUT_S)
            _send_report(connection, observe)


def _send_report(connection: socket.socket, observe: ObserveSteps) -> None:
    def send_step(step: JsonObject) -> None:
        line = json.dumps(step) + "\n"
        connection.sendall(line.encode())

    connection.sendall(BEGIN)
    observe(send_step)
    connection.sendall(END)


def query_socket(path: Path, on_step: StepCallback) -> bool:
    """Pass each step that the agent reports to `on_step`; return whether the report was complete.

    It is incomplete if no agent is running, or if the agent exits meanwhile.
    """
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(BEGIN_TIMEOUT_S)
        connection.connect(str(path))
        with connection.makefile("rb") as response:
            if response.readline() != BEGIN:
                return False
            connection.settimeout(LINE_TIMEOUT_S)
            for line in response:
                if line == END:
                    return True
                on_step(json_text.parse(line))
    return False

"""Threads that go on beside the agent's loop until the process ends."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

log = logging.getLogger(__name__)

PAUSE_S = 60.0  # after a crash: what has crashed once may do so at once again

Work = Callable[[threading.Event], None]  # goes on until the event is set


def start(name: str, work: Work, stop: threading.Event) -> None:
    """Do this work in a thread of its own; see `keep_up`."""
    threading.Thread(target=keep_up, args=(work, stop), name=name, daemon=True).start()


def keep_up(work: Work, stop: threading.Event) -> None:
    """Do this work, and begin again after a crash.

    Consul's list would stay as it was at the crash, and nobody would see it.
    """
    while not stop.is_set():
        try:
            work(stop)
        except Exception:  # whatever it is, the next look may go well
            log.exception("a mistake in nodeagent; it goes on in %d s", PAUSE_S)
            stop.wait(PAUSE_S)

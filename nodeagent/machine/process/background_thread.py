"""Runs work in background threads of the agent, and restarts it after a crash."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

log = logging.getLogger(__name__)

RESTART_DELAY_S = 60.0  # what has crashed once may crash again at once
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

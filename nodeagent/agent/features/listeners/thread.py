"""The agent's thread for listeners: every node reports its own, and a manager keeps the history."""

from __future__ import annotations

import logging
import math
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.listeners.report import INTERVAL_S, ListenerReporter
from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.machine.process import threads
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.spec import NodeSpec

if TYPE_CHECKING:
    from nodeagent.agent.features.listeners.history import HistoryKeeper

log = logging.getLogger(__name__)


@dataclass
class ListenersThread:
    """Runs `ListenerReporter` at each interval, and `HistoryKeeper` when it is due."""

    reporter: ListenerReporter
    _spec: NodeSpec | None = None
    _keeper: HistoryKeeper | None = None  # only a manager needs it
    _has_event: bool = False
    _history_due_at: float = -math.inf  # by the monotonic clock

    def after_round(self, spec: NodeSpec, _cycle: Cycle) -> None:
        """Use this spec from now on; any thread can call it."""
        self._spec = spec

    def on_consul_event(self) -> None:
        """Note that a node's report may have changed; any thread can call it."""
        self._has_event = True

    def run(self, stop: threading.Event) -> None:
        """Report until `stop` is set."""
        threads.run_on_events(self.reconcile, threading.Event(), stop)

    def reconcile(self) -> float:
        """Do what is due; return the seconds until the next run."""
        spec = self._spec
        if spec is None:
            return INTERVAL_S
        keys = KvKeys(spec.key_prefix)
        try:
            self.reporter.report(keys)
            is_due = self.reporter.host.clock.monotonic() >= self._history_due_at
            if spec.is_server and (is_due or self._has_event):
                self._update_history(keys)
        except HostError as error:
            log.debug("%s", error)
        return INTERVAL_S

    def _update_history(self, keys: KvKeys) -> None:
        from nodeagent.agent.features.listeners.history import HistoryKeeper

        host = self.reporter.host
        if not host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
            return
        self._keeper = self._keeper or HistoryKeeper(host)
        self._has_event = False
        self._history_due_at = -math.inf  # so that it is retried after an error
        pause_s = self._keeper.update(keys)
        self._history_due_at = host.clock.monotonic() + pause_s

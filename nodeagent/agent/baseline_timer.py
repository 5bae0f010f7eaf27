"""Starts the job that records this node's baseline (diagnose/baseline/), about once an hour.

It is a separate job because the agent's sandbox cannot read the firewall, and the agent's memory is
to stay small.
"""

from __future__ import annotations

from pathlib import Path

from nodeagent.agent.converge.background_job import BackgroundJob
from nodeagent.agent.converge.changes import StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.core import paths
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec

READY_S = 120.0  # how long the node has to be ready before a snapshot is taken
MIN_INTERVAL_S = 300.0
MAX_INTERVAL_S = 3600.0  # a snapshot takes 0.2 s of processor time
#: Files in which the agent can see a change itself. Containers that start or stop change the
#: mounts.
WATCHED_FILES = (Path("/proc/self/mountinfo"), Path("/proc/net/route"))
RECORD_BASELINE = StartTransientUnit(
    paths.BASELINE_UNIT,
    "record a snapshot of this node's configuration",
    (str(paths.LAUNCHER), "record-baseline"),
    ("RuntimeMaxSec=120", "LogLevelMax=notice", "Nice=10"),
)


class BaselineTimer:
    """Starts the job each hour while the node is ready, and sooner after a watched file changed."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._job = BackgroundJob(host, RECORD_BASELINE, MIN_INTERVAL_S)
        self._ready_since: float | None = None  # by the monotonic clock
        self._files_hash = 0  # at the last start

    def after_round(self, _spec: NodeSpec, cycle: Cycle) -> None:
        now = self._host.clock.monotonic()
        if not cycle.is_ready:
            self._ready_since = None
            return
        if self._ready_since is None:
            self._ready_since = now
        if now - self._ready_since < READY_S or not self._job.may_start:
            return
        files_hash = hash(tuple(map(self._host.files.read, WATCHED_FILES)))
        is_due = files_hash != self._files_hash or self._job.since_start_s >= MAX_INTERVAL_S
        if is_due and self._job.start():
            self._files_hash = files_hash

"""When the agent has backups taken, copied and sent, by a process that ends again.

The agent itself only reads their record once a round, and passes it on to `status` and `diagnose`.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from nodeagent import paths
from nodeagent.converge.changes import RunBeside
from nodeagent.errors import HostError
from nodeagent.features.backups import retention
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import Spec
from nodeagent.steps.consul import wait_for_restore
from nodeagent.steps.records import backup_records
from nodeagent.steps.records.backup_records import Index, Restored, Summary
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm.node_labels import GIVEN_LABEL

log = logging.getLogger(__name__)

FIRST_S = 600.0  # for which a new cluster is ready before its first backup: it is empty at first
KEEP = RunBeside(
    paths.BACKUP_UNIT,
    "take, copy and send backups",
    (str(paths.LAUNCHER), "backup-here"),
    ("LogLevelMax=notice", "Nice=10"),
)


@dataclass
class Backups:
    """Starts that process where something is due, and for the same thing after a while only."""

    host: Host
    _ready_since: float | None = None  # in s since 1970
    _started_for: object = None
    _started_at: float = 0.0  # by the monotonic clock

    def settle(self, spec: Spec, *, is_paused: bool) -> None:
        """A round is over, and the node is ready."""
        try:
            self._settle(spec, is_paused)
        except HostError as error:  # there is a next round
            log.debug("%s", error)

    def _settle(self, spec: Spec, is_paused: bool) -> None:
        host = self.host
        now = host.clock.now()
        self._ready_since = self._ready_since or now
        keys = Keys(spec.key_prefix)
        entries = host.consul.get(keys.backups)
        index = Index.parse(entries.get(keys.backup_index, ABSENT).value)
        restored = Restored.parse(entries.get(keys.restored, ABSENT).value)
        summary = backup_records.dump(summarise(spec, index, restored, self._ready_since))
        if summary != host.files.read(paths.BACKUP_SUMMARY):
            host.files.write(paths.BACKUP_SUMMARY, summary, 0o644)
        if is_paused:
            return
        if spec.is_server and restored and restored.vacant:
            is_ours = (
                wait_for_restore.seating_server(restored, host.consul.members())
                == host.network.hostname()
            )
            if is_ours:  # the process has ended with a reboot, say
                self._start(wait_for_restore.RESTORE)
        due = self._due(spec, index, now, now - self._ready_since)
        since_start_s = host.clock.monotonic() - self._started_at
        is_news = (due, index) != self._started_for
        if due and (is_news or since_start_s >= retention.AGAIN_S) and self._start(KEEP):
            self._started_for = (due, index)
            self._started_at = host.clock.monotonic()

    def _due(self, spec: Spec, index: Index, now: float, ready_s: float) -> str:
        """Return what is to be done, in a word; "" for nothing."""
        node = self.host.network.hostname()
        is_too_early = not index.taken_at and ready_s < min(FIRST_S, spec.backups.every_s)
        if retention.is_to_take(spec, node, index, now) and not is_too_early:
            return "take"
        files = self.host.files
        if files.exists(paths.BACKUP_WORK) and not files.is_held(paths.BACKUP_LOCK):
            return "tidy"
        if not index.backups:
            return ""
        here = files.names(paths.BACKUPS)
        if retention.to_send(spec, index, here, now):
            return "send"
        if not retention.is_keeper(spec, node, index):
            return "drop" if retention.spare_copies(index, here) else ""
        return "copy" if retention.to_copy(spec, index, here) else ""

    def _start(self, unit: RunBeside) -> bool:
        if self.host.systemd.unit(unit.unit).is_active:
            return False
        unit.apply(self.host)
        return True


def summarise(spec: Spec, index: Index, restored: Restored | None, ready_since: float) -> Summary:
    vacant = []
    for node in restored.vacant if restored else ():
        pairs = [f"{name}={value}" for name, value in node.labels.items() if name != GIVEN_LABEL]
        if pairs:
            vacant.append(f"{node.name} ({', '.join(pairs)})")
    return Summary(
        every_s=spec.backups.every_s,
        since=index.taken_at or ready_since,
        taken_at=index.taken_at,
        sent_at=index.sent_at,
        tried_at=max([index.taken_at, *(failure.at for failure in index.failures.values())]),
        has_command=spec.backups.send is not None,
        trouble=", ".join(map(_trouble, sorted(index.failures))),
        vacant=", ".join(vacant),
    )


def _trouble(name: str) -> str:
    """Say what has failed. How is for root alone: the owner's command may have printed anything."""
    return (
        f"{name} has failed"
        if name in (retention.BEFORE, retention.SEND)
        else f"{name} could take none"
    )

"""When the agent has backups taken, copied and sent, by a process that ends again.

The agent itself only reads their record once a round, and passes it on to `status` and `diagnose`.
"""

from __future__ import annotations

from nodeagent import paths
from nodeagent.converge.background_job import BackgroundJob
from nodeagent.converge.changes import StartTransientUnit
from nodeagent.converge.cycle import Cycle
from nodeagent.features.backups import retention
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Host
from nodeagent.spec.spec import NodeSpec
from nodeagent.steps.consul import wait_for_restore
from nodeagent.steps.records import backup_records
from nodeagent.steps.records.backup_records import Index, Restored, Summary
from nodeagent.steps.records.kv_keys import Keys
from nodeagent.steps.swarm.node_labels import GIVEN_LABEL

FIRST_S = 600.0  # for which a new cluster is ready before its first backup: it is empty at first
BACKUP = StartTransientUnit(
    paths.BACKUP_UNIT,
    "take, copy and send backups",
    (str(paths.LAUNCHER), "backup-here"),
    ("LogLevelMax=notice", "Nice=10"),
)


class BackupTimer:
    """Starts the job when something is due; for the same work again only after a while."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._backup_job = BackgroundJob(host, BACKUP, retention.AGAIN_S)
        self._restore_job = BackgroundJob(host, wait_for_restore.RESTORE)
        self._ready_since: float | None = None  # in s since 1970
        self._started_for: tuple[str, Index] | None = None

    def after_round(self, spec: NodeSpec, cycle: Cycle) -> None:
        if not (cycle.is_ready or cycle.paused):
            return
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
        if cycle.paused:
            return
        if spec.is_server and restored and restored.vacant:
            is_ours = (
                wait_for_restore.seating_server(restored, host.consul.members())
                == host.network.hostname()
            )
            if is_ours:  # the process has ended with a reboot, say
                self._restore_job.start()
        due = self._due(spec, index, now, now - self._ready_since)
        if due and self._backup_job.start(is_urgent=(due, index) != self._started_for):
            self._started_for = (due, index)

    def _due(self, spec: NodeSpec, index: Index, now: float, ready_s: float) -> str:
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


def summarise(
    spec: NodeSpec, index: Index, restored: Restored | None, ready_since: float
) -> Summary:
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

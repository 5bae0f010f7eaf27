"""Decides when a node's volumes are due for a backup, a restore or maintenance, and starts the job.

It also reads the files that the agent shares with the job: the node's secret, its grant, its
report, and the list of blocked volumes.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Literal, NamedTuple

from nodeagent.agent.converge.changes import BackgroundJob, StartTransientUnit
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.steps import swarm_mode
from nodeagent.agent.steps.consul_config import MIN_FREE_BYTES as CONSUL_MIN_FREE_BYTES
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S, GIB
from nodeagent.machine.model import ABSENT
from nodeagent.machine.protocols import Files, Host
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    FORMAT,
    Grant,
    NodeVolumes,
    RepositoryMaintenance,
    RestoreResult,
    SaveResult,
    VolumeReport,
)
from nodeagent.spec.spec import NodeSpec

# No backup starts for this long after a download, since a backup could take hours.
EXCHANGE_WAIT_S = 600.0
RETRY_S = 60.0  # after a failure; for backups it doubles each time, up to `backups.every`
RETURN_RETRY_S = 2.0  # for putting volumes back, since their services are stopped
MAX_DOUBLINGS = 10
JOB = StartTransientUnit(
    paths.VOLUMES_UNIT,
    "back up and restore this node's volumes",
    (str(paths.LAUNCHER), "volumes-here"),
    (
        *("Nice=10", "CPUWeight=20", "IOWeight=20", "IOSchedulingPriority=7"),
        "OOMScoreAdjust=500",  # the kernel should kill restic rather than a database
        "LogLevelMax=notice",
        f"ExecStopPost={paths.LAUNCHER} volumes-here --tidy",
    ),
)


class VolumeTask(NamedTuple):
    """One unit of the job's work."""

    kind: Literal["download", "exchange", "discard", "save", "back up", "maintain"]
    restore_id: str = ""


@frozen_dataclass
class Blocked:
    """How one volume that awaits a restore is blocked."""

    place: str = ""  # where its directory belongs; "": it has data here
    has_link: bool = False  # False: that directory is missing anyway
    is_created: bool = False  # the volume was created only in order to block it
    is_pending: bool = False  # the volume is about to be created and blocked


@frozen_dataclass
class BlockedVolumes:
    """The content of paths.BLOCKED_VOLUMES."""

    volumes: Mapping[str, Blocked]  # by name


class VolumesTimer:
    """Starts the job when it has work, even on a node that is not ready or has no quorum."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._job = BackgroundJob(host, JOB, RETRY_S)
        self._started_for: tuple[Grant, VolumeReport] | None = None

    def after_round(self, spec: NodeSpec, cycle: Cycle) -> None:
        if cycle.paused or not spec.backups.volumes.repository:
            return
        if any(each.name == "volumes" and each.state == "held" for each in cycle.results):
            with contextlib.suppress(HostError):
                _fetch_grant_if_full(spec, self._host)
        grant = read_grant(self._host.files)
        if grant is None:
            return
        report, now = read_report(self._host.files), self._host.clock.now()
        has_work = due_task(spec, grant, report, now)
        if has_work and self._job.start(is_urgent=(grant, report) != self._started_for):
            self._started_for = (grant, report)


def _fetch_grant_if_full(spec: NodeSpec, host: Host) -> None:
    """Follow a move off a full disk, which blocks the step `consul` and so the step `volumes`."""
    stored = read_grant(host.files)
    if stored is None or host.files.free_bytes(paths.STATE) >= CONSUL_MIN_FREE_BYTES:
        return
    key = KvKeys(spec.key_prefix).volume_grant(host.network.hostname())
    text = host.consul.get(key).get(key, ABSENT).value
    grant = json_records.parse(Grant, text)
    if grant and grant.repository == stored.repository and grant.saves != stored.saves:
        host.files.remove(paths.VOLUMES_RESERVE)
        host.files.write(paths.VOLUMES_GRANT, text, 0o600)


def settings_digest(spec: NodeSpec, grant: Grant) -> str:
    settings = [spec.backups.volumes.repository, grant.password, sorted(grant.credentials.items())]
    return hashlib.sha256(json.dumps(settings).encode()).hexdigest()[:16]


def due_task(spec: NodeSpec, grant: Grant, report: VolumeReport, now: float) -> VolumeTask | None:
    """Return the job's next task, or None."""
    if restore := _due_restore(spec, grant, report, now) or _due_save(grant, report, now):
        return restore
    if spec.rehearsal or awaits_servers(grant, report, now):
        return None
    if is_backup_due(spec, grant, report, now):
        return VolumeTask("back up")
    return VolumeTask("maintain") if is_maintenance_due(report.maintenance, now) else None


def awaits_servers(grant: Grant, report: VolumeReport, now: float) -> bool:
    """Whether the servers are about to grant the next phase of a restore."""
    times = [each.at for each in report.restores.values() if each.state == "downloaded"]
    saves = [report.saves.get(each.id, SaveResult()) for each in grant.saves]
    times += [each.at for each in saves if each.state in ("copied", "saved")]
    return any(abs(now - at) < EXCHANGE_WAIT_S for at in times)


def _due_save(grant: Grant, report: VolumeReport, now: float) -> VolumeTask | None:
    due_states = {
        "wait": (),
        "copy": ("pending",),
        "save": ("pending", "copied", "saving"),
        "return": ("pending", "copied", "saving", "saved", "failed"),
    }
    for granted in grant.saves:
        result = report.saves.get(granted.id, SaveResult())
        is_too_soon = result.state == "failed" and abs(now - result.at) < RETURN_RETRY_S
        if result.state in due_states[granted.action] and not is_too_soon:
            return VolumeTask("save", granted.id)
    return None


def is_maintenance_due(last: RepositoryMaintenance, now: float) -> bool:
    return bool(last.at) and abs(now - last.at) >= DAY_S


def is_backup_due(spec: NodeSpec, grant: Grant, report: VolumeReport, now: float) -> bool:
    """Whether a backup is due.

    New settings are tested immediately. A last attempt dated in the future was made with a wrong
    clock.
    """
    every_s, age_s = spec.backups.every_s, abs(now - report.started_at)
    if grant.requested_at != report.requested_at:
        return True
    if report.attempts and (every_s or report.is_running):
        retry_s = RETRY_S * (1 << min(report.attempts - 1, MAX_DOUBLINGS))
        if age_s >= retry_s:
            return True
    return bool(every_s) and (age_s >= every_s or report.settings != settings_digest(spec, grant))


def _due_restore(
    spec: NodeSpec, grant: Grant, report: VolumeReport, now: float
) -> VolumeTask | None:
    """Return the next restore task. A started exchange is finished, even if it was withdrawn."""
    granted_ids = {granted.id for granted in grant.restores}
    for restore_id, result in report.restores.items():
        if result.state == "exchanging":
            return VolumeTask("exchange", restore_id)
        if restore_id not in granted_ids and (result.downloads or result.state == "downloaded"):
            return VolumeTask("discard", restore_id)
    for granted in grant.restores:
        result = report.restores.get(granted.id, RestoreResult())
        has_new_settings = result.settings != settings_digest(spec, grant)
        may_retry = granted.is_retried and (has_new_settings or abs(now - result.at) >= RETRY_S)
        if result.state == "pending" or (result.state == "failed" and may_retry):
            return VolumeTask("download", granted.id)
        if result.state == "downloaded" and granted.may_exchange:
            return VolumeTask("exchange", granted.id)
    return None


# -- The node's files


def read_blocked(files: Files) -> Mapping[str, Blocked]:
    saved = json_records.parse(BlockedVolumes, files.read(paths.BLOCKED_VOLUMES))
    return saved.volumes if saved else {}


def blocked_names(files: Files) -> tuple[str, ...]:
    """Return the awaited volumes that no container can mount here."""
    places = {name: Path(each.place) for name, each in read_blocked(files).items() if each.place}
    return tuple(name for name in sorted(places) if not files.exists(places[name]))


def read_grant(files: Files) -> Grant | None:
    return json_records.parse(Grant, files.read(paths.VOLUMES_GRANT))


def read_report(files: Files) -> VolumeReport:
    return VolumeReport.parse(files.read(paths.VOLUMES_REPORT))


def published_text(host: Host, removed: Collection[str] = ()) -> str:
    """Return the record that the node publishes for the servers; "" until it has a secret.

    The `removed` volumes are published as inactive, although no backup has noticed that yet.
    """
    secret = host.files.read(paths.VOLUMES_SECRET)
    if not secret:
        return ""
    consul_id = (host.files.read(paths.CONSUL_NODE_ID) or "").strip()
    free_gib = None
    with contextlib.suppress(HostError):
        free_gib = host.files.free_bytes(swarm_mode.data_root(host)) // GIB
    report = read_report(host.files)
    states = (replace(it, is_active=False) if it.name in removed else it for it in report.volumes)
    report = replace(report, volumes=tuple(states))
    published = NodeVolumes(secret, report, FORMAT, consul_id, blocked_names(host.files), free_gib)
    return json_records.dump(published)

"""The job that backs up and restores a node's volumes. It can be killed at any point."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from nodeagent.agent.features.backups import retention
from nodeagent.agent.features.volumes import (
    find_and_group_volumes,
    install_and_configure_restic,
    node_files,
    schedule_and_priority,
)
from nodeagent.agent.features.volumes.dump_and_back_up import GroupBackup
from nodeagent.agent.features.volumes.find_and_group_volumes import Labels, VolumeGroup
from nodeagent.agent.features.volumes.restore_volume import VolumeRestore
from nodeagent.agent.features.volumes.schedule_and_priority import PRUNE_INTERVAL_S
from nodeagent.agent.steps.disruption.observe_quorums_and_data import own_shared_storage
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.core.short_text import safe_line, shorten
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes import directories
from nodeagent.machine.volumes.containers import ListedContainer, Volume, VolumeEngine
from nodeagent.machine.volumes.restic import Restic
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import (
    Grant,
    GrantedOrder,
    RestoreResult,
    VolumeReport,
    VolumeState,
)
from nodeagent.spec.spec import NodeSpec

log = logging.getLogger(__name__)

MAX_ERROR_CHARACTERS = 400
MAX_RESULTS = 50  # of restores; they keep an order from being carried out twice


@dataclass
class VolumeJob:
    """The caller has to hold paths.VOLUMES_LOCK."""

    spec: NodeSpec
    host: Host
    engine: VolumeEngine
    report: VolumeReport = field(init=False)

    def __post_init__(self) -> None:
        self.report = node_files.read_report(self.host.files)

    def run_due_tasks(self) -> None:
        """Restore and back up until nothing is due. Failures go into the report."""
        files = self.host.files
        while not files.exists(paths.PAUSED) and (grant := node_files.read_grant(files)):
            now = self.host.clock.now()
            if granted := schedule_and_priority.due_order(self.spec, grant, self.report, now):
                self._restore(grant, granted)
            elif schedule_and_priority.is_backup_due(self.spec, grant, self.report, now):
                self._back_up(grant)
            else:
                return

    def _back_up(self, grant: Grant) -> None:
        self._update(
            started_at=self.host.clock.now(),
            is_running=True,
            attempts=self.report.attempts + 1,
            settings=schedule_and_priority.settings_digest(self.spec, grant),
            requested_at=grant.requested_at,
        )
        try:
            has_stored_all = self._back_up_all(grant)
        except HostError as error:
            log.warning("%s", _describe(error))
            problem = install_and_configure_restic.problem_in(error)
            self._update(is_running=False, error=_describe(error), problem=problem)
            return
        attempts = 0 if has_stored_all else self.report.attempts
        self._update(is_running=False, attempts=attempts, error="", problem="")

    def _back_up_all(self, grant: Grant) -> bool:
        """Return whether each volume was stored; raises HostError if the repository fails."""
        containers, volumes = self._containers(), self.engine.volumes_by_name()
        labels = find_and_group_volumes.labels_by_service(containers, grant.labels)
        shared, now = own_shared_storage(self.host), self.host.clock.now()
        states = find_and_group_volumes.select(
            self.report.volumes, containers, volumes, labels, shared, now
        )
        self._update(volumes=states)
        names = [state.name for state in states if state.is_active]
        if not names:
            return True
        restic = self._restic(grant.repository, grant.password, grant)
        restic.prepare()
        has_stored_all = True
        for group in find_and_group_volumes.groups(names, containers):
            try:
                self._back_up_group(restic, group.names, volumes, labels)
            except HostError as error:
                if install_and_configure_restic.problem_in(error):
                    raise
                restic.prepare()  # which raises if the repository is the cause
                has_stored_all = False
                for name in group.names:
                    self._update_volume(name, remark=_describe(error))
        if abs(now - self.report.pruned_at) >= PRUNE_INTERVAL_S:
            if self.report.pruned_at:  # else it is the first backup
                restic.forget(retention.RESTIC_OPTIONS)
            self._update(pruned_at=now)
        return has_stored_all

    def _back_up_group(
        self, restic: Restic, names: tuple[str, ...], volumes: Mapping[str, Volume], labels: Labels
    ) -> None:
        """The containers are listed again, since the groups before may have taken hours."""
        writers = [
            writer
            for part in find_and_group_volumes.groups(names, self._containers())
            for writer in part.writers
        ]
        stored = GroupBackup(
            self.host,
            self.engine,
            restic,
            self.spec.backups.volumes.max_pause_s,
            {name: _directory(name, volumes) for name in names},
            tuple(writer.id for writer in writers),
            find_and_group_volumes.dump_commands(VolumeGroup(names, tuple(writers)), labels),
        ).run()
        for name, result in stored.results.items():
            self._update_volume(
                name,
                taken_at=stored.taken_at,
                size=result.size,
                consistency=stored.consistency,
                paused_s=round(stored.paused_s, 2),
                remark=shorten(stored.remark, MAX_ERROR_CHARACTERS),
                dump_error=safe_line(stored.dump_error, MAX_ERROR_CHARACTERS),
            )

    def _restore(self, grant: Grant, granted: GrantedOrder) -> None:
        order = granted.order
        save = functools.partial(self._save_result, order.id)
        try:
            self._containers()  # which raises if the Engine is off
            save(
                replace(
                    self.report.restores.get(order.id, RestoreResult()), state="pending", message=""
                )
            )
            restic = self._restic(order.repository, granted.password, grant)
            result = self.report.restores.get(order.id, RestoreResult())
            lines = VolumeRestore(self.host, self.engine, restic, granted, result, save).run()
        except HostError as error:
            result = self.report.restores.get(order.id, RestoreResult())
            settings = schedule_and_priority.settings_digest(self.spec, grant)
            save(replace(result, state="failed", message=_describe(error), settings=settings))
            return
        known = {state.name for state in self.report.volumes}
        now = self.host.clock.now()
        new = [VolumeState(name, (), now) for name in lines if name not in known]
        # The next backup is due at once, so that this machine's own repository has them.
        self._update(volumes=(*self.report.volumes, *new), settings="")
        nothing = f"{order.repository} has no backup of any service's volume"
        save(RestoreResult("done", message="\n".join(lines.values()) or nothing))

    def _containers(self) -> list[ListedContainer]:
        if not self.host.systemd.unit(paths.ENGINE_UNIT).is_active:  # a request would start it
            raise HostError("list", "the volumes", f"{paths.ENGINE_UNIT} does not run")
        return self.engine.containers()

    def _restic(self, name: str, password: str, grant: Grant) -> Restic:
        return install_and_configure_restic.restic_for(
            self.spec, self.host, name, password, grant.credentials
        )

    def _save_result(self, order_id: str, result: RestoreResult) -> None:
        results = {**self.report.restores, order_id: replace(result, at=self.host.clock.now())}
        self._update(restores=dict(list(results.items())[-MAX_RESULTS:]))

    def _update_volume(self, name: str, **values: Any) -> None:
        states = self.report.volumes
        self._update(volumes=tuple(replace(s, **values) if s.name == name else s for s in states))

    def _update(self, **values: Any) -> None:
        """Write the report, and publish it. If Consul fails, the agent does that later."""
        self.report = replace(self.report, **values)
        files = self.host.files
        files.write(paths.VOLUMES_REPORT, json_records.dump(self.report), 0o600)
        key = KvKeys(self.spec.key_prefix).node_volumes(self.host.network.hostname())
        with contextlib.suppress(HostError):
            self.host.consul.transact(Op("set", key, node_files.published_text(files)))


def _directory(name: str, volumes: Mapping[str, Volume]) -> Path:
    if find_and_group_volumes.is_bind(name):
        return directories.resolve(Path(name))
    volume = volumes[name]
    if volume.is_device and not directories.is_mount_point(volume.path):
        raise HostError("back up", name, "its device is mounted only while a container uses it")
    return directories.resolve(volume.path)


def _describe(error: HostError) -> str:
    return shorten(str(error), MAX_ERROR_CHARACTERS)

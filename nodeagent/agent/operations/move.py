"""Runs `nodeagent move` on a server.

A move is a restore of a backup that the source node takes along the way
(`shared/backups/restore_states.py`). This module checks the request, pins the services to
their volumes, records the move and waits for it. The agents do the rest, even if this command is
interrupted.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import field, replace
from typing import NoReturn

from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.backup.backup_command import poll
from nodeagent.agent.features.volumes.backup.group_backup import MIN_FREE_BYTES
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.operations.restore import locking, placement, recording, volume_plan, waiting
from nodeagent.agent.operations.restore.obstacles import DirectoryChecks
from nodeagent.agent.steps import consul_config, swarm_mode
from nodeagent.core import json_records, paths
from nodeagent.core.advice import Fix, Say
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import GIB, format_size
from nodeagent.core.tables import table_lines
from nodeagent.core.wrap_text import columns
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import Op
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService, data_name
from nodeagent.shared import jobs
from nodeagent.shared.backups import backup_volumes, restore_states
from nodeagent.shared.backups.backup_names import CLUSTER_REPOSITORY
from nodeagent.shared.records.volume_records import RegistryLogins, VolumeRestore, WantedVolume
from nodeagent.shared.service_names import find_service
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.companions import with_companions
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.locks import DataLock
from nodeagent.shared.volumes.mounts import BINDS_LABEL, SharedStorage, local_mounts
from nodeagent.shared.volumes.problems import find_problems
from nodeagent.spec.spec import NodeSpec


@frozen_dataclass
class Move:
    """One move request. `run` raises UsageError, RefusedError and HostError."""

    spec: NodeSpec
    host: Host
    subject: str  # a service's name, or volume/NAME
    node: str
    directory: str  # the cluster directory's name, for the commands in messages
    say: Say
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError on "no"
    is_plan: bool = False
    tools: BackupTools | None = None  # to read the services' registry logins
    _advice: list[str] = field(default_factory=list)  # is repeated at the end

    def with_full_name(self) -> Move:
        """Return the request with the stack's prefix, if the service's name lacks it."""
        if self._volume or not self.spec.is_server:
            return self
        service = find_service(self.subject, self.host.engine.swarm_services())
        return replace(self, subject=service.name) if service else self

    def run(self) -> None:
        if not self.spec.is_server:
            raise RefusedError("only a server can move a service: run it on one")
        if not self.spec.backups.volumes.repository or self.spec.rehearsal:
            raise RefusedError(
                "a move copies volumes through the backup storage, and this cluster cannot write "
                "to any: set backups.volumes.repository (docs/backups.md)"
            )
        earlier = self._earlier_move()
        if earlier is None and not self.is_plan and self._wait_for_others():
            earlier = self._earlier_move()
        if earlier is not None:
            self._continue(earlier)
            return
        records, swarm = self._read()
        move = self._plan(records, swarm)
        if move.source == self.node:
            verb = "is" if self._volume else "has its volumes"
            self.say(f"{self.subject} {verb} on {self.node} already.")
            if not self.is_plan:
                waiting.until_up(self.host, (), move.services, self.directory, self.say)
            return
        remarks = self._check_nodes(move, records, swarm)
        self._records_of(move, records)
        self._check_storage()
        self._say_plan(move, records, swarm)
        for line in remarks:
            self.say(line)
        if self.is_plan:
            return
        self.confirm(f"Move {self.subject} to {self.node}?")
        with self._lock(move, swarm).held(self.say) as lock:
            self._finish(self._begin(self._plan_again(move, lock), lock), lock)

    @property
    def _volume(self) -> str:
        """The volume's name, or the path of a bind mount; "" if the subject is a service."""
        kind, _, name = self.subject.partition("/")
        return data_name(name) if kind == "volume" else ""

    def _concerns(self, restore: VolumeRestore) -> bool:
        return self.subject in restore.services or self._volume in restore.names

    def _read(self) -> tuple[ClusterRecords, SwarmListing]:
        records, swarm = ClusterRecords.read(self.spec, self.host), SwarmListing.read(self.host)
        if not self._volume and self.subject not in swarm.by_name:
            raise UsageError(
                f"the Swarm has no service {self.subject}: see docker service ls. For a volume, "
                "write volume/NAME"
            )
        volume_plan.refuse_too_old(records, *records.nodes)
        return records, swarm

    def _command(self, node: str) -> tuple[str, ...]:
        return ("nodeagent", "move", self.directory, self.subject, node)

    def _lock(self, move: VolumeRestore, swarm: SwarmListing) -> DataLock:
        services = [each for each in swarm.services if each.name in move.services]
        nodes = (move.node, move.source)
        return locking.lock_for(self.spec, self.host, move.command, services, move.names, nodes)

    def _wait_for_others(self) -> bool:
        records, swarm = self._read()
        services, names = self._find_volumes(records, swarm)
        lock = locking.lock_for(self.spec, self.host, self._command(self.node), services, names)
        return lock.wait_for_others(self.say)

    # -- An earlier move

    def _earlier_move(self) -> VolumeRestore | None:
        """Return the move that this request follows, or cancels by naming the move's source."""
        records, _ = self._read()
        for last in list(filter(self._concerns, records.restores))[-1:]:
            is_followed = last.node == self.node and last.state != "ended" and last.changes_node
            is_cancelled = last.source == self.node and last.is_running
            if last.is_move and (is_followed or is_cancelled):
                return last
        return None

    def _continue(self, earlier: VolumeRestore) -> None:
        """Follow or cancel a move, without the lock, which its own command may still hold."""
        self.say(f"{self.subject} is being moved from {earlier.source} to {earlier.node}.")
        if self.is_plan:
            return
        if earlier.node == self.node:
            self._finish(earlier, lock=None)
            return
        self.confirm(f"Cancel that, and leave {self.subject} on {self.node}?")
        self._cancel(earlier)
        [ended] = waiting.until_finished(self.spec, self.host, [earlier], self.say)
        if ended.has_succeeded:
            again = shell_command(*self._command(self.node))
            raise RefusedError(["that move was complete already. To move it back:", Fix(again)])
        waiting.until_up(self.host, (), ended.services, self.directory, self.say)

    def _cancel(self, move: VolumeRestore) -> None:
        """Mark a move as failed. That is repeated if the servers advance it at the same time."""
        for _, records in poll(self.spec, self.host):
            present = next((each for each in records.restores if each.id == move.id), None)
            if present is None or not present.is_running or present.state == "returning":
                return
            cancelled = restore_states.failed(present, "it was cancelled")
            cancelled = replace(cancelled, since=self.host.clock.now())
            for change in records.write_restore(cancelled, "cancel the move"):
                change.apply(self.host)

    # -- Checks

    def _find_volumes(
        self, records: ClusterRecords, swarm: SwarmListing
    ) -> tuple[list[SwarmService], set[str]]:
        """Return the services that move, and their volumes: all that are linked to the subject."""
        locations = records.locations(swarm)
        if self._volume:
            services, names = [], _last_used_with(self._volume, records, swarm)
        else:
            services = [swarm.by_name[self.subject]]
            names = set(locations.volumes_of(services[0]))
        while True:
            users = backup_volumes.users(swarm.by_name, names)
            users = [each for each in users if not locations.has_own_copies(each, names)]
            found = with_companions(locations, [*services, *users], names)
            if found == services:
                return services, names
            services = found
            names |= {name for each in found for name in locations.volumes_of(each)}

    def _plan(self, records: ClusterRecords, swarm: SwarmListing) -> VolumeRestore:
        """Return the move, as it would be recorded; raises RefusedError."""
        locations = records.locations(swarm)
        services, names = self._find_volumes(records, swarm)
        for each in records.restores:
            if each.is_unfinished and (names & set(each.names) or self._concerns(each)):
                raise volume_plan.busy_error(each, self.directory)
        for problem in find_problems(locations, self.directory):
            if problem.kind != "stray" and names.intersection(problem.volumes):
                diagnose = shell_command("nodeagent", "diagnose", self.directory, problem.service)
                raise RefusedError(
                    [f"{problem.message}. To see how to fix that first:", Fix(diagnose)]
                )
        found = [locations.location_of(name) for name in sorted(names)]
        source = found[0].node if found and found[0] else ""
        for service in services:
            _check_movable(service, locations, records.shared_storage(source))
        if not names:
            raise RefusedError(
                f"{self.subject} has no local volume, so a constraint is enough to move it"
            )
        if not all(each and each.node == source for each in found):
            raise RefusedError(
                f"it is not recorded that one node has {' and '.join(sorted(names))}. A record "
                "follows within a minute after a task has started on a volume"
            )
        mounts = {
            m.data_name: m.data for each in services for m in backup_volumes.backed_up_mounts(each)
        }
        now = self.host.clock.now()
        return VolumeRestore(
            backup_volumes.new_id(now, self.node, sorted(names)),
            now,
            tuple(WantedVolume(name, mounts.get(name, {"Source": name})) for name in sorted(names)),
            tuple(service.name for service in services),
            records.repository_of(source),
            self.node,
            state="copying",
            other_nodes={
                each.name: tuple(at.swarm_id for at in found[:1] if at) for each in services
            },
            source=source,
            is_move=True,
            command=self._command(self.node),
        )

    def _check_nodes(
        self, move: VolumeRestore, records: ClusterRecords, swarm: SwarmListing
    ) -> list[str]:
        """Return what the plan has to say about the target's own files; raises RefusedError."""
        for name in (move.node, move.source):
            if name not in records.nodes or swarm.ready_node(name) is None:
                ready = ", ".join(filter(swarm.ready_node, sorted(records.nodes)))
                raise RefusedError(f"{name} is not a ready node. These are: {ready}")
        placement.check_admitted(move, swarm)
        placement.check_anonymous_volumes(move, records.locations(swarm))
        for service in map(swarm.by_name.__getitem__, move.services):
            runs_once = service.is_job or service.is_one_off
            is_active = any(task.is_active for task in swarm.tasks_of(service))
            if service.is_updating or (runs_once and is_active):
                activity = "is running" if runs_once else "is being updated"
                raise RefusedError(f"{service.name} {activity}: run this again when that has ended")
        size = sum(_sizes(move, records).values())
        free_gib = records.nodes[move.node].free_gib
        if free_gib is not None and size + MIN_FREE_BYTES > (free_gib + 1) * GIB:
            raise RefusedError(
                f"{move.node} has less than {free_gib + 1} GiB free on Docker's disk, and needs "
                f"{format_size(size + MIN_FREE_BYTES)}: make room, or choose another node"
            )
        return DirectoryChecks(self.host, records, swarm, self.directory).run(move)

    def _check_storage(self) -> None:
        if self.host.files.free_bytes(paths.STATE) < consul_config.MIN_FREE_BYTES:
            raise RefusedError(
                f"the disk of {self.host.network.hostname()} is too full for Consul to record a "
                f"move. First free {format_size(consul_config.MIN_FREE_BYTES)} there, for example "
                "with:",
                "journalctl --vacuum-size=100M",
            )
        storage = repositories.open_storage(self.spec, self.host)
        restic = storage.repository(CLUSTER_REPOSITORY)
        repositories.prepare(self.host, restic)
        restic.try_writing()

    def _say_plan(self, move: VolumeRestore, records: ClusterRecords, swarm: SwarmListing) -> None:
        sizes = _sizes(move, records)
        rows = [(name, format_size(size) if size else "unknown") for name, size in sizes.items()]
        self.say(f"This moves from {move.source} to {move.node}:")
        for line in table_lines(
            ("VOLUME", "SIZE AT ITS LAST BACKUP"), rows, columns(), indent="  "
        ):
            self.say(line)
        if names := ", ".join(each.name for each in jobs.services_to_hold(swarm, move)):
            self.say(
                "The volumes are first copied while they are in use. Then these services stop "
                f"until the last changes are copied: {names}. They get a constraint that keeps "
                "them with their volumes."
            )
        else:
            self.say("No service has to stop.")
        for line in placement.stack_file_lines(move, swarm):
            self.say(line)

    # -- Running the move

    def _plan_again(self, confirmed: VolumeRestore, lock: DataLock) -> VolumeRestore:
        """Return the move as planned under the lock; the confirmation may have taken hours."""
        records, swarm = self._read()
        move = self._plan(records, swarm)
        is_same = (move.source, move.services) == (confirmed.source, confirmed.services)
        if not (is_same and lock.claim.covers(self._lock(move, swarm).claim)):
            raise locking.outdated_plan_error(confirmed.command)
        self._check_nodes(move, records, swarm)
        return move

    def _begin(self, move: VolumeRestore, lock: DataLock) -> VolumeRestore:
        """Pin the services and record the move; return it as it is recorded."""
        records = ClusterRecords.read(self.spec, self.host)
        if missing := [name for name in (move.node, move.source) if name not in records.nodes]:
            raise RefusedError(f"{missing[0]} has gone down, so nothing was moved")
        move = replace(
            move,
            consul_id=records.nodes[move.node].consul_id,
            source_id=records.nodes[move.source].consul_id,
        )
        advice = list(placement.stack_file_lines(move, SwarmListing.read(self.host)))
        logins = self._share_logins(move, records)
        lock.confirm()
        placement.pin_services(self.spec, self.host, move)
        for _ in range(recording.MAX_ATTEMPTS):
            records = ClusterRecords.read(self.spec, self.host)
            [ops] = recording.transactions(records, self._records_of(move, records))
            if lock.transact(*ops, *logins):
                self._advice.extend(advice)
                return move
        raise locking.outdated_plan_error(move.command)

    def _share_logins(self, move: VolumeRestore, records: ClusterRecords) -> list[Op]:
        """Return the write that lets the target pull private images; the API hides their logins."""
        services, logins = jobs.services_to_hold(SwarmListing.read(self.host), move), {}
        if self.tools is not None and services:
            with contextlib.suppress(HostError, ValueError):
                store = self.tools.read_swarm_store(swarm_mode.data_root(self.host) / "swarm")
                logins = {each.name: store.registry_auth(each.id) for each in services}
        known = RegistryLogins({name: login for name, login in logins.items() if login})
        key = records.keys.registry_logins(move.id)
        return [Op("set", key, json_records.dump(known))] if known.by_service else []

    def _records_of(self, move: VolumeRestore, records: ClusterRecords) -> list[VolumeRestore]:
        """Return a move and the earlier restores that end with it; raises RefusedError."""
        written = [move]
        for each in records.restores:
            if each.state != "ended" and set(each.names) & set(move.names):
                if each.is_unfinished:
                    raise volume_plan.busy_error(each, self.directory)
                written.append(restore_states.superseded(each))
        if not recording.fits_one_transaction(records, written):
            raise RefusedError(f"{len(move.names)} volumes are too many to record in one move")
        return written

    def _finish(
        self, move: VolumeRestore, lock: DataLock | None, *, may_return: bool = True
    ) -> None:
        [ended] = waiting.until_finished(self.spec, self.host, [move], self.say)
        if ended.error:
            self.say(f"The move has failed: {ended.error}")
            waiting.until_up(self.host, (), move.services, self.directory, self.say)
            again = shell_command(*move.command)
            raise waiting.RestoreFailed(
                [f"{self.subject} is still on {move.source}. To try again:", Fix(again)]
            )
        try:
            waiting.until_up(self.host, [ended], (), self.directory, self.say)
        except waiting.ServicesNotUp as error:
            if not may_return:
                raise
            if lock is not None:
                self._move_back(ended, error.reasons, lock)
            self._finish_with_lock(ended)
            return
        for line in self._advice:
            self.say(line)
        self.say(f"{self.subject} is on {move.node}.")

    def _finish_with_lock(self, move: VolumeRestore) -> None:
        """Check a followed move again, since the lock's holder may fix it or move it back."""
        with self._lock(move, SwarmListing.read(self.host)).held(self.say) as lock:
            records, _ = self._read()
            own = [each for each in records.restores if set(each.names) & set(move.names)]
            if own and own[-1].id != move.id:
                raise RefusedError(
                    f"{self.subject} did not come up on {move.node}, and another command has "
                    f"taken over:",
                    shell_command(*own[-1].command),
                )
            self._finish(move, lock)

    def _move_back(self, move: VolumeRestore, reasons: Sequence[str], lock: DataLock) -> NoReturn:
        """Copy the volumes back, because a task may have written to them before it failed."""
        self.say(f"These services are not up on {move.node}, and move back:")
        for reason in reasons:
            self.say(f"  {reason}")
        back = replace(self, node=move.source, _advice=[])
        back._finish(back._begin(back._plan(*self._read()), lock), lock, may_return=False)
        raise RefusedError(
            f"{self.subject} did not come up on {move.node}, and runs on {move.source} again: "
            f"{'; '.join(reasons)}"
        )


def _last_used_with(volume: str, records: ClusterRecords, swarm: SwarmListing) -> set[str]:
    """Return a volume and, if it has no service now, the others that its last services have left.

    They have to be on one node when those services are deployed again.
    """
    locations = records.locations(swarm)
    location = locations.location_of(volume)
    if location is None or location.node not in records.nodes:
        return {volume}
    unused = [
        each
        for each in records.nodes[location.node].report.volumes
        if each.is_active and location.node in [node.name for node in locations.nodes_of(each.name)]
        if not backup_volumes.users(swarm.by_name, [each.name])
    ]
    services = {name for each in unused if each.name == volume for name in each.services}
    return {volume, *(each.name for each in unused if services.intersection(each.services))}


def _check_movable(service: SwarmService, locations: Locations, shared: SharedStorage) -> None:
    """Raise RefusedError if some of a service's data would stay behind."""
    mounts = local_mounts(service, shared)
    if mounts and not backup_volumes.is_single(service):
        raise RefusedError(
            f"{service.name} is global or has several replicas, and has no pin, so it has a copy "
            "of its volumes on each of its nodes. These cannot be moved"
        )
    for mount in mounts:
        if "{{" in mount.source:
            reason = "it has a template in its name"
        elif locations.has_own_copy(service, mount.data_name):
            reason = "another service uses the same path on another node. Give each its own path"
        elif mount not in backup_volumes.backed_up_mounts(service, shared):
            reason = (
                "a move copies it through the backup storage, so first remove the service's label "
                f"{BINDS_LABEL}=false"
            )
        else:
            continue
        raise RefusedError(f"{mount.source} of {service.name} would stay behind: {reason}")


def _sizes(move: VolumeRestore, records: ClusterRecords) -> dict[str, int]:
    """Return each volume's size at its last backup; 0 if it has none."""
    known = {each.name: each.size for each in records.nodes[move.source].report.volumes}
    return {name: known.get(name, 0) for name in move.names}

"""Runs `nodeagent restore` on a server of a running cluster.

It resolves the request to services and volumes, lets volume_plan.py choose the snapshots and nodes,
prints the plan, and records the restore in Consul, under a lock (locking.py). The agents do the
rest (`volumes/transfer/restore_coordinator.py`), even if this command is interrupted.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import field, replace
from functools import cached_property
from typing import IO

from nodeagent.agent.features.cluster_backups.backup_job import load_node_secrets
from nodeagent.agent.features.volumes import schedule
from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords, read_if_possible
from nodeagent.agent.operations.restore import (
    download,
    images,
    locking,
    originals,
    placement,
    recording,
    together,
    waiting,
)
from nodeagent.agent.operations.restore.obstacles import DirectoryChecks
from nodeagent.agent.operations.restore.swarm_objects import create_from_backup
from nodeagent.agent.operations.restore.volume_plan import (
    RestoreRequest,
    RestoreSubject,
    VolumePlanner,
    refuse_if_set_aside,
    too_large_error,
    undo_commands,
)
from nodeagent.agent.steps.disruption import swarm_local_data
from nodeagent.core import paths
from nodeagent.core.advice import Fix, Line, Say, advise
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import Exit, RefusedError, UsageError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import format_time
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService, data_name
from nodeagent.shared import jobs
from nodeagent.shared.backups import (
    backup_names,
    backup_volumes,
    contents,
    holds,
    restore_states,
)
from nodeagent.shared.backups.choice import (
    CLOCK_TOLERANCE_S,
    MAX_OPTIONS,
    Choice,
    left_out_lines,
    option_lines,
)
from nodeagent.shared.backups.storage import Storage, StoredBackups, repositories_named
from nodeagent.shared.disruption import data_objection
from nodeagent.shared.records.volume_records import Credentials, VolumeRestore, WantedVolume
from nodeagent.shared.reports import backup_list, restore_list
from nodeagent.shared.service_names import find_service
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locks import DataLock
from nodeagent.spec.spec import NodeSpec


def read_all(spec: NodeSpec, host: Host, request: RestoreRequest) -> StoredBackups:
    """Return all backups in the storage, or those of the requested name. It needs no quorum."""
    records = read_if_possible(spec, host)
    grant = schedule.read_grant(host.files)
    credentials = Credentials(records.credentials or (grant.credentials if grant else {}))
    opened = repositories.open_storage(spec, host, credentials)
    stored = opened.read_cluster(is_complete=not request.name)
    names = repositories_named(stored) | records.repository_names
    if not request.name:
        return opened.read_volumes(stored, names)
    if request.name.startswith("/"):
        stored = replace(stored, cluster=())
        return opened.read_volumes(stored, names, [request.name], records.aliases_on)
    stored = opened.read_volumes(replace(stored, cluster=()), names)
    own = {request.name} | {
        each.name
        for repository in records.repositories
        for each in repository.volumes
        if request.name in each.services
    }
    volumes = [
        each
        for each in stored.volumes
        if each.volume in own
        or request.name in each.services
        or (request.kind in ("", "stack") and each.volume.startswith(f"{request.name}_"))
    ]
    if not volumes and request.kind in ("", "service"):  # the name may lack its stack's prefix
        suffix = f"_{request.name}"
        volumes = [e for e in stored.volumes if any(name.endswith(suffix) for name in e.services)]
    return replace(stored, volumes=volumes)


@frozen_dataclass
class RestorePlan:
    """What a request changes in the cluster as the planner has read it."""

    planner: VolumePlanner
    lines: Sequence[Line]  # describe it to the user
    question: str = ""  # "": it replaces no data, or only continues
    restores: Sequence[VolumeRestore] = ()  # to be recorded
    ended: Sequence[VolumeRestore] = ()  # earlier restores, which these replace
    begun: Sequence[VolumeRestore] = ()  # by an earlier run of the same command
    moves: Sequence[VolumeRestore] = ()  # those whose services get a pin
    remarks: Sequence[Line] = ()  # the last of the lines, which are repeated at the end

    @property
    def changes_nothing(self) -> bool:
        swarm = self.planner.swarm
        lacks_pins = any(placement.unpinned(move, swarm) for move in self.moves)
        return not (self.restores or self.ended or self.planner.missing or lacks_pins)

    def is_same_as(self, other: RestorePlan) -> bool:
        """Whether both plans do the same, although they were made at different times."""
        return self._essentials == other._essentials

    @property
    def _essentials(self) -> list[object]:
        restores = [
            (each.volumes, each.services, each.consul_id, each.source_id, each.forgets)
            for each in self.restores
        ]
        return [self.lines, restores, [each.id for each in self.ended if each.error]]


@frozen_dataclass
class RestoreOperation:
    """One restore request. `run` raises UsageError, RefusedError and HostError."""

    spec: NodeSpec
    host: Host
    tools: BackupTools
    request: RestoreRequest
    say: Say
    confirm: Callable[[str], None] = lambda _question: None  # raises RefusedError on "no"
    given_backup: contents.Backup | None = field(
        default=None, repr=False
    )  # the only source of objects
    _new_backups: originals.NewBackups | None = None

    def with_full_name(self) -> RestoreOperation:
        """Return the request with the stack's prefix, if a service's name lacks it.

        A service or a stack with the very name comes first, even if it is only in a backup.
        """
        request = self.request
        if request.kind not in ("", "service") or not self.spec.is_server:
            return self
        known = {each.name: each for each in self.host.engine.swarm_services()}
        if self._services_named(list(known.values()), request.name):
            return self
        for backup in self._backups():
            if self._services_named(list(backup.services.values()), request.name):
                return self
            known = {**backup.services, **known}
        service = find_service(request.name, list(known.values()))
        return replace(self, request=replace(request, name=service.name)) if service else self

    def run(self) -> None:
        if not self.spec.is_server:
            raise RefusedError("only a server can restore: run it on one")
        if self.request.kind in ("secret", "config", "network"):
            self._restore_object()
            return
        if self._is_backup_due():
            self.say("Backing up the volumes.")
            replace(self, _new_backups=originals.back_up(self.spec, self.host)).run()
            return
        plan = self._first_plan()
        for line in plan.lines:
            self.say(line)
        if self.request.is_plan:
            return
        if plan.changes_nothing:
            if plan.begun:
                self._finish(plan)
            return
        if plan.question:
            self.confirm(plan.question)
        # Before any task needs them. What cannot be had is tried again, and reported, at the end.
        images.fetch_for(self.spec, self.host, plan.planner.subject.services, self.say)
        with self._lock(plan).held(self.say) as lock:
            recorded = self._record(plan, lock)
            self._prepare_services(recorded, lock)
            self._finish(recorded)

    def download(self, output: IO[bytes]) -> int:
        """Write the backups that `run` would restore to a stream, and return the exit code."""
        storage, planner = self._storage, self._read_cluster()
        wanted = planner.wanted()
        if not wanted:
            listing = shell_command("nodeagent", "restore", self.request.directory)
            problem = f"{self.request.name} has no backed-up volume to download"
            raise RefusedError(f"{problem}. To see the volumes, run:", listing)
        choices = planner.choose_snapshots(wanted, self._read_backups_of(wanted, planner.records))
        download.send(self.request, choices, storage, self.say, output)
        return Exit.OK

    # -- Planning

    def _is_backup_due(self) -> bool:
        request = self.request
        if not request.is_backed_up_first or request.is_plan or self._new_backups:
            return False
        if not self.spec.backups.volumes.repository or self.spec.rehearsal:
            raise RefusedError("--backup-first needs a storage that this cluster can write to")
        restores = ClusterRecords.read(self.spec, self.host).restores
        return not any(r.is_running and r.command == request.whole_command for r in restores)

    def _read_cluster(self) -> VolumePlanner:
        swarm = SwarmListing.read(self.host)
        subject = self._find_subject(swarm)
        records = ClusterRecords.read(self.spec, self.host)
        return VolumePlanner(self.request, subject, records, swarm, self.host.clock.now())

    def _first_plan(self) -> RestorePlan:
        """Plan once no other command is changing the subject, unless that command is followed."""
        planner = self._read_cluster()
        if self.request.is_plan:
            return self._plan(planner)
        if planner.begun and (plan := self._plan(planner)).changes_nothing:
            return plan
        if self._lock(RestorePlan(planner, ())).wait_for_others(self.say):
            planner = self._read_cluster()
        return self._plan(planner)

    def _plan_again(self, confirmed: RestorePlan, lock: DataLock) -> RestorePlan:
        """Return the plan as made under the lock; the confirmation may have taken hours."""
        plan = self._plan(self._read_cluster())
        if not (plan.is_same_as(confirmed) and lock.claim.covers(self._lock(plan).claim)):
            raise locking.outdated_plan_error(self.request.whole_command)
        return plan

    def _lock(self, plan: RestorePlan) -> DataLock:
        planner, restores = plan.planner, [*plan.restores, *plan.begun]
        services = list(planner.subject.services)
        volumes = {name for each in services for name in backup_volumes.single_volumes(each)}
        volumes.update(planner.subject.volumes, *(each.names for each in restores))
        services += backup_volumes.users(planner.services, volumes)
        nodes = {name for each in restores for name in (each.node, each.source)}
        command = self.request.whole_command
        return locking.lock_for(self.spec, self.host, command, services, volumes, nodes)

    def _plan(self, planner: VolumePlanner) -> RestorePlan:
        if self.request.is_empty:
            return self._plan_empty_start(planner)
        if planner.begun and not self.request.is_plan:
            return self._plan_rest(planner)
        wanted = planner.wanted() if self.spec.backups.volumes.repository else []
        if not wanted and not planner.missing and not self.request.keep:
            raise RefusedError(self._why_nothing_to_restore())
        return self._plan_volumes(planner, wanted)

    def _plan_rest(self, planner: VolumePlanner) -> RestorePlan:
        """Plan whatever an earlier run of the same command has left undone."""
        running = [each for each in planner.begun if each.is_running]
        return RestorePlan(
            planner,
            ["This restore has already started, and is resumed."],
            ended=planner.superseded(running),
            begun=planner.begun,
            moves=list(filter(planner.leaves_node, running)),
        )

    def _plan_volumes(self, planner: VolumePlanner, wanted: Sequence[VolumeRestore]) -> RestorePlan:
        records, swarm = planner.records, planner.swarm
        choices = planner.choose(wanted, self._read_backups_of(wanted, records)) if wanted else []
        chosen = [each.restore for each in choices]
        remarks = originals.remarks(planner, chosen, self._new_backups)
        chosen = together.checked(planner, chosen)
        ended = planner.superseded(chosen)
        if not recording.fits_one_transaction(records, [*chosen, *ended]):
            raise too_large_error(self.request, chosen)
        self._check_replicas(chosen, swarm)
        for restore in chosen:
            placement.check_anonymous_volumes(restore, planner.locations)
        moves = list(filter(planner.leaves_node, chosen))
        for move in filter(lambda each: each.changes_node, moves):  # its services still run
            placement.check_admitted(move, swarm)
        lines, restores = list(self._describe(planner, choices)), []
        checks = DirectoryChecks(self.host, records, swarm, self.request.directory, self.request)
        for restore in chosen:
            lines += [] if restore.keeps_existing else checks.run(restore)
            obstacle = self._why_not_saved(planner, restore)
            lines += _describe_saving(restore, obstacle)
            for name in restore.abandons:
                lines.append(
                    f"{name} is given up, because its node is lost or down. It starts empty."
                )
            restores.append(replace(restore, source="", source_id="") if obstacle else restore)
        for move in moves:
            lines += placement.stack_file_lines(move, swarm)
        question = f"Restore {self.request.name} in cluster {self.spec.cluster}?" if chosen else ""
        return RestorePlan(
            planner, [*lines, *remarks], question, restores, ended, moves=moves, remarks=remarks
        )

    def _check_replicas(self, restores: Sequence[VolumeRestore], swarm: SwarmListing) -> None:
        """Refuse if a replica that is stopped for its restore could start next to another one."""
        targets = {restore.node for restore in restores}
        services = [
            service
            for restore in restores
            for service in jobs.services_to_hold(swarm, restore)
            if not backup_volumes.is_single(service) and not restore.is_awaited
            if {node.name for node in swarm.nodes_of(service)} - targets
        ]
        found = swarm_local_data(self.spec, self.host, swarm.nodes, services) if services else ()
        local_data = [each for each in found if not each.is_stopped]
        if objection := data_objection(
            [each for each in local_data if each.node in targets], local_data
        ):
            raise RefusedError(objection.describe("Then run this again: a restore replaces tasks."))

    def _describe(self, planner: VolumePlanner, choices: Sequence[Choice]) -> Iterator[Line]:
        backup, missing = planner.subject.backup, planner.missing
        if backup and missing:
            taken_at = format_time(backup.manifest.taken_at)
            yield f"This creates {', '.join(missing)}, from the backup of {taken_at}."
        restores = [each.restore for each in choices]
        if not restores:
            return
        is_kept = all(restore.keeps_existing for restore in restores)
        yield f"This restores{', unless their nodes still have them' if is_kept else ''}:"
        yield from restore_list.plan_lines(restores)
        yield from left_out_lines(choices)
        for each in choices:
            yield from option_lines(each.skipped, self.request.command)
        if running := sorted({name for each in restores for name in each.services} - set(missing)):
            yield f"Once all is downloaded, the tasks of {', '.join(running)} are replaced."

    def _why_not_saved(self, planner: VolumePlanner, restore: VolumeRestore) -> str:
        if not restore.source:
            return ""
        if self.spec.rehearsal:
            return "a rehearsal writes nothing"
        return planner.why_not_saved(restore)

    def _plan_empty_start(self, planner: VolumePlanner) -> RestorePlan:
        """Plan to end the restores that the services wait for (--empty). No volume is changed."""
        records, subject = planner.records, planner.subject
        names = {service.name for service in subject.services}
        volumes = {*subject.volumes}
        for _, lost in records.lost_volumes():
            if any(backup_volumes.mounts(service, lost.name) for service in subject.services):
                volumes.add(lost.name)
        own = [
            each
            for each in records.restores
            if each.state != "ended" and (names & set(each.services) or volumes & set(each.names))
        ]
        for each in own:
            refuse_if_set_aside(each, records, self.request.directory)
        names |= {name for each in own for name in each.services}
        volumes |= {name for each in own for name in each.names}
        locations = records.locations(planner.swarm)
        recorded = {name for each in subject.services for name in locations.volumes_of(each)}
        unreachable = [
            name
            for name in recorded | volumes
            if locations.is_unreachable(name) or locations.is_deleted(name)
        ]
        volumes.update(unreachable)
        if not (own or planner.missing or volumes or any(map(holds.is_held, subject.services))):
            return RestorePlan(planner, [f"{self.request.name} is not waiting for any volume."])
        starting = ", ".join(sorted(names)) or "a service"
        lines = [
            *self._describe(planner, ()),
            f"This lets {starting} start without a restore. The backups stay in the storage.",
        ]
        given_up = VolumeRestore(
            backup_volumes.new_id(planner.now),
            planner.now,
            tuple(WantedVolume(name, {}) for name in sorted(volumes)),
            tuple(sorted(names)),
            state="ended",
            replaces=tuple(sorted({repository.name for repository, _ in records.lost_volumes()})),
            forgets=tuple(sorted(unreachable)),
        )
        ended = [restore_states.superseded(each, "it was given up") for each in own]
        return RestorePlan(planner, lines, f"Start {starting} without the data?", [given_up], ended)

    # -- Carrying a plan out

    def _record(self, confirmed: RestorePlan, lock: DataLock) -> RestorePlan:
        """Plan again and record that plan, which is returned.

        Only --empty can need several transactions. Each of its records is valid without the others.
        """
        for _ in range(recording.MAX_ATTEMPTS):
            plan = self._plan_again(confirmed, lock)
            found = recording.transactions(plan.planner.records, [*plan.restores, *plan.ended])
            if all(lock.transact(*ops) for ops in found):
                return plan
        raise locking.outdated_plan_error(self.request.whole_command)

    def _prepare_services(self, plan: RestorePlan, lock: DataLock) -> None:
        """Create the missing services, and pin those whose volumes go to another node."""
        restores = [*plan.restores, *plan.begun]
        held = {name for each in restores if each.state != "ended" for name in each.services}
        lock.confirm()
        self._create_services(plan.planner.subject, plan.planner.missing, held)
        for move in plan.moves:
            placement.pin_services(self.spec, self.host, move)

    def _finish(self, plan: RestorePlan) -> None:
        """Wait until the volumes are in place and the services are up."""
        if self.request.is_empty:
            names = plan.restores[0].services
            waiting.until_released(self.host, names)
            self.say(f"Nothing holds {', '.join(names) or 'a service'} any more.")
            self._wait_until_up((), names)
            waiting.say_if_stacks_are_down(self.host, names, self.request.directory, self.say)
            return
        restores, created = [*plan.restores, *plan.begun], plan.planner.missing
        finished = waiting.until_finished(self.spec, self.host, restores, self.say)
        records, swarm = ClusterRecords.read(self.spec, self.host), SwarmListing.read(self.host)
        planner = replace(plan.planner, records=records, swarm=swarm)
        for each in finished:
            if each.saved and not each.error:
                self.say(f"To undo the restore on {each.node}:")
                for command in undo_commands(each, planner):
                    self.say(Fix(shell_command(*command)))
        waiting.raise_failures(finished, self.request)
        self._wait_until_up(finished, created)
        restored = {*created, *(name for each in finished for name in each.services)}
        waiting.say_if_stacks_are_down(self.host, restored, self.request.directory, self.say)
        for line in plan.remarks:
            self.say(line)

    def _wait_until_up(self, restores: Sequence[VolumeRestore], others: Sequence[str]) -> None:
        names = {*others, *(name for each in restores for name in each.services)}
        services = [each for each in self.host.engine.swarm_services() if each.name in names]
        missing = images.fetch_for(self.spec, self.host, services, self.say)
        waiting.until_up(self.host, restores, others, self.request.directory, self.say, missing)

    def _restore_object(self) -> None:
        request = self.request
        kind, name, new_name = request.kind, request.name, request.new_name or request.name
        if new_name in contents.index_by_name(self.tools.swarm_contents(), kind):
            raise RefusedError(
                f"the Swarm has a {kind} {new_name}: remove it first, if it is to be replaced, or "
                "give the restored one another name with --as"
            )
        backup = next(
            (each for each in self._backups() if name in each.objects_by_name(kind)), None
        )
        if backup is None:
            raise RefusedError(self._why_not_found())
        taken_at = format_time(backup.manifest.taken_at)
        self.say(f"This creates the {kind} {new_name}, from the backup of {taken_at}.")
        if not request.is_plan:
            create_from_backup(kind, name, backup, self.tools, self.say, new_name=request.new_name)

    def _create_services(
        self, subject: RestoreSubject, names: Sequence[str], held: set[str]
    ) -> None:
        if subject.backup is None:
            return
        for name in names:
            service = subject.backup.services[name]
            create_from_backup(
                "service", name, subject.backup, self.tools, self.say, is_held=name in held
            )
            if name not in held and not self.spec.backups.volumes.repository:
                for line in backup_list.describe_volumes(subject.backup, [service.data]):
                    self.say(line)

    # -- Resolving the request

    def _find_subject(self, swarm: SwarmListing) -> RestoreSubject:
        request = self.request
        if request.kind == "volume":
            return self._find_volume(swarm)
        if request.new_name:
            return self._find_renamed(swarm)
        if request.kind != "stack" and request.name in swarm.by_name:
            return RestoreSubject([swarm.by_name[request.name]])
        present = self._services_named(swarm.services, request.name)
        # A new stack is in no backup, and it is not worth downloading all backups to find that out.
        is_local = bool(present) and not request.selection.at
        for backup in self._local_backups() if is_local else self._backups():
            if saved := self._services_named(list(backup.services.values()), request.name):
                missing = [each for each in saved if each.name not in swarm.by_name]
                return RestoreSubject([*present, *missing], backup)
        if not present:
            commands = self._with_full_names(swarm.by_name) if request.kind != "stack" else []
            suggestion = ["Or did you mean:", *commands] if commands else []
            raise RefusedError([self._why_not_found(), *suggestion])
        return RestoreSubject(present)

    def _services_named(self, services: Sequence[SwarmService], name: str) -> list[SwarmService]:
        """Return the service with this name, or else the services of the stack with this name."""
        kind, services = self.request.kind, [each for each in services if not each.is_one_off]
        named = [each for each in services if each.name == name and kind != "stack"]
        return named or [each for each in services if each.stack == name and kind != "service"]

    def _find_volume(self, swarm: SwarmListing) -> RestoreSubject:
        request = self.request
        name = data_name(request.new_name or request.name)
        users = backup_volumes.users(swarm.by_name, [name])
        if request.is_empty and not self.spec.backups.volumes.repository:
            return RestoreSubject(users, volumes=[name])
        if not self.spec.backups.volumes.repository:
            raise RefusedError(self._why_nothing_to_restore())
        self._refuse_short_volume_name(swarm)
        if request.new_name:
            return RestoreSubject(users, volumes=[name], former_names={name: request.name})
        if users:
            return RestoreSubject(users, volumes=[name])
        # Root on a node wrote these names, so paths are not accepted.
        last = [each for each in self._all_volumes.volumes if each.volume == name][-1:]
        others = [other for each in last for other in each.stored_with if "/" not in other]
        unused = [other for other in others if not backup_volumes.users(swarm.by_name, [other])]
        return RestoreSubject(volumes=[name, *unused])

    def _refuse_short_volume_name(self, swarm: SwarmListing) -> None:
        """Raise RefusedError if the name lacks the prefix that its stack has given to a volume."""
        name = self.request.name
        if backup_volumes.users(swarm.by_name, [name]):
            return
        known = {each.volume for each in self._all_volumes.volumes}
        known.update(ClusterRecords.read(self.spec, self.host).locations(swarm).volumes)
        if name not in known and (commands := self._with_full_names(known)):
            raise RefusedError([f"there is no volume {name}. Did you mean:", *commands])

    def _with_full_names(self, names: Iterable[str]) -> list[Line]:
        """Return the command for each of these names that is the requested one, with a stack's."""
        request = self.request
        found = sorted(name for name in names if name.endswith(f"_{request.name}"))[:MAX_OPTIONS]
        commands = [replace(request, name=name).whole_command for name in found]
        plan = ["--plan"] if request.is_plan else []
        return [Fix(shell_command(*command, *plan)) for command in commands]

    def _find_renamed(self, swarm: SwarmListing) -> RestoreSubject:
        """Resolve --as: match a service's volumes by mount target, and a stack's by name."""
        old, new = self.request.name, self.request.new_name
        users = self._services_named(swarm.services, new)
        if self.request.kind != "stack" and new in swarm.by_name:
            saved = (each.services[old] for each in self._backups() if old in each.services)
            former = swarm.by_name.get(old) or next(saved, None)
            if former is None:
                raise RefusedError(self._why_not_found())
            sources = {
                mount.target: mount.data_name for mount in backup_volumes.backed_up_mounts(former)
            }
            names = {
                mount.data_name: sources[mount.target]
                for mount in backup_volumes.backed_up_mounts(users[0])
                if mount.target in sources
            }
        else:
            stored = {each.volume for each in self._all_volumes.volumes}
            if (
                not self.request.selection.at
            ):  # one that has no backup must not be left out silently
                locations = ClusterRecords.read(self.spec, self.host).locations(swarm)
                stored.update(name for name in locations.volumes if locations.nodes_with_copy(name))
            of_stack = [name for name in stored if name.startswith(f"{old}_")]
            names = {f"{new}{name.removeprefix(old)}": name for name in of_stack}
        if not names:
            raise UsageError(
                f"--as {new} has to name a stack, or a service that exists and has volumes at the "
                f"same targets as {old}; for one volume, write volume/NAME"
            )
        return RestoreSubject(users, volumes=sorted(names), former_names=names)

    def _why_not_found(self) -> Line:
        request = self.request
        time = f" up to {request.selection.at}" if request.selection.at else ""
        return advise(
            f"no backup{time} has a {request.kind or 'service or stack'} {request.name}; other "
            f"things are written KIND/NAME, such as volume/{request.name}. To see the volumes, "
            f"run:",
            shell_command("nodeagent", "restore", request.directory),
        )

    def _why_nothing_to_restore(self) -> str:
        name = self.request.name
        if self.request.kind == "volume" or not self.spec.backups.volumes.repository:
            lack = "the spec has no backups.volumes.repository to restore volumes from"
        else:
            lack = "it has no volumes that are backed up"
        if self.request.kind == "volume":
            return lack
        return f"the Swarm has {name}, and {lack}: remove it first, if it is to be replaced"

    # -- Reading backups

    @cached_property
    def _storage(self) -> Storage:
        self.say("Reading the storage.")
        return repositories.open_storage(self.spec, self.host)

    @cached_property
    def _cluster_backups(self) -> StoredBackups:
        return self._storage.read_cluster(is_complete=False)

    @cached_property
    def _all_volumes(self) -> StoredBackups:
        return self._read_backups_of(None, ClusterRecords.read(self.spec, self.host))

    def _read_backups_of(
        self, wanted: Sequence[VolumeRestore] | None, records: ClusterRecords
    ) -> StoredBackups:
        volumes = {volume.stored_name for each in wanted or () for volume in each.volumes}
        stored = replace(self._cluster_backups, problems=())
        names = repositories_named(stored) | records.repository_names
        names |= {source.partition(":")[0] for source in self.request.selection.sources}
        return self._storage.read_volumes(stored, names, volumes, records.aliases_on)

    def _backups(self) -> Iterator[contents.Backup]:
        """Yield the cluster backups that can be decrypted, best first.

        The best is the newest up to --at. Without --at, this node's own copies come first, because
        they need no storage. With an exact time, such as that of a volume's snapshot, later backups
        come last.
        """
        if self.given_backup is not None:
            yield self.given_backup
            return
        selection = self.request.selection
        end = selection.end if selection.at else self.host.clock.now() + CLOCK_TOLERANCE_S
        local = backup_names.backup_names(self.host.files.names(paths.BACKUPS))
        if not selection.at:
            yield from self._local_backups()
        stored = self._cluster_backups.cluster if self.spec.backups.volumes.repository else ()
        names = backup_names.backup_names({each.name for each in stored} - set(local))
        names = backup_names.backup_names({*names, *local}) if selection.at else names
        yield from self._decrypted([name for name in names[::-1] if _time_of(name) <= end])
        if selection.is_exact:
            yield from self._decrypted([name for name in names if _time_of(name) > end])

    def _local_backups(self) -> Iterator[contents.Backup]:
        """Yield the backups on this node, newest first, except those dated in the future."""
        end = self.host.clock.now() + CLOCK_TOLERANCE_S
        local = backup_names.backup_names(self.host.files.names(paths.BACKUPS))
        return self._decrypted([name for name in local[::-1] if _time_of(name) <= end])

    def _decrypted(self, names: Sequence[str]) -> Iterator[contents.Backup]:
        """Decrypt and yield these backups, except those of another cluster, such as a rehearsal."""
        key = contents.encryption_key(load_node_secrets(self.spec, self.host), self.host.pki)
        for name in names:
            with contextlib.suppress(RefusedError):
                if self.host.files.exists(paths.BACKUPS / name):
                    yield contents.read(self.tools, paths.BACKUPS / name, key)
                    continue
                stored = next(each for each in self._cluster_backups.cluster if each.name == name)
                with self._storage.downloaded(stored) as path:
                    backup = contents.read(self.tools, path, key)
                if self._is_own(backup):
                    yield backup

    def _is_own(self, backup: contents.Backup) -> bool:
        records, manifest = ClusterRecords.read(self.spec, self.host), backup.manifest
        if records.restored and manifest.taken_at <= records.restored.taken_at:
            return True
        return manifest.lineage in (records.lineage(self.host), *self.request.selection.sources)


def _describe_saving(restore: VolumeRestore, obstacle: str) -> list[str]:
    """Return the lines that say whether the current data is backed up first."""
    subject = f"What {restore.source} has in {' and '.join(restore.names)} now"
    if obstacle:
        return [
            one_line(f"{subject} CANNOT be backed up first, because {obstacle}."),
            "It is kept on that node, but no command can undo this restore.",
        ]
    if restore.source:
        return [f"{subject} is backed up first, so that you can undo this."]
    return []


def _time_of(name: str) -> float:
    return backup_names.taken_at(name) or 0.0

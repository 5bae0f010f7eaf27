"""Plans a volume restore in a running cluster: which volumes, which snapshots, and which nodes.

Planning has no side effects. If a request is ambiguous, it raises RefusedError with a command for
each possible plan.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer.restore_coordinator import allowed_nodes
from nodeagent.agent.features.volumes.transfer.restore_events import save_result, why_not_returned
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import exact_time
from nodeagent.machine.swarm.services import Mount, SwarmService
from nodeagent.shared.backups import backup_volumes, choice, holds, restore_advice, restore_states
from nodeagent.shared.backups.contents import Backup
from nodeagent.shared.backups.storage import StoredBackups
from nodeagent.shared.records.update_records import OLDEST_RELEASE
from nodeagent.shared.records.volume_records import (
    MIN_FORMAT,
    Location,
    VolumeBackup,
    VolumeRestore,
    WantedVolume,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import companions, pins
from nodeagent.shared.volumes.locations import Locations


@frozen_dataclass
class RestoreRequest:
    """The arguments of a `nodeagent restore` with a name; "" for each that is not given."""

    kind: str  # service | stack | volume | secret | config | network; "": a service or a stack
    name: str
    directory: str  # the cluster directory's name, for the commands in messages
    selection: choice.Selection = choice.Selection()
    node: str = ""
    new_name: str = ""  # --as
    keep: tuple[str, ...] = ()  # volumes that are left as they are
    is_empty: bool = False  # --empty: no volume is restored
    is_plan: bool = False
    is_backed_up_first: bool = False  # --backup-first
    download: str = ""  # the user's directory
    path: str = ""  # to download, relative to the volume

    @property
    def command(self) -> list[str]:
        """The command line as it was typed, without --at and --from."""
        what = "/".join(filter(None, (self.kind, self.name)))
        words = ["nodeagent", "restore", self.directory, what]
        options = [("--as", self.new_name), ("--node", self.node)]
        options += [("--download", self.download), ("--path", self.path)]
        for option, value in [*options, *(("--keep", each) for each in self.keep)]:
            words += [option, value] if value else []
        return words

    @property
    def whole_command(self) -> tuple[str, ...]:
        flags = ["--empty"] * self.is_empty + ["--backup-first"] * self.is_backed_up_first
        return (*self.command, *self.selection.words, *flags)

    def part_for(self, restore: VolumeRestore) -> RestoreRequest:
        """Return the request for only one of the restores that this request consists of."""
        if restore.services and not self.new_name:
            return replace(self, kind="", name=restore.services[0])
        volume = restore.volumes[0]
        new_name = volume.name if volume.former_name else ""
        return replace(self, kind="volume", name=volume.stored_name, new_name=new_name)


@frozen_dataclass
class RestoreSubject:
    """The services and volumes that a restore request refers to."""

    services: Sequence[SwarmService] = ()  # the services that receive the data
    backup: Backup | None = None  # contains those services that the Swarm lacks
    volumes: Sequence[str] = ()  # only volumes that were requested by name
    former_names: Mapping[str, str] = field(default_factory=dict)  # for --as, by new name


@frozen_dataclass
class VolumePlanner:
    """Plans one request against the current state of the cluster."""

    request: RestoreRequest
    subject: RestoreSubject
    records: ClusterRecords
    swarm: SwarmListing
    now: float

    @property
    def services(self) -> dict[str, SwarmService]:
        return {service.name: service for service in self.subject.services} | self.swarm.by_name

    @property
    def missing(self) -> list[str]:
        """The services that have to be created from the cluster backup."""
        return [each.name for each in self.subject.services if each.name not in self.swarm.by_name]

    @property
    def begun(self) -> list[VolumeRestore]:
        """The restores that the same command has recorded, if some still run, on live nodes."""
        own = [each for each in self.records.restores if each.command == self.request.whole_command]
        running = [each for each in own if each.is_running]
        if not running or any(each.node not in self.records.nodes for each in running):
            return []
        return [each for each in own if each.at >= running[0].at]

    @cached_property
    def locations(self) -> Locations:
        return self.records.locations(self.swarm)

    # -- Volumes

    def wanted(self) -> list[VolumeRestore]:
        """Return a restore, without snapshots yet, for each node on which the subject has data.

        A volume is restored together with the other volumes of every service that writes to it.
        """
        subjects = {service.name for service in (*self.subject.services, *self._lost_companions())}
        places = [
            place for service in self.services.values() for place in self._restores_by_node(service)
        ]
        bound = [
            replace(each, volumes=self._volumes_restored_together(each, subjects))
            for each in places
        ]
        found = [each for each in backup_volumes.merged(bound) if subjects & set(each.services)]
        if named := self.subject.volumes:
            found = self._with_named_volumes(found, named)
        restores = []
        for restore in found:
            readers = [
                place.services[0]
                for place in places
                if place.repository == restore.repository and set(place.names) & set(restore.names)
            ]
            volumes = tuple(filter(self._is_requested, map(self._renamed, restore.volumes)))
            services = tuple(sorted({*restore.services, *readers}))
            restores += [replace(restore, volumes=volumes, services=services)] if volumes else []
        return restores

    def _lost_companions(self) -> list[SwarmService]:
        """Return the services that have to follow the subject to --node from an unreachable one."""
        if not self.request.node or self.request.new_name:
            return []
        locations, present = self.locations, self.swarm.by_name
        services = [each for each in self.subject.services if each.name in present]
        found = companions.with_companions(locations, services)
        return [e for e in found if any(map(locations.is_unreachable, locations.volumes_of(e)))]

    def _volumes_restored_together(
        self, place: VolumeRestore, subjects: set[str]
    ) -> tuple[WantedVolume, ...]:
        """Return the volumes that must be restored together; all of them if the task moves."""
        if place.services[0] in subjects and not self.subject.volumes:
            return place.volumes
        return tuple(
            volume
            for volume in place.volumes
            if self.request.node or not Mount(volume.mount).is_read_only
        )

    def _with_named_volumes(
        self, found: Sequence[VolumeRestore], names: Sequence[str]
    ) -> list[VolumeRestore]:
        """Return the restores of these volumes, including volumes that no service writes to."""
        found = [each for each in found if set(each.names) & set(names)]
        if self.request.kind == "volume" and len(found) > 1:
            found = self._select_intended(found)
        others = set(names) - {name for restore in found for name in restore.names}
        volumes = tuple(WantedVolume(name, {"Source": name}) for name in sorted(others))
        if volumes and self.request.kind == "volume":
            return [*found, self._without_service(volumes)]
        return [*found, *(self._without_service((each,)) for each in volumes)]

    def _without_service(self, volumes: tuple[WantedVolume, ...]) -> VolumeRestore:
        restore = VolumeRestore("", self.now, volumes, ())
        for repository, node in self._home(self.locations.location_of(volumes[0].name)).items():
            return replace(restore, repository=repository, node=node)
        return restore

    def _home(self, location: Location | None) -> dict[str, str]:
        """Return a location as {repository: node}; the node is "" if it is not live."""
        if location is None:
            return {}
        if self.locations.is_lost(location):
            return {location.repository: ""}
        node = location.node
        return {self.records.repository_of(node): node if node in self.records.nodes else ""}

    def _select_intended(self, found: Sequence[VolumeRestore]) -> list[VolumeRestore]:
        """Return the intended restore if several nodes have a volume of that name, or refuse."""
        nodes = {self.request.node, *map(_node_of, self._whole_sources)}
        meant = [each for each in found if _node_of(each.repository) in nodes - {""}]
        if len(meant) == 1:
            return meant
        options = [
            choice.Option(
                f"that of {' and '.join(each.services)} on {_node_of(each.repository)}",
                replace(self.request.selection, sources=(_node_of(each.repository),)),
            )
            for each in found
        ]
        reason = f"several nodes have a volume {self.request.name}"
        raise RefusedError(choice.refusal([reason], options, self.request.command))

    def _renamed(self, volume: WantedVolume) -> WantedVolume:
        return replace(volume, former_name=self.subject.former_names.get(volume.name, ""))

    def _is_requested(self, volume: WantedVolume) -> bool:
        if self.subject.former_names and not volume.former_name:
            return False
        return not {volume.name, volume.stored_name} & set(self.request.keep)

    @property
    def _whole_sources(self) -> list[str]:
        return [each.lower() for each in self.request.selection.sources if ":" not in each]

    def _restores_by_node(self, service: SwarmService) -> Iterator[VolumeRestore]:
        """Yield a restore of the service's volumes for each node that last had them."""
        for repository, node in self._homes_to_restore(service).items():
            known = backup_volumes.active_names(self.records.repositories, repository)
            shared = self.records.shared_storage(node or _node_of(repository))
            volumes = backup_volumes.of_service(service, {*known, *self.subject.volumes}, shared)
            yield VolumeRestore("", self.now, volumes, (service.name,), repository, node)

    def _homes_to_restore(self, service: SwarmService) -> dict[str, str]:
        """Return {repository: node} for the copies of a service's data that the request covers.

        If the service waits for lost copies, its other copies are restored only with --at.
        """
        awaited = [
            each
            for each in self.records.restores
            if each.is_unfinished and each.is_awaited and service.name in each.services
        ]
        homes = {each.repository: each.node for each in awaited}
        if backup_volumes.is_single(service):
            homes = homes or self._present_homes(service)
            return dict(list(homes.items())[:1]) or {"": ""}
        if not homes or self.request.selection.at:
            present = self._present_homes(service)
            others = {name: node for name, node in present.items() if node not in homes.values()}
            homes = others | homes
        is_subject = any(each.name == service.name for each in self.subject.services)
        if is_subject and self.request.kind != "stack":
            return self._named_home(homes) or homes
        return homes

    def _present_homes(self, service: SwarmService) -> dict[str, str]:
        """Return {repository: node} for a service's data; the node is "" if it is not live."""
        if recorded := self._home(self.locations.location_of_service(service)):
            return recorded
        names = [node.name for node in self.swarm.nodes_of(service)]
        repositories = [self.records.repository_of(name) for name in names]
        if not names and self.subject.backup and service.name not in self.swarm.by_name:
            nodes = self.subject.backup.manifest.nodes
            repositories = [
                each.repository for each in nodes if service.name in each.services_with_data
            ]
        if not repositories:
            known = self.records.repositories
            live = {node.repository for node in self.records.nodes.values()}
            repositories = backup_volumes.last_repositories(service, known, live)
        return {name: _node_of(name) if self.records.is_live(name) else "" for name in repositories}

    def _named_home(self, homes: Mapping[str, str]) -> dict[str, str]:
        """Return {repository: node} for the service's node that --from or --node selects."""
        if sources := self._whole_sources:
            source = sources[-1]
            own = [name for name in homes if source in (name, _node_of(name))]
            repository = own[0] if own else self.records.repository_of(source) or source
            return {repository: homes.get(repository, "")}
        if not self.request.node:
            return {}
        own = [name for name, node in homes.items() if node == self.request.node]
        without_node = [name for name, node in homes.items() if not node]
        if not own and len(without_node) == 1:
            own = without_node
        return {(own or [self.records.repository_of(self.request.node)])[0]: self.request.node}

    # -- Snapshots and target nodes

    def choose_snapshots(
        self, wanted: Sequence[VolumeRestore], stored: StoredBackups
    ) -> list[choice.Choice]:
        """Return the restores with their snapshots; raises RefusedError if that is ambiguous."""
        request = self.request
        choice.check_sources(stored, request.selection)
        stored = replace(stored, cluster=(), volumes=list(self._offered(stored.volumes)))
        own = self.records.repository_names | {each.repository for each in wanted}
        recorded = [name for each in wanted for name in each.names if self.recorded_node(name)]
        identities = {name: at.identity for name, at in self.locations.history.volumes.items()}
        chooser = choice.Chooser(stored, request.selection, self.now, own, self.services)
        chooser = replace(
            chooser, recorded=recorded, identities=identities, required=self.subject.volumes
        )
        choices = _without_unsaved_binds(chooser, list(map(chooser.choose, wanted)))
        for each in choices:
            if each.missing:
                shown = _without_target(each) if request.download else each
                raise RefusedError(choice.missing_text(shown, request.selection, request.command))
        if reasons := [ambiguity.reason for each in choices for ambiguity in each.ambiguities]:
            raise RefusedError(choice.refusal(reasons, chooser.options(choices), request.command))
        return list(map(_without_target, choices)) if request.download else choices

    def choose(self, wanted: Sequence[VolumeRestore], stored: StoredBackups) -> list[choice.Choice]:
        """Return the restores with their snapshots and target nodes, ready to be recorded."""
        choices = self.choose_snapshots(wanted, stored)
        placed = [self._with_followers(self._with_node(each)) for each in choices]
        targets = [(each.node, name) for each in placed for name in each.names]
        if len(set(targets)) < len(targets):
            raise RefusedError(
                "one node would get two volumes of the same name: leave out --node, or restore "
                "one service at a time"
            )
        return [
            replace(each, restore=self._with_hold_details(restore, placed))
            for each, restore in zip(choices, placed, strict=True)
        ]

    def _offered(self, backups: Sequence[VolumeBackup]) -> Iterator[VolumeBackup]:
        """For a deleted volume, leave out the other volumes that had its name on its node.

        An earlier one can be selected with --at, and its successor only with an exact time.
        """
        selection = self.request.selection
        stored = set(map(choice.directory_of, backups))
        for backup in backups:
            deleted = self.locations.deleted_volumes.get(backup.volume)
            if deleted is None or backup.node != deleted.node or not backup.created:
                is_offered = True
            elif choice.is_created_after(backup, deleted.identity):
                is_offered = selection.is_exact and backup.taken_at == selection.end
            else:
                has_backup = (backup.volume, backup.node, deleted.identity) in stored
                is_meant = has_backup and not selection.at
                is_offered = backup.created == deleted.identity or not is_meant
            if is_offered:
                yield backup

    def recorded_node(self, volume: str) -> str:
        location = self.locations.location_of(volume)
        return location.node if location else ""

    def _with_node(self, chosen: choice.Choice) -> VolumeRestore:
        """Add the target node, and the node whose live copy is saved first; raises RefusedError."""
        restore, live = chosen.restore, self.records.nodes
        origin = chosen.backups[0].node
        preferred = (name for name in self._preferred_nodes(restore, origin) if name in live)
        node = self.request.node or next(preferred, "")
        if node not in live:
            raise self._not_live_error(restore, node or origin)
        source = node  # a service with several tasks has a live copy on each of its nodes
        if restore.node in live and _are_single(self._services_of(restore)):
            source = restore.node
        refuse_too_old(self.records, node, source)
        return replace(restore, node=node, consul_id=live[node].consul_id, source=source)

    def _preferred_nodes(self, restore: VolumeRestore, origin: str) -> Iterator[str]:
        """Yield the targets for a restore without --node, the best first; they may not be live.

        `origin` is the node on which the backup was taken.
        """
        services = self._services_of(restore)
        suitable = pins.suitable_nodes(services, self.swarm.nodes)
        recorded = self.recorded_node(restore.names[0]) if _are_single(services) else ""
        is_origin_named = self._whole_sources and not self.request.new_name
        if is_origin_named and origin in suitable and not (recorded or self._superseded(restore)):
            yield origin
        yield restore.node
        yield recorded
        if origin in suitable:
            yield origin
        if len(suitable) == 1:
            yield suitable[0]
        yield origin

    def _not_live_error(self, restore: VolumeRestore, node: str) -> RefusedError:
        suitable = pins.suitable_nodes(self._services_of(restore), self.swarm.nodes)
        live = self.records.nodes
        names = [name for name in suitable if name in live] or sorted(live)
        command = [*replace(self.request, node="").command, *self.request.selection.words]
        lines: list[Line] = [f"{node} is not a live node that backs up volumes. Choose another:"]
        lines += [Fix(f"{' '.join(command)} --node {name}") for name in names[: choice.MAX_OPTIONS]]
        return RefusedError(lines)

    def _services_of(self, restore: VolumeRestore) -> list[SwarmService]:
        return [self.services[name] for name in restore.services]

    def why_not_saved(self, restore: VolumeRestore) -> str:
        """Return why the source cannot back up its current data; "" if that is expected to work."""
        source = self.records.nodes[restore.source]
        if source.report.error:
            return f"the backups of {restore.source} fail: {source.report.error}"
        own = [each for each in self.records.restores if set(each.names) & set(restore.names)]
        if own and own[-1].is_save_error and own[-1].source == restore.source:
            return f"the last attempt has failed {own[-1].error}"
        return ""

    # -- Holds, and earlier restores

    def _with_followers(self, restore: VolumeRestore) -> VolumeRestore:
        """Add the services without volumes of their own that have to change nodes with these."""
        if not self.leaves_node(restore):
            return restore
        found = companions.with_companions(self.locations, self._services_of(restore))
        names = [each.name for each in found if not self.locations.volumes_of(each)]
        return replace(restore, services=tuple(dict.fromkeys([*restore.services, *names])))

    def _with_hold_details(
        self, restore: VolumeRestore, batch: Sequence[VolumeRestore]
    ) -> VolumeRestore:
        """Add the fields that the servers need to hold the restore's services, and no others."""
        request = self.request
        services = [each for each in self._services_of(restore) if self._needs_hold(each, restore)]
        unfinished = [each for each in self._superseded(restore) if each.is_unfinished]
        is_new = any(service.name not in self.swarm.by_name for service in services)
        is_held = any(map(holds.is_held, services)) and not self._is_restored_already(services)
        has_options = request.selection != choice.Selection() or request.node or request.new_name
        is_kept = is_new and not has_options
        source = restore.source if self._has_data_to_save(restore) and not is_kept else ""
        return replace(
            restore,
            id=backup_volumes.new_id(self.now, restore.node, restore.names),
            services=tuple(service.name for service in services),
            state="downloading",
            batch=backup_volumes.new_id(self.now, sorted(each.names for each in batch)),
            is_awaited=is_new or is_held or any(each.is_awaited for each in unfinished),
            keeps_existing=is_kept,
            other_nodes={each.name: self._other_nodes(each, restore) for each in services},
            replaces=self._lost_repositories(restore, services, unfinished),
            source=source,
            source_id=self.records.nodes[source].consul_id if source else "",
            command=request.whole_command,
        )

    def _needs_hold(self, service: SwarmService, restore: VolumeRestore) -> bool:
        """A running service that cannot run on the target node would only be stopped by a hold."""
        can_run_there = restore.node in pins.suitable_nodes([service], self.swarm.nodes)
        return can_run_there or not self.swarm.running_tasks(service) or self.leaves_node(restore)

    def _lost_repositories(
        self,
        restore: VolumeRestore,
        services: Sequence[SwarmService],
        unfinished: Sequence[VolumeRestore],
    ) -> tuple[str, ...]:
        """Return a restore's `replaces`, including those of the restores that it takes over."""
        lost = {repository.name for repository, _ in self.records.lost_volumes()}
        for earlier in unfinished:
            lost.update(earlier.replaces)
        if not _are_single(services):
            nodes = {restore.node, _node_of(restore.repository)}
            lost = {name for name in lost if _node_of(name) in nodes}
        return tuple(sorted(lost))

    def _has_data_to_save(self, restore: VolumeRestore) -> bool:
        """Whether the source has data. A lost node's replacement has none, except a stray copy."""
        node = self.swarm.ready_node(restore.source)
        reported = self.locations.reported_volumes(node) if node else None
        if reported is None or not all(map(self.locations.is_unreachable, restore.names)):
            return True
        return any(name in reported or name.startswith("/") for name in restore.names)

    def leaves_node(self, restore: VolumeRestore) -> bool:
        """Whether the restore takes its volumes away from another node, live or only recorded."""
        recorded = {self.recorded_node(name) for name in restore.names} - {"", restore.node}
        return restore.changes_node or bool(recorded)

    def _is_restored_already(self, services: Sequence[SwarmService]) -> bool:
        names = {service.name for service in services}
        return any(names & set(each.services) for each in self.records.restores)

    def _other_nodes(self, service: SwarmService, restore: VolumeRestore) -> tuple[str, ...]:
        """Return the nodes on which a service may keep running while the snapshots download."""
        if restore.changes_node:
            return tuple(node.id for node in self.swarm.nodes if node.name == restore.source)
        own = [each for each in self.records.restores if service.name in each.services]
        if holding := [each for each in own if each.holds_services]:
            return tuple(sorted(allowed_nodes(service, holding, self.swarm, self.records)))
        return tuple(sorted(node.id for node in self.swarm.nodes_of(service)))

    def _superseded(self, restore: VolumeRestore) -> list[VolumeRestore]:
        """Return the earlier restores that this restore replaces."""
        active = [each for each in self.records.restores if each.state != "ended"]
        return [each for each in active if self._replaces(restore, each)]

    def _replaces(self, restore: VolumeRestore, other: VolumeRestore) -> bool:
        """Whether two restores are for the same copy of a volume."""
        if set(other.names).isdisjoint(restore.names):
            return False
        if other.repository == restore.repository or (other.node and other.node == restore.node):
            return True
        services = [self.services[name] for name in restore.services if name in self.services]
        return _are_single(services) and not set(other.services).isdisjoint(restore.services)

    def superseded(self, restores: Sequence[VolumeRestore]) -> list[VolumeRestore]:
        """Return the earlier restores that end when these begin; raises RefusedError."""
        ended = {}
        for earlier in [each for restore in restores for each in self._superseded(restore)]:
            if earlier in restores:  # it is being resumed
                continue
            refuse_if_set_aside(earlier, self.records, self.request.directory)
            if earlier.is_unfinished:
                earlier = replace(earlier, error="", replaces=())
            ended[earlier.id] = restore_states.superseded(
                earlier, "another restore has taken its place"
            )
        return list(ended.values())


def _without_unsaved_binds(
    chooser: choice.Chooser, choices: list[choice.Choice]
) -> list[choice.Choice]:
    """Leave out the restores of nothing but bind mounts without a backup, if there are others."""
    unsaved = [each for each in choices if chooser.may_leave_out(each)]
    unsaved = [each for each in unsaved if len(each.missing) == len(each.restore.volumes)]
    others = [each for each in choices if each not in unsaved]
    if not others:
        return choices
    left_out = [*others[0].left_out, *(name for each in unsaved for name in each.missing)]
    return [replace(others[0], left_out=left_out), *others[1:]]


def _without_target(chosen: choice.Choice) -> choice.Choice:
    """A download goes to no node and starts no service, so its messages name neither."""
    return replace(chosen, restore=replace(chosen.restore, node="", services=()))


def undo_commands(done: VolumeRestore, planner: VolumePlanner) -> list[Sequence[str]]:
    """Return the commands that bring back the data which a restore has replaced.

    A time and a repository identify one backup run, whatever else the storage contains. Volumes
    without such a backup, because they were empty, can return to their node only in a move.
    """
    backup, saved = done.saved[0], {each.volume for each in done.saved}
    selection = choice.Selection(exact_time(backup.taken_at), (backup.repository,))
    services = backup_volumes.users(planner.swarm.by_name, saved)[:1]
    kind, name = ("", services[0].name) if services else ("volume", backup.volume)
    request = RestoreRequest(kind, name, planner.request.directory, selection, done.source)
    subject = RestoreSubject(services, volumes=() if services else sorted(saved))
    wanted = replace(planner, request=request, subject=subject).wanted()
    keep = sorted({name for each in wanted for name in each.names} - saved)
    request = replace(request, keep=tuple(keep))
    if not (keep and done.changes_node):
        return [request.whole_command]
    move = ("nodeagent", "move", request.directory, restore_advice.subject_of(done), done.source)
    return [replace(request, node=done.node).whole_command, move]


# -- Refusals


def refuse_too_old(records: ClusterRecords, *nodes: str) -> None:
    """Raise RefusedError if a server, or one of these nodes, could not do its part."""
    if old := records.outdated(*nodes, needed=MIN_FORMAT):
        raise RefusedError(
            f"{old[0]} has an earlier release: first upgrade it to nodeagent {OLDEST_RELEASE}"
        )


def refuse_if_set_aside(restore: VolumeRestore, records: ClusterRecords, directory: str) -> None:
    """Refuse to replace a restore whose source would then never put its volumes back."""
    is_live = records.report_of(restore.source, restore.source_id) is not None
    has_returned = save_result(restore, records).state == "returned"
    has_begun = restore.is_move or restore.state != "downloading"
    may_return = is_live and not (has_returned or why_not_returned(restore, records))
    if restore.is_running and has_begun and may_return:
        raise busy_error(restore, directory)


def busy_error(restore: VolumeRestore, directory: str) -> RefusedError:
    command = shell_command(*restore.command) or shell_command(
        "nodeagent", "restore", directory, *restore.services[:1]
    )
    work = "move" if restore.is_move else "restore"
    names = " and ".join(restore.names)
    lines: list[Line] = [
        f"another {work} of {names} has not finished. To continue it:",
        Fix(command),
    ]
    return RefusedError([*lines, *restore_advice.how_to_cancel(restore, directory)])


def too_large_error(request: RestoreRequest, restores: Sequence[VolumeRestore]) -> RefusedError:
    """Return the refusal of a plan that one transaction cannot record, with its parts."""
    lines: list[Line] = [
        "nothing was changed, because that is too much to restore at once. Run instead:"
    ]
    for restore in restores:
        part = request.part_for(restore)
        if sum(not set(each.names).isdisjoint(restore.names) for each in restores) > 1:
            selection = replace(request.selection, sources=(_node_of(restore.repository),))
            part = replace(part, selection=selection)
        lines.append(Fix(shell_command(*part.whole_command)))
    return RefusedError([*dict.fromkeys(lines)])


def _are_single(services: Sequence[SwarmService]) -> bool:
    return all(map(backup_volumes.is_single, services))


def _node_of(repository: str) -> str:
    """Return the node's name from a repository's name; a node's name is returned unchanged."""
    node, _, digest = repository.rpartition("-")
    return node if len(digest) == 16 else repository

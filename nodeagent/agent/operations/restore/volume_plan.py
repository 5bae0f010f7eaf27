"""Restores volumes into a running cluster: plans which and where to, and waits for them."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import cached_property

from nodeagent.agent.features.cluster_backups import cluster_restore
from nodeagent.agent.features.volume_backups.backup_command import poll
from nodeagent.agent.features.volume_backups.restore_coordinator import (
    UNBLOCK_TIMEOUT_S,
    ClusterRecords,
    SwarmLookup,
    allowed_nodes,
    save_result,
)
from nodeagent.agent.steps import swarm_mode
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import Exit, HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import MINUTE_S, exact_time, format_duration
from nodeagent.machine import polling
from nodeagent.machine.model import JsonObject
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.nodes import parse_constraints
from nodeagent.machine.swarm.services import Mount, SwarmService, with_constraints
from nodeagent.shared import service_state
from nodeagent.shared.backups import backup_volumes, choice, holds
from nodeagent.shared.backups.backup_volumes import is_single
from nodeagent.shared.backups.choice import Choice, Chooser, Selection
from nodeagent.shared.backups.contents import Backup
from nodeagent.shared.backups.storage import StoredBackups
from nodeagent.shared.records.volume_records import (
    MIN_RESTORE_FORMAT,
    Location,
    VolumeRestore,
    WantedVolume,
    location_constraint,
)
from nodeagent.shared.service_state import ServiceState
from nodeagent.shared.volume_locations import Locations
from nodeagent.spec.spec import NodeSpec

# -- Plans a restore of volumes into a running cluster: which, from which backups, onto which nodes.
#
# Nothing here has side effects. Where more than one plan could be meant, it raises RefusedError
# with a command for each.


@frozen_dataclass
class RestoreRequest:
    """The arguments of one `nodeagent restore` that names something; "" where none is given."""

    kind: str  # service | stack | volume | secret | config | network; "": a service or a stack
    name: str
    directory: str  # what the owner calls the cluster, for the commands in messages
    selection: Selection = Selection()
    node: str = ""
    new_name: str = ""  # --as
    keep: tuple[str, ...] = ()  # volumes that are left as they are
    is_empty: bool = False  # --empty: all of them are
    is_plan: bool = False

    @property
    def command(self) -> list[str]:
        """The words that the owner has typed, without the selection."""
        what = "/".join(filter(None, (self.kind, self.name)))
        words = ["nodeagent", "restore", self.directory, what]
        options = [("--as", self.new_name), ("--node", self.node)]
        for option, value in [*options, *(("--keep", each) for each in self.keep)]:
            words += [option, value] if value else []
        return words


@frozen_dataclass
class RestoreSubject:
    """What a request means."""

    services: Sequence[SwarmService] = ()  # that are to get the data
    backup: Backup | None = None  # has those of them that the Swarm lacks
    volumes: Sequence[str] = ()  # only those that were named themselves
    former_names: Mapping[str, str] = field(default_factory=dict)  # by the new ones, with --as


@frozen_dataclass
class VolumePlanner:
    """Plans for one request, in the cluster as it is now."""

    request: RestoreRequest
    subject: RestoreSubject
    records: ClusterRecords
    swarm: SwarmLookup
    now: float

    @property
    def services(self) -> dict[str, SwarmService]:
        return {service.name: service for service in self.subject.services} | self.swarm.by_name

    @cached_property
    def _locations(self) -> Locations:
        return self.records.locations(self.swarm)

    # -- which volumes

    def wanted(self) -> list[VolumeRestore]:
        """Return a restore, without backups, for each node on which the subject has data.

        With a volume come the others of each service that writes to it.
        """
        subjects = {service.name for service in self.subject.services}
        places = [place for service in self.services.values() for place in self._places(service)]
        bound = [replace(each, volumes=self._bound(each, subjects)) for each in places]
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

    def _bound(self, place: VolumeRestore, subjects: set[str]) -> tuple[WantedVolume, ...]:
        """Return the volumes that have to be restored together; all, for a task that moves."""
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
        """Return the restores of these volumes, also of those that no service writes to."""
        found = [each for each in found if set(each.names) & set(names)]
        if self.request.kind == "volume" and len(found) > 1:
            found = self._only_one(found)
        others = set(names) - {name for restore in found for name in restore.names}
        volumes = tuple(WantedVolume(name, {"Source": name}) for name in sorted(others))
        if volumes and self.request.kind == "volume":
            return [*found, self._without_service(volumes)]
        return [*found, *(self._without_service((each,)) for each in volumes)]

    def _without_service(self, volumes: tuple[WantedVolume, ...]) -> VolumeRestore:
        restore = VolumeRestore("", self.now, volumes, ())
        for repository, node in self._home(self._locations.location_of(volumes[0].name)).items():
            return replace(restore, repository=repository, node=node)
        return restore

    def _home(self, location: Location | None) -> dict[str, str]:
        """Return a recorded node by its repository; "" for one that is not live."""
        if location is None:
            return {}
        if self._locations.is_lost(location):
            return {location.repository: ""}
        node = location.node
        return {self.records.repository_of(node): node if node in self.records.nodes else ""}

    def _only_one(self, found: Sequence[VolumeRestore]) -> list[VolumeRestore]:
        """Return the one that is meant, where several nodes have a volume of one name."""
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

    def _places(self, service: SwarmService) -> Iterator[VolumeRestore]:
        """Yield its volumes on each node that has had them last."""
        awaited = [
            each
            for each in self.records.restores
            if each.is_unfinished and each.is_awaited and service.name in each.services
        ]
        homes = {each.repository: each.node for each in awaited}
        if not homes or (self.request.selection.at and not is_single(service)):
            present = self._present_homes(service)
            homes = {
                name: node for name, node in present.items() if node not in homes.values()
            } | homes
        is_subject = any(each.name == service.name for each in self.subject.services)
        if is_single(service):
            homes = dict(list(homes.items())[:1]) or {"": ""}
        elif is_subject and self.request.kind != "stack":
            homes = self._named_home(homes) or homes
        for repository, node in homes.items():
            known = backup_volumes.active_names(self.records.repositories, repository)
            shared = self.records.shared_storage(node or _node_of(repository))
            volumes = backup_volumes.of_service(service, {*known, *self.subject.volumes}, shared)
            yield VolumeRestore("", self.now, volumes, (service.name,), repository, node)

    def _present_homes(self, service: SwarmService) -> dict[str, str]:
        """Return the nodes with its data by their repositories; "" for one that is not live."""
        if recorded := self._home(self._locations.location_of_service(service)):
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
        """Return the one of a service's nodes that --from or --node names."""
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

    # -- from which backups, and onto which nodes

    def choose(self, wanted: Sequence[VolumeRestore], stored: StoredBackups) -> list[Choice]:
        """Return the restores with their backups and nodes, ready to be recorded."""
        request = self.request
        choice.check_sources(stored, request.selection)
        stored = replace(stored, cluster=())
        own = self.records.repository_names | {each.repository for each in wanted}
        recorded = [name for each in wanted for name in each.names if self._recorded_node(name)]
        chooser = Chooser(
            stored, request.selection, self.now, own, self.services, recorded=recorded
        )
        choices = [chooser.choose(restore) for restore in wanted]
        for each in choices:
            if each.missing:
                raise RefusedError(choice.missing_text(each, request.selection, request.command))
        if reasons := [doubt.reason for each in choices for doubt in each.doubts]:
            raise RefusedError(choice.refusal(reasons, chooser.options(choices), request.command))
        placed = [self._with_node(each) for each in choices]
        targets = [(each.node, name) for each in placed for name in each.names]
        if len(set(targets)) < len(targets):
            raise RefusedError(
                "one node would get two volumes of the same name: leave out --node, or restore "
                "one service at a time"
            )
        return [
            replace(each, restore=self._completed(restore, placed))
            for each, restore in zip(choices, placed, strict=True)
        ]

    def _recorded_node(self, volume: str) -> str:
        location = self._locations.location_of(volume)
        return location.node if location else ""

    def _with_node(self, chosen: Choice) -> VolumeRestore:
        restore, request = chosen.restore, self.request
        services = [self.services[name] for name in restore.services]
        suitable = holds.suitable_nodes(services, self.swarm.nodes)
        source = chosen.backups[0].node
        is_source_meant = self._whole_sources and source in suitable and not request.new_name
        recorded = self._recorded_node(restore.names[0]) if all(map(is_single, services)) else ""
        is_source_meant = is_source_meant and not recorded and not self._superseded(restore)
        preferred = [source] if is_source_meant else []
        preferred += [restore.node, recorded, *([source] if source in suitable else [])]
        preferred += [*(suitable if len(suitable) == 1 else []), source]
        live = self.records.nodes
        node = request.node or next((name for name in preferred if name in live), "")
        if node not in live:
            names = [name for name in suitable if name in live] or sorted(live)
            command = [*replace(request, node="").command, *request.selection.words]
            lines = [f"{node or source} is no live node that backs up volumes. Name another:"]
            lines += [
                f"  {' '.join(command)} --node {name}" for name in names[: choice.MAX_OPTIONS]
            ]
            raise RefusedError("\n".join(lines))
        refuse_outdated(self.records.outdated(node, needed=MIN_RESTORE_FORMAT), request.directory)
        # The live copy is saved. A service with several tasks has one on each of its nodes.
        source = restore.node if restore.node in live and all(map(is_single, services)) else node
        return replace(restore, node=node, consul_id=live[node].consul_id, source=source)

    def why_not_saved(self, restore: VolumeRestore) -> str:
        """Return why a restore's source cannot back up what it has; "" if it is expected to."""
        source = self.records.nodes[restore.source]
        if outdated := self.records.outdated(restore.source, restore.node):
            return f"{outdated[0]} has an earlier release"
        if source.report.error:
            return f"the backups of {restore.source} fail: {source.report.error}"
        own = [each for each in self.records.restores if set(each.names) & set(restore.names)]
        if own and own[-1].is_save_error and own[-1].source == restore.source:
            return f"the last attempt has failed {own[-1].error}"
        return ""

    def _completed(self, restore: VolumeRestore, batch: Sequence[VolumeRestore]) -> VolumeRestore:
        """Add what the servers need to hold its services, and no others."""
        request, superseded = self.request, self._superseded(restore)
        services = [self.services[name] for name in restore.services]
        # One that runs, and cannot run on that node, would only be stopped.
        services = [
            service
            for service in services
            if restore.node in holds.suitable_nodes([service], self.swarm.nodes)
            or not self.swarm.running_tasks(service)
            or self.leaves_node(restore)
        ]
        is_new = any(service.name not in self.swarm.by_name for service in services)
        is_held = any(map(holds.is_held, services)) and not self._is_restored_already(services)
        lost = {repository.name for repository, _ in self.records.lost_volumes()}
        lost.update(name for each in superseded if each.is_unfinished for name in each.replaces)
        if not all(map(is_single, services)):
            nodes = {restore.node, _node_of(restore.repository)}
            lost = {name for name in lost if _node_of(name) in nodes}
        has_options = request.selection != Selection() or request.node or request.new_name
        is_kept = is_new and not has_options
        source = restore.source if self._has_data_to_save(restore) and not is_kept else ""
        return replace(
            restore,
            id=backup_volumes.new_id(self.now, restore.node, restore.names),
            services=tuple(service.name for service in services),
            state="downloading",
            batch=backup_volumes.new_id(self.now, [each.names for each in batch]),
            is_awaited=is_new
            or is_held
            or any(each.is_awaited and each.is_unfinished for each in superseded),
            keeps_existing=is_kept,
            other_nodes={each.name: self._other_nodes(each, restore) for each in services},
            replaces=tuple(sorted(lost)),
            source=source,
            source_id=self.records.nodes[source].consul_id if source else "",
            command=(*request.command, *request.selection.words),
        )

    def _has_data_to_save(self, restore: VolumeRestore) -> bool:
        """A node that takes the place of a lost one has none, unless it has a stray copy."""
        node = self.swarm.ready_node(restore.source)
        reported = self._locations.reported_volumes(node) if node else None
        if reported is None or not all(map(self._locations.is_unreachable, restore.names)):
            return True
        return any(name in reported or name.startswith("/") for name in restore.names)

    def leaves_node(self, restore: VolumeRestore) -> bool:
        """Whether its volumes were on another node: a live one, or one that the record has."""
        recorded = {self._recorded_node(name) for name in restore.names} - {"", restore.node}
        return restore.changes_node or bool(recorded)

    def _is_restored_already(self, services: Sequence[SwarmService]) -> bool:
        names = {service.name for service in services}
        return any(names & set(each.services) for each in self.records.restores)

    def _other_nodes(self, service: SwarmService, restore: VolumeRestore) -> tuple[str, ...]:
        """Return the nodes on which it may run as it does now, while the backups are downloaded."""
        if restore.changes_node:
            return tuple(node.id for node in self.swarm.nodes if node.name == restore.source)
        own = [each for each in self.records.restores if service.name in each.services]
        if holding := [each for each in own if each.holds_services]:
            return tuple(sorted(allowed_nodes(service, holding, self.swarm, self.records)))
        return tuple(sorted(node.id for node in self.swarm.nodes_of(service)))

    def _superseded(self, restore: VolumeRestore) -> list[VolumeRestore]:
        """Return the earlier restores whose place this one takes."""
        has_one_node = all(is_single(self.services[name]) for name in restore.services)
        return [
            each
            for each in self.records.restores
            if each.state != "ended" and set(each.names) & set(restore.names)
            if each.repository == restore.repository
            or (each.node and each.node == restore.node)
            or (has_one_node and set(each.services) & set(restore.services))
        ]

    def superseded(self, restores: Sequence[VolumeRestore]) -> list[VolumeRestore]:
        """Return the earlier restores that end when these begin; raises RefusedError."""
        ended = {}
        for earlier in [each for restore in restores for each in self._superseded(restore)]:
            refuse_if_set_aside(earlier, self.records, self.request.directory)
            if earlier.is_unfinished:
                earlier = replace(earlier, error="another restore has taken its place", replaces=())
            ended[earlier.id] = replace(earlier, state="ended")
        return list(ended.values())


def undo_command(done: VolumeRestore, planner: VolumePlanner) -> list[str]:
    """Return the command that restores what a restore has replaced.

    Its time and its repository name one run of backups, whatever else the storage has.
    """
    backup, saved = done.saved[0], {each.volume for each in done.saved}
    selection = Selection(exact_time(backup.taken_at), (backup.repository,))
    services = backup_volumes.users(planner.swarm.by_name, saved)[:1]
    kind, name = ("", services[0].name) if services else ("volume", backup.volume)
    request = RestoreRequest(kind, name, planner.request.directory, selection, done.source)
    subject = RestoreSubject(services, volumes=() if services else sorted(saved))
    wanted = replace(planner, request=request, subject=subject).wanted()
    keep = sorted({name for each in wanted for name in each.names} - saved)
    return [*replace(request, keep=tuple(keep)).command, *selection.words]


def refuse_outdated(nodes: Sequence[str], directory: str) -> None:
    if nodes:
        upgrade = shlex.join(["nodeagent", "push", directory, "--upgrade"])
        raise RefusedError(
            f"{nodes[0]} has an earlier release. First finish the upgrade: {upgrade}"
        )


def refuse_if_set_aside(restore: VolumeRestore, records: ClusterRecords, directory: str) -> None:
    """Its source would not put its volumes back if another restore took this one's place."""
    is_live = records.report_of(restore.source, restore.source_id) is not None
    has_returned = save_result(restore, records).state == "returned"
    has_begun = restore.is_move or restore.state != "downloading"
    if is_live and restore.is_running and has_begun and not has_returned:
        raise busy_error(restore, directory)


def busy_error(restore: VolumeRestore, directory: str) -> RefusedError:
    command = shlex.join(restore.command) or holds.command(directory, *restore.services[:1])
    work = "move" if restore.is_move else "restore"
    names = " and ".join(restore.names)
    return RefusedError(f"another {work} of {names} has not finished. To continue it:\n  {command}")


def _node_of(repository: str) -> str:
    """Return the node in a repository's name; a node's own name stays as it is."""
    node, _, digest = repository.rpartition("-")
    return node if len(digest) == 16 else repository


# -- The constraints of services whose volumes go to another node

_KEYS_OF_ONE_NODE = ("node.hostname", "node.id")


def check_admitted(restore: VolumeRestore, swarm: SwarmLookup) -> None:
    """Raise RefusedError unless its services can run on the new node once they are pinned."""
    node, commands = swarm.ready_node(restore.node), []
    for service in swarm.services_of(restore):
        pinned = SwarmService.with_spec(_pinned(service, restore))
        commands += holds.commands_to_admit(pinned, node) if node else []
    if commands:
        names = ", ".join(restore.services)
        heading = f"nothing was changed, because {names} cannot run on {restore.node}."
        lines = [f"{heading} To allow that, run this on a server first:"]
        raise RefusedError("\n".join([*lines, *(f"  {each}" for each in dict.fromkeys(commands))]))


def _naming_a_node(service: SwarmService) -> list[str]:
    constraints = parse_constraints(service.template)
    return [each.text for each in constraints if each.key in _KEYS_OF_ONE_NODE and each.wants_equal]


def _pin_of(service: SwarmService, restore: VolumeRestore) -> str:
    own = [name for name in backup_volumes.single_volumes(service) if name in restore.names]
    pins = list(map(location_constraint, own))
    present = [each.replace(" ", "") for each in service.template.constraints]
    return next((pin for pin in pins if pin in present), "".join(pins[:1]))


def _pinned(service: SwarmService, restore: VolumeRestore) -> JsonObject:
    """Return its spec with the constraint of its volume, in place of one that names the node."""
    pin, replaced = _pin_of(service, restore), _naming_a_node(service)
    constraints = [each for each in service.template.constraints if each not in replaced]
    if not pin or (not replaced and pin in [each.replace(" ", "") for each in constraints]):
        return service.spec
    return with_constraints(service, list(dict.fromkeys([*constraints, pin])))


def pin_services(host: Host, restore: VolumeRestore) -> None:
    """A task on the live copy meets the new constraint, and keeps running. Raises HostError."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=UNBLOCK_TIMEOUT_S):
        swarm = SwarmLookup.read(host)
        specs = [(each, _pinned(each, restore)) for each in swarm.services_of(restore)]
        left = [(service, spec) for service, spec in specs if spec != service.spec]
        if not left:
            return
        for service, spec in left:
            if refusal := host.engine.swarm_update_service(service, spec):
                raise HostError("add a constraint to", service.name, refusal)
    raise HostError("add a constraint to", left[0][0].name, "something else keeps updating it")


def stack_file_lines(restore: VolumeRestore, swarm: SwarmLookup) -> Iterator[str]:
    """Yield what the next deployment needs, in order to find the volumes."""
    for service in backup_volumes.users(swarm.by_name, restore.names):
        if _pinned(service, restore) != service.spec:
            replaced, pin = _naming_a_node(service), _pin_of(service, restore)
            advice = holds.stack_file_advice(service.name, replaced, pin)
            yield f"{advice[0].upper()}{advice[1:]}"


# -- Waits for restores of volumes, and says how they have ended.
#
# It returns only if every wanted volume has its data, and the services are up. Otherwise its error
# ends with the commands for what is left.

POLL_S = 1.0
PROGRESS_INTERVAL_S = 30.0
RETRY_TIMEOUT_S = 45.0  # for a node to get new credentials, and to try them
START_TIMEOUT_S = 10 * MINUTE_S  # for the services, whose images are pulled first
CRASH_PATIENCE_S = 45.0  # a service may fail until the database that it needs has started
Say = Callable[[str], None]
_ACTIVITIES = {
    "waiting": "choosing backups for",
    "saving": "backing up",
    "returning": "putting back",
}


class RestoreFailed(RefusedError):
    """Another attempt may succeed."""

    exit_code = Exit.WAITING


class ServicesNotUp(RefusedError):
    """The volumes are in place, but their services do not come up."""

    def __init__(self, left: Sequence[ServiceState], directory: str) -> None:
        self.reasons = list(map(str, left))
        lines = ["the volumes are in place, but these services are not up:"]
        lines += [*(f"  {each}" for each in left), "To see why, and how to fix it:"]
        lines += [f"  {shlex.join(['nodeagent', 'diagnose', directory, s.name])}" for s in left]
        super().__init__("\n".join(lines))


def _report_progress(
    restores: Sequence[VolumeRestore], waited_s: float, said_at: dict[str, float], say: Say
) -> None:
    """Say what is waited for, when that changes and again after an interval."""
    for each in restores:
        work = _ACTIVITIES.get(each.state, each.state)
        node = each.source if each.state in ("copying", "saving", "returning") else each.node
        error = f" (the last attempt has failed: {each.error})" if each.error else ""
        line = one_line(f"{node or each.node}: {work} {', '.join(each.names)}{error}")
        is_due = line not in said_at or waited_s - said_at[line] >= PROGRESS_INTERVAL_S
        if each.node and each.is_unfinished and is_due:
            say(f"{line}, for {format_duration(waited_s)} now" if line in said_at else line)
            said_at[line] = waited_s


def until_finished(
    spec: NodeSpec, host: Host, restores: Sequence[VolumeRestore], say: Say
) -> list[VolumeRestore]:
    """Return these restores once they have succeeded or failed; raises HostError."""
    ids = {restore.id for restore in restores}
    said_at: dict[str, float] = {}
    returned_s: dict[str, float] = {}
    for waited_s, records in poll(spec, host):
        restores = [each for each in records.restores if each.id in ids]
        _report_progress(restores, waited_s, said_at, say)
        running = []
        for each in restores:
            if save_result(each, records).state == "returned":  # its services may never start
                returned_s.setdefault(each.id, waited_s)
            if each.is_running and waited_s - returned_s.get(each.id, waited_s) < CRASH_PATIENCE_S:
                running.append(each)
        if not running:
            break
        for restore in running:
            node = restore.source if restore.state == "returning" else restore.node
            if node not in records.nodes and (node == restore.source or not restore.is_move):
                raise HostError("wait for", node, "it is down, and goes on when it is back")
    _say_results(restores, say)
    if len(restores) < len(ids):
        raise HostError("follow", "the restore", "Consul has lost its record", "run this again")
    return list(restores)


def raise_failures(restores: Sequence[VolumeRestore], request: RestoreRequest) -> None:
    if failed := [each for each in restores if each.error]:
        first = max(failed, key=lambda each: each.is_damaged)
        selection = request.selection
        if first.is_damaged:
            selection = replace(selection, at=holds.time_before(first))
        lines = [f"{_describe(each)}: {each.error}" for each in failed]
        lines.append("To restore the backup before it:" if first.is_damaged else "To try again:")
        lines.append(f"  {shlex.join([*request.command, *selection.words])}")
        raise RestoreFailed("\n".join(lines))


def until_cluster_is_restored(spec: NodeSpec, host: Host, directory: str, say: Say) -> None:
    """Wait for a restored cluster's volumes and services; raises RefusedError and HostError."""
    if swarm_mode.decide(spec, host).kind == "classic":  # it has neither
        return
    said_at: dict[str, float] = {}
    failing_since: dict[str, float] = {}
    for waited_s, records in poll(spec, host):
        if records.restored is None:
            return
        restored = records.restored
        members = [member for member in host.consul.members() if member.alive]
        if spec.rehearsal and restored.unassigned:  # no former node returns, and no more will come
            cluster_restore.assign_all(spec, host, records, members)
            continue
        absent = {node.repository for node in restored.unassigned}
        running = [
            each
            for each in records.restores
            if each.is_unfinished and (each.is_automatic or each.state != "waiting")
            if each.node or each.repository not in absent
        ]
        _report_progress(running, waited_s, said_at, say)
        # An early failure may be that of the credentials which the backup had.
        failing = [each.id for each in running if each.error or each.node not in records.nodes]
        failing_since = {id_: failing_since.get(id_, waited_s) for id_ in failing}
        has_hope = any(
            waited_s - failing_since.get(each.id, waited_s) <= RETRY_TIMEOUT_S for each in running
        )
        if not has_hope and not cluster_restore.can_assign(restored, members):
            break
    swarm = SwarmLookup.read(host)
    restores = [each for each in records.restores if each.at >= records.restored_at]
    _say_results(restores, say)
    if unfinished := [each for each in restores if each.is_unfinished]:
        raise RefusedError("\n".join(_describe_unfinished(unfinished, records, swarm, directory)))
    if restored.stopped:
        say(one_line(f"Not running at the time of the backup: {', '.join(restored.stopped)}"))
    until_up(host, restores, swarm.by_name.keys() - restored.stopped, directory, say)


def _say_results(restores: Sequence[VolumeRestore], say: Say) -> None:
    for restore in restores:
        for line in () if restore.error else restore.message.splitlines():
            say(one_line(f"{restore.node}: {line}"))


def _describe(restore: VolumeRestore) -> str:
    verb = "is" if len(restore.names) == 1 else "are"
    node = f" on {restore.node}" if restore.node else ""
    return f"{' and '.join(restore.names)} {verb} not restored{node}"


def _describe_unfinished(
    restores: Sequence[VolumeRestore], records: ClusterRecords, swarm: SwarmLookup, directory: str
) -> Iterator[str]:
    for restore in restores:
        former = restore.repository.rpartition("-")[0]
        cause = "it does not report" if restore.node else f"no machine takes the place of {former}"
        yield f"{_describe(restore)}: {restore.error or cause}."
        if restore.state == "waiting" and not (restore.is_automatic and restore.node):
            yield "To go on:"
        else:
            yield "It is tried again each minute. To try it now, and to see the result:"
        yield f"  {holds.fix(restore, swarm.services, swarm.nodes, records.restores, directory)}"
    services = sorted({name for restore in restores for name in restore.services})
    yield f"Until then, {', '.join(services)} will not start on an empty volume."


def until_released(host: Host, names: Collection[str]) -> None:
    """Return when these services have lost their constraints; raises HostError."""
    for _ in polling.attempts(host.clock, interval_s=POLL_S, timeout_s=3 * UNBLOCK_TIMEOUT_S):
        services = host.engine.swarm_services()
        held = [each.name for each in services if each.name in names and holds.is_held(each)]
        if not held:
            return
    raise HostError("release", held[0], "no server has done it", "see nodeagent status")


def until_up(
    host: Host, restores: Sequence[VolumeRestore], others: Collection[str], directory: str, say: Say
) -> None:
    """Wait for the services of finished restores, and for `others`; raises RefusedError."""
    restores = [each for each in restores if not each.error]
    # A task that was stopped for the exchange is still listed for a moment, and a new node may
    # lack its labels. No new task is up before this time anyway.
    host.clock.wait(service_state.STABLE_S if restores else 0.0)
    swarm = SwarmLookup.read(host)
    _check_placement(restores, swarm)
    names = {*others, *(name for each in restores for name in each.services)}
    awaited = {s.id: s.name for s in swarm.services if s.name in names and not s.is_job}
    left = service_state.wait_until_up(
        lambda: (SwarmLookup.read(host), host.clock.now()),
        awaited,
        host.clock,
        lambda names: say(f"Waiting until these services are up: {names}"),
        timeout_s=START_TIMEOUT_S,
        patience_s=CRASH_PATIENCE_S,
    )
    if left:
        raise ServicesNotUp(left, directory)
    if awaited:
        say(one_line(f"Up: {', '.join(sorted(awaited.values()))}"))


def _check_placement(restores: Sequence[VolumeRestore], swarm: SwarmLookup) -> None:
    """Raise RefusedError if a service that wants tasks cannot run on the node with its data."""
    problems, commands = [], []
    for restore in restores:
        node = swarm.ready_node(restore.node)
        users = swarm.services_of(restore) or backup_volumes.users(swarm.by_name, restore.names)
        for service in users:
            admitting = holds.commands_to_admit(service, node) if node else []
            if admitting and (service.is_global or service.replicas):
                problems.append(f"{service.name} cannot run on {restore.node}, which has its data")
                commands += [f"  {command}" for command in admitting]
    if problems:
        heading = f"the data is restored, but {'; '.join(problems)}. Run this on a server:"
        raise RefusedError("\n".join([heading, *dict.fromkeys(commands)]))

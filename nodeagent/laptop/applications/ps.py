"""Collects what `ps` lists. These records are its JSON, which docs/ps.schema.json describes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.quantities import DAY_S
from nodeagent.core.redaction import safe_line
from nodeagent.laptop.applications.selection import Selection, select
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import ask_manager
from nodeagent.laptop.sessions import task_name
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import Mount, SwarmService, SwarmTask
from nodeagent.shared.backups.backup_volumes import is_source_of
from nodeagent.shared.jobs import has_done_its_work
from nodeagent.shared.mixed_releases import MixedStack, find_mixed
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.kv_keys import keys_of, records_below
from nodeagent.shared.records.volume_records import RepositoryRecord
from nodeagent.shared.service_state import Ages, job_result, may_complete, state_of
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.judge import find_live_copy
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import local_mounts, shared_mounts

RECENT_S = DAY_S  # for how long a restart is counted, and a failed task is listed


@frozen_dataclass
class PortRow:
    published: int
    target: int
    protocol: str
    mode: str


@frozen_dataclass(kw_only=True)
class ServiceRow:
    name: str
    stack: str
    is_job: bool
    state: str  # that of a `ServiceState`, a `JobState`, or `mixed`
    reason: str
    running: int
    completed: int  # of a job's last run
    wanted: int
    restarts: int
    image: str
    nodes: Sequence[str]
    ports: Sequence[PortRow]
    created_at: float
    updated_at: float

    @property
    def task_count(self) -> str:
        return f"{self.completed if self.is_job else self.running}/{self.wanted}"


@frozen_dataclass(kw_only=True)
class TaskRow:
    id: str
    name: str
    service: str
    node: str
    state: str  # the Swarm's; `lost` if it was last seen running on a node that is down
    error: str
    image: str
    updated_at: float


@frozen_dataclass(kw_only=True)
class VolumeRow:
    name: str
    state: str  # a `VolumeStatus`, or: shared | disposable
    node: str
    last_backup_at: float | None
    size_bytes: int | None = None  # at that backup


@frozen_dataclass(kw_only=True)
class Overview:
    """Tasks are listed only if a name was given, and volumes also with --usage."""

    schema_version: int = 1
    now: float  # by a server's clock, as all times are
    services: Sequence[ServiceRow]
    tasks: Sequence[TaskRow] = ()
    volumes: Sequence[VolumeRow] = ()
    volumes_error: str = ""  # why their records could not be read
    mixed_stacks: Sequence[MixedStack] = ()


def read_overview(cluster: RemoteCluster, word: str | None) -> Overview:
    """List all services with one request, or what this name means with a second one."""
    listing = ask_manager(cluster, *filter(None, [word]), has_releases=True)
    return overview_of(cluster, word, *listing, has_volumes=word is not None)


def overview_of(
    cluster: RemoteCluster,
    word: str | None,
    server: Target,
    swarm: SwarmListing,
    now: float,
    *,
    has_volumes: bool,
) -> Overview:
    """Return the rows for a server's listing."""
    ages = Ages(now)
    selection = Selection(swarm.services) if word is None else select(swarm, word)
    services = sorted(selection.services, key=lambda each: each.name)
    stacks = {each.stack for each in services}
    mixed = [each for each in find_mixed(swarm, swarm.releases) if each.name in stacks]
    rows = [_with_release(_service_row(swarm, each, ages), mixed) for each in services]
    overview = Overview(now=now, services=rows, mixed_stacks=mixed)
    if word is not None:
        tasks = [row for each in services for row in _task_rows(swarm, selection, each, ages)]
        overview = replace(overview, tasks=tasks)
    if not (has_volumes and any(map(_listed_mounts, services))):
        return overview
    # This import takes a quarter of the time to start.
    from nodeagent.laptop.volumes.volumes import with_records

    locations = Locations(swarm, keys_of(cluster.directory.cluster_name()), {})
    servers = sorted(cluster.servers, key=lambda each: each != server)
    try:
        locations = with_records(cluster, servers, locations, patience_s=0)
    except HostError as error:
        overview = replace(overview, volumes_error=str(error))
    return replace(overview, volumes=_volume_rows(locations, services))


# -- Services and tasks


def _service_row(swarm: SwarmListing, service: SwarmService, ages: Ages) -> ServiceRow:
    tasks = swarm.tasks_of(service)
    running = list(filter(swarm.is_running, tasks))
    is_job = service.is_job or has_done_its_work(swarm, service)  # as it is once it is retired
    completed = [task for task in tasks if is_job and task.state == "complete"]
    state: str
    if is_job:
        state, reason = job_result(service, tasks)
    else:
        judged = state_of(swarm, service, ages)
        state, reason = judged.state, judged.reason or _failed_update(service)
    # A task that has failed was restarted if its slot has a later task.
    replaced = [task for slot in swarm.slots_of(service) for task in slot[:-1]]
    ports = service.allocated_ports or service.ports
    row = ServiceRow(
        name=service.name,
        stack=service.stack,
        is_job=is_job,
        state=state,
        reason=reason,
        running=len(running),
        completed=len(completed),
        wanted=_wanted_tasks(swarm, service, tasks),
        restarts=sum(_has_just_failed(service, task, ages) for task in replaced),
        image=service.template.image,
        nodes=sorted({swarm.node_of(task).name for task in running + completed}),
        ports=[PortRow(port.published, port.target, port.protocol, port.mode) for port in ports],
        created_at=service.created_at,
        updated_at=service.updated_at,
    )
    if result := JobResult.of(service):
        return replace(row, completed=result.completed, wanted=result.wanted, nodes=result.nodes)
    return row


def _with_release(row: ServiceRow, mixed: Sequence[MixedStack]) -> ServiceRow:
    """A service that runs another release than the rest of its stack is not up."""
    for stack in (each for each in mixed if row.name in each.strays and row.state == "up"):
        numbers = " and ".join(map(str, stack.services[row.name]))
        return replace(row, state="mixed", reason=f"it runs release {numbers}")
    return row


def _wanted_tasks(swarm: SwarmListing, service: SwarmService, tasks: Sequence[SwarmTask]) -> int:
    if not service.is_global:
        return service.replicas
    if service.is_job:
        return len({task.node_id for task in tasks}) or 1
    present = [node for node in swarm.nodes if node.state != "down"]
    active = [node for node in present if node.availability == "active"]
    ids = {node.id for node in active if meets_constraints(service.template, node)}
    return len(ids | {task.node_id for task in tasks if swarm.is_running(task)})  # on paused nodes


def _failed_update(service: SwarmService) -> str:
    """Return why a service that is up may not be running the release that was deployed last."""
    if service.is_paused:
        return "its update is paused"
    return "its last update was rolled back" if service.was_rolled_back_by_swarm else ""


def _has_just_failed(service: SwarmService, task: SwarmTask, ages: Ages) -> bool:
    is_success = task.state == "complete" and may_complete(service)
    return task.has_ended and not is_success and ages.of_state(task) < RECENT_S


def _task_rows(
    swarm: SwarmListing, selection: Selection, service: SwarmService, ages: Ages
) -> Iterator[TaskRow]:
    """Yield each replica's tasks, the newest first, without those that an update has replaced."""
    selected = {task.id for task in selection.tasks_of(swarm, service)}
    for slot in sorted(swarm.slots_of(service), key=lambda each: (each[0].slot, each[0].node_id)):
        for task in reversed(slot):
            is_last_run = task is slot[-1] and task.has_ended
            is_present = task.is_wanted or task.state == "running" or is_last_run
            if task.id in selected and (is_present or _has_just_failed(service, task, ages)):
                yield _task_row(swarm, service, task)


def _task_row(swarm: SwarmListing, service: SwarmService, task: SwarmTask) -> TaskRow:
    node = swarm.node_of(task)
    state = task.state
    if state == "running" and node.state == "down":
        state = "lost"
    elif state == "running" and not task.is_wanted:
        state = "stopping"
    return TaskRow(
        id=task.id,
        name=task_name(service, task) if task.slot else service.name,
        service=service.name,
        node=node.name if task.node_id else "",
        state=state,
        error=safe_line(task.error),
        image=task.template.image,
        updated_at=task.updated_at,
    )


# -- Volumes


def _listed_mounts(service: SwarmService) -> list[Mount]:
    """Return a service's named volumes, and the bind mounts that are data."""
    local = local_mounts(service)
    mounts = [mount for mount in service.template.mounts if mount.source]
    return [mount for mount in mounts if mount.kind == "volume" or mount in local]


def _volume_rows(locations: Locations, services: Sequence[SwarmService]) -> list[VolumeRow]:
    rows: list[VolumeRow] = []
    for service in services:
        for mount in _listed_mounts(service):
            source = mount.data_name
            if mount not in local_mounts(service, locations.shared):
                is_shared = mount in shared_mounts(service, locations.shared)
                state = "shared" if is_shared else "disposable"
                rows.append(VolumeRow(name=source, state=state, node="", last_backup_at=None))
                continue
            for name in _names_of(locations, source):
                rows += _copies_of(locations, name)
    return sorted(set(rows), key=lambda row: (row.name, row.node, row.state))


def _names_of(locations: Locations, source: str) -> list[str]:
    """Return the volumes of a mount, whose source may have a template like `{{.Task.Slot}}`."""
    if "{{" not in source:
        return [source]
    nodes = locations.swarm.nodes
    reported = {name for node in nodes for name in locations.reported_volumes(node) or ()}
    return [name for name in reported if is_source_of(source, name)] or [source]


def _copies_of(locations: Locations, volume: str) -> Iterator[VolumeRow]:
    """Yield a row for each node with live data. A single copy keeps its backups when it moves."""
    state, homes = find_live_copy(locations, volume)
    location = locations.location_of(volume)
    nodes = [node.name for node in homes] or [location.node if location else ""]
    repositories = records_below(locations.entries, locations.keys.repository(""), RepositoryRecord)
    for node in nodes:
        own = [each for each in repositories if each.node == node or len(nodes) == 1]
        backups = [backup for each in own for backup in each.volumes if backup.name == volume]
        taken = [(b.taken_at, b.size) for b in backups if b.taken_at and not b.is_stray]
        at, size = max(taken) if taken else (None, None)
        yield VolumeRow(name=volume, state=state, node=node, last_backup_at=at, size_bytes=size)

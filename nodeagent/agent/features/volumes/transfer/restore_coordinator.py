"""The servers' part of a volume restore: advances its state, and holds its services meanwhile.

A service is held by an additional constraint, which only the nodes with its data meet. The servers
add the constraint again if a deployment removes it, and remove it once the tasks are running. A
service that does not start is pinned instead. A restored Swarm starts with these constraints. To
cover the moments in which a service lacks the constraint, the servers also publish which volumes
are awaited, and the nodes prevent containers from mounting them (blocking.py).

shared/backups/restore_states.py has the table of states, and restore_events.py reads the nodes'
progress. Every server plans the same changes, and applies them by compare-and-set.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from nodeagent.agent.converge.changes import Change
from nodeagent.agent.converge.cluster_changes import DeleteKeys, SetSwarmNode
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer import pinning
from nodeagent.agent.features.volumes.transfer.restore_events import (
    NOT_SET_ASIDE,
    advanced,
    restore_result,
    save_result,
)
from nodeagent.core.quantities import DAY_S, MINUTE_S
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import Mount, SwarmService, SwarmTask, with_constraints
from nodeagent.shared import jobs
from nodeagent.shared.backups import backup_volumes, restore_states
from nodeagent.shared.backups.holds import (
    LABEL_PREFIX,
    LABEL_VALUE,
    constraint,
    is_held,
    other_constraints,
    without_hold,
)
from nodeagent.shared.records import kv_keys
from nodeagent.shared.records.volume_records import (
    AwaitedVolume,
    AwaitedVolumes,
    VolumeRestore,
    WantedVolume,
    location_constraint,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.pins import has_pin

if TYPE_CHECKING:
    from nodeagent.machine.swarm.raft_store import SwarmStore

UNBLOCK_TIMEOUT_S = 30.0  # for the nodes to let a service start empty; one may be paused
KEEP_ENDED_S = DAY_S
START_PATIENCE_S = 60.0  # for the services to start, before a pin takes the place of their hold
SLOW_START_PATIENCE_S = 10 * MINUTE_S  # if no task has failed, and one is still starting


def changes(records: ClusterRecords, swarm: SwarmListing, now: float) -> list[Change]:
    """Return the next changes. Each kind waits for the earlier kinds, on which it depends."""
    return (
        [*_await_lost_volumes(records, swarm, now), *_advance_restores(records, swarm, now)]
        or [*publish_awaited(records, records.restores, swarm), *_label_nodes(records, swarm)]
        or list(_constrain_services(records, swarm, now))
    )


# -- State transitions


def _await_lost_volumes(
    records: ClusterRecords, swarm: SwarmListing, now: float
) -> Iterator[Change]:
    """Record a restore for the volumes missing on a machine that has taken a lost one's name.

    That restore waits for the owner. A single-task service that is running elsewhere is left alone.
    """
    restores = []
    active = [each for each in records.restores if each.state != "ended"]
    locations = records.locations(swarm)
    for repository, volume in records.lost_volumes():
        if locations.location_of(volume.name) and not locations.is_unreachable(volume.name):
            continue  # it has a live copy again, even if a move currently blocks that copy
        node, entry = records.nodes.get(repository.node), swarm.ready_node(repository.node)
        if node is None or entry is None or volume.name not in node.blocked:
            continue
        if any(volume.name in each.names and each.node == repository.node for each in active):
            continue
        for service in backup_volumes.users(swarm.by_name, [volume.name]):
            running_on = {task.node_id for task in swarm.running_tasks(service)}
            others = {each.id for each in swarm.nodes_of(service) if each.id in running_on}
            if not (backup_volumes.is_single(service) and others):
                names = backup_volumes.active_names([repository], repository.name)
                shared = records.shared_storage(repository.node)
                restore = VolumeRestore(
                    id="",
                    at=max(now, volume.taken_at),
                    volumes=backup_volumes.of_service(service, names, shared),
                    services=(service.name,),
                    repository=repository.name,
                    node=repository.node,
                    consul_id=node.consul_id,
                    is_awaited=True,
                    other_nodes={service.name: tuple(sorted(others - {entry.id}))},
                    replaces=(repository.name,),
                )
                restores.append(restore)
    for restore in backup_volumes.merged(restores):
        restore = replace(
            restore, id=backup_volumes.new_id(restore.repository, restore.consul_id, restore.names)
        )
        reason = f"record that {restore.node} lacks the volumes of the machine that it replaces"
        yield from records.write_restore(restore, reason)


def _advance_restores(records: ClusterRecords, swarm: SwarmListing, now: float) -> Iterator[Change]:
    early = [each for each in records.restores if each.state in ("copying", "downloading")]
    logins = {key for key in records.entries if key.startswith(records.keys.registry_logins(""))}
    if unused := logins - {records.keys.registry_logins(each.id) for each in early}:
        yield DeleteKeys(tuple(sorted(unused)), "forget the registry logins of a move")
    for restore in records.restores:
        is_needed = restore.replaces or any(map(is_held, jobs.services_to_hold(swarm, restore)))
        if restore.state == "ended" and now - restore.at > KEEP_ENDED_S and not is_needed:
            key = records.keys.volume_restore(restore.id)
            yield DeleteKeys((key,), "forget a restore of volumes that has ended")
        following = advanced(restore, records, swarm, now)
        if restore.state == "done" and _may_end(restore, records, swarm, now):
            following = restore_states.after(restore, "settled")
        if following.state != restore.state or (restore.state == "done" and not restore.since):
            following = replace(following, since=now)
        if following != restore:
            reason = f"record that a restore of volumes on {restore.node} is {following.state}"
            yield from records.write_restore(following, reason)


def _is_overdue(restore: VolumeRestore, tasks: Sequence[SwarmTask], now: float) -> bool:
    """Whether a service with these tasks should have started on its restored volumes by now."""
    is_starting = any(t.is_wanted and t.state in ("preparing", "starting") for t in tasks)
    has_failed = any(task.has_ended and task.created_at > restore.since for task in tasks)
    patience_s = SLOW_START_PATIENCE_S if is_starting and not has_failed else START_PATIENCE_S
    return restore.state == "done" and restore.since > 0 and abs(now - restore.since) > patience_s


def _may_end(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing, now: float
) -> bool:
    """Whether no service needs its hold any more, to keep it on the nodes with its data."""
    lacks_services = not swarm.by_name.keys() >= set(restore.services)
    if restore.is_awaited and lacks_services and not _is_overdue(restore, (), now):
        return False  # its command is about to create them
    for service in jobs.services_to_hold(swarm, restore):
        own = _holding(service, records.restores)
        if any(each.state != "done" for each in own) or _due_pin(service, records, swarm, now):
            return False
        is_overdue = _is_overdue(restore, swarm.all_tasks_of(service), now)
        is_safe = is_overdue and _is_confined(service, own, records, swarm)
        if not (is_safe or _has_started(service, own, records, swarm)):
            return False
    return True


def _is_confined(
    service: SwarmService,
    own: Sequence[VolumeRestore],
    records: ClusterRecords,
    swarm: SwarmListing,
) -> bool:
    """Whether a service's other constraints keep its tasks on the nodes that have its data.

    The tasks of a global service cannot change their nodes.
    """
    if any(each in own for each in records.locations(swarm).unapplied_restores):
        return False  # the labels that its pin refers to are about to change
    template = without_hold(service).template
    possible = {node.id for node in swarm.nodes if meets_constraints(template, node)}
    return service.is_global or possible <= allowed_nodes(service, own, swarm, records)


def _is_started(task: SwarmTask) -> bool:
    """Whether a task is running, or is meant to run only once and has completed."""
    is_one_shot = task.template.restart_condition != "any"
    return task.is_running or (is_one_shot and task.state == "complete")


def _has_started(
    service: SwarmService,
    own: Sequence[VolumeRestore],
    records: ClusterRecords,
    swarm: SwarmListing,
) -> bool:
    """Whether a service's tasks run on its restored volumes. Until then they need the label.

    A task that was killed for the exchange may still be listed as running, but it started before
    the exchange.
    """
    exchanged_at = {}
    for restore in own:
        node = swarm.ready_node(restore.node)
        exchanged_at[node.id if node else ""] = restore_result(restore, records).exchanged_at
    allowed = allowed_nodes(service, own, swarm, records) & swarm.ready_ids
    running_on = [
        task.node_id
        for task in swarm.tasks
        if task.service_id == service.id and _is_started(task) and task.node_id in allowed
        if task.state_since >= exchanged_at.get(task.node_id, 0.0)
    ]
    has_all_replicas = not service.is_global and len(running_on) >= service.replicas
    return has_all_replicas or exchanged_at.keys() <= set(running_on)


# -- Holding services


def with_holds(
    store: SwarmStore, services: Iterable[SwarmService], restores: Sequence[VolumeRestore]
) -> SwarmStore:
    """Add the holds to the store of a restored Swarm, so that no task starts before its hold."""
    for service in services:
        own = [each for each in restores if service.name in each.services]
        if own and not (service.is_job or is_held(service)):
            store = store.with_constraint(service.id, constraint(service.name))
        for node_id in {id_ for each in own for id_ in each.other_nodes.get(service.name, ())}:
            store = store.with_node_label(node_id, f"{LABEL_PREFIX}{service.name}", LABEL_VALUE)
    return store


def _holding(service: SwarmService, restores: Iterable[VolumeRestore]) -> list[VolumeRestore]:
    return [each for each in restores if each.holds_services and service.name in each.services]


def allowed_nodes(
    service: SwarmService,
    own: Sequence[VolumeRestore],
    swarm: SwarmListing,
    records: ClusterRecords,
) -> set[str]:
    """Return the ids of the nodes on which a service may run, while these restores hold it."""
    allowed = {id_ for restore in own for id_ in restore.other_nodes.get(service.name, ())}
    stopping = [each for each in own if _stops_services(each, records)]
    if backup_volumes.is_single(service) and (
        stopping or any(each.state == "done" for each in own)
    ):
        allowed = set()
    # The replicas of a service would all go to the first node that has the label.
    may_start = service.is_global or not any(restore.is_unfinished for restore in own)
    for restore in own:
        node = swarm.ready_node(restore.node)
        if node and restore in stopping:
            allowed.discard(node.id)
        elif node and restore.state == "done" and may_start:
            allowed.add(node.id)
    return allowed


def _stops_services(restore: VolumeRestore, records: ClusterRecords) -> bool:
    if restore.state == "returning":
        return save_result(restore, records).state not in (*NOT_SET_ASIDE, "returned")
    return restore.state in ("saving", "exchanging")


def _label_nodes(records: ClusterRecords, swarm: SwarmListing) -> Iterator[Change]:
    """Yield the label changes. A label stays for as long as its service has the constraint."""
    allowed = {}
    unchanged = set()
    for service in swarm.services:
        if own := _holding(service, records.restores):
            allowed[f"{LABEL_PREFIX}{service.name}"] = allowed_nodes(service, own, swarm, records)
        elif is_held(service):
            unchanged.add(f"{LABEL_PREFIX}{service.name}")
    for node in swarm.nodes:
        labels = {
            name: value
            for name, value in node.labels.items()
            if name in unchanged or not name.startswith(LABEL_PREFIX)
        }
        labels |= {name: LABEL_VALUE for name, ids in allowed.items() if node.id in ids}
        if labels != node.labels:
            reason = f"record in the labels of {node.name} whose volumes it has"
            yield SetSwarmNode(node, node.availability, labels, reason)


def _constrain_services(
    records: ClusterRecords, swarm: SwarmListing, now: float
) -> Iterator[Change]:
    for service in swarm.services:
        due = _due_update(service, records, swarm, now)
        if due and not pinning.refusal_of(records, service):
            spec, reason = due
            yield from pinning.update(records, service, spec, now, reason)


def _due_update(
    service: SwarmService, records: ClusterRecords, swarm: SwarmListing, now: float
) -> tuple[JsonObject, str] | None:
    """Return the spec that a service needs next, and the reason."""
    name, others = service.name, other_constraints(service)
    reason = f"remove the constraint by which {name} has waited for its volumes"
    release = with_constraints(service, others), reason
    if jobs.is_left_alone(swarm, service):
        return release if service.is_retired and is_held(service) else None
    if not _holding(service, records.restores):
        return release if _is_release_due(service, records, swarm, now) else None
    if not is_held(service):
        reason = f"add the constraint by which {name} waits for its volumes"
        return with_constraints(service, [*others, constraint(name)]), reason
    pinned = _due_pin(service, records, swarm, now)
    return (pinned, f"pin {name} to its volumes") if pinned else None


def _due_pin(
    service: SwarmService, records: ClusterRecords, swarm: SwarmListing, now: float
) -> JsonObject | None:
    """Return the spec with a pin that the service needs before it is released; otherwise None.

    That is so if its volumes have changed nodes, if it does not start, or if the restore of a
    cluster does not bring back one of its bind mounts.
    """
    for restore in _holding(service, records.restores):
        spec, is_overdue = service.spec, _is_overdue(restore, swarm.all_tasks_of(service), now)
        if restore.is_automatic and (path := _unrestored_path(service, restore, records, swarm)):
            spec = pinning.with_pin(service, location_constraint(path))
        elif restore.has_succeeded and restore.relocates:
            spec = pinning.pinned(service, restore)
        elif is_overdue and _is_recorded_on_target(restore, records, swarm):
            spec = pinning.with_pin(service, pinning.pin_of(service, restore))
        if spec != service.spec:
            return spec
    return None


def _unrestored_path(
    service: SwarmService, restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing
) -> str:
    """Return a lost bind mount that has no backup, and without which the service could start."""
    locations = records.locations(swarm)
    for name in locations.volumes_of(service):
        is_left_out = name.startswith("/") and name not in restore.names
        if is_left_out and locations.is_unreachable(name) and not has_pin(service, name):
            return name
    return ""


def _is_recorded_on_target(
    restore: VolumeRestore, records: ClusterRecords, swarm: SwarmListing
) -> bool:
    locations, target = records.locations(swarm), swarm.ready_node(restore.node)
    return all(target in locations.nodes_of(name) for name in restore.names)


def _is_release_due(
    service: SwarmService, records: ClusterRecords, swarm: SwarmListing, now: float
) -> bool:
    """Whether to release a service. A hold without a record stays: Consul may have lost data."""
    if not is_held(service):  # update it again, or a rollback would restore the constraint
        had_it = constraint(service.name) in service.previous_template.constraints
        # After an update that changes nothing, the Swarm would never schedule a waiting task.
        is_waiting = any(t.is_wanted and not t.node_id for t in swarm.all_tasks_of(service))
        return had_it and not (service.is_updating or is_waiting)
    own = [each for each in records.restores if service.name in each.services]
    if not own:
        return False
    blocked = {name for node in records.nodes.values() for name in node.blocked}
    return blocked.isdisjoint(own[-1].names) or abs(now - own[-1].at) > UNBLOCK_TIMEOUT_S


# -- Awaited volumes


def publish_awaited(
    records: ClusterRecords, restores: Sequence[VolumeRestore], swarm: SwarmListing
) -> Iterator[Change]:
    """Yield the change that publishes which volumes no container may mount while they are empty."""
    awaited = [*_awaited_by_restores(restores, swarm), *_awaited_by_replacements(records, swarm)]
    volumes = tuple(each for each in awaited if each.name or each.path)
    key = records.keys.awaited_volumes
    if volumes:
        text = json.dumps(kv_keys.to_json(AwaitedVolumes(volumes)))
        yield from records.write(key, text, "tell the nodes which volumes await a restore")
    elif records.value(key):
        yield DeleteKeys((key,), "tell the nodes that no volume awaits a restore")


def _awaited_by_restores(
    restores: Sequence[VolumeRestore], swarm: SwarmListing
) -> list[AwaitedVolume]:
    """Return the volumes that are being restored or moved, sorted by name."""
    volumes: dict[str, AwaitedVolume] = {}
    exempt: defaultdict[str, set[str]] = defaultdict(set)
    for restore in restores:
        if restore.holds_services or (restore.is_move and restore.is_running):
            for volume in restore.volumes:
                volumes[volume.name] = _awaited(volume)
                exempt[volume.name] |= _nodes_with_data(restore, swarm)
    return [
        replace(volumes[name], exempt_nodes=tuple(sorted(exempt[name]))) for name in sorted(volumes)
    ]


def _nodes_with_data(restore: VolumeRestore, swarm: SwarmListing) -> set[str]:
    """Return the ids of the nodes on which a restore's volumes may be mounted meanwhile."""
    has_data = restore.state == "done" or not (restore.is_awaited or restore.changes_node)
    names = (restore.source, restore.node if has_data else "")
    ids = {node.id for node in swarm.nodes if node.name in names}
    return ids.union(*restore.other_nodes.values())


def _awaited_by_replacements(records: ClusterRecords, swarm: SwarmListing) -> list[AwaitedVolume]:
    """Return the volumes of lost machines, which a new machine with the same name lacks."""
    awaited = {}
    for repository, lost in records.lost_volumes():
        wanted: list[WantedVolume] = []
        for user in backup_volumes.users(swarm.by_name, [lost.name]):
            wanted += backup_volumes.of_service(user, [lost.name])
        plain = WantedVolume(lost.name, {})
        volume = next((each for each in wanted if each.name == lost.name), plain)
        awaited[repository.name, lost.name] = replace(
            _awaited(volume), lost_node=repository.node, lost_repository=repository.name
        )
    return [awaited[key] for key in sorted(awaited)]


def _awaited(volume: WantedVolume) -> AwaitedVolume:
    """Return an entry with neither a name nor a path for a volume that cannot be blocked."""
    mount = Mount(volume.mount)
    is_bind = volume.name.startswith("/")
    path = volume.name if is_bind else str(mount.driver_options.get("device", ""))
    parts = PurePosixPath(path).parts[1:]
    name = "" if is_bind else volume.name
    is_plain = not mount.driver_options and mount.driver in ("", "local")
    if not all(map(kv_keys.is_name, (name, *parts))) or not (is_plain or parts):
        return AwaitedVolume("")
    labels = {
        key: value
        for key, value in sorted(mount.volume_labels.items())
        if kv_keys.is_name(key) and kv_keys.is_name(str(value))
    }
    return AwaitedVolume(name, labels, parts)

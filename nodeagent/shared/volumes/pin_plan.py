"""Plans and adds the pins that `adopt` and `recover` give to services with data.

A pin is met by the nodes on which the service's tasks are, so that none of them restarts. If such a
node is lost, its task stays pending, and does not start elsewhere on an empty volume.

The callers only supply access to the Swarm: agent/operations/pinning.py on a manager, and
laptop/volumes/pinning.py over SSH.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine import polling
from nodeagent.machine.model import Pin
from nodeagent.machine.protocols import Clock
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups.backup_volumes import is_pinned
from nodeagent.shared.disruption import find_anonymous_data, may_leave_data
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import AnonymousVolume, location_label
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes import pins
from nodeagent.shared.volumes.local_data import LocalData, Pinning
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import SharedStorage, local_mounts, tasks_per_node

TIMEOUT_S = 30.0  # the Swarm refuses an update if the object has changed at the same moment
_DIAGNOSE = "Afterwards, follow the advice of `nodeagent diagnose`."


@frozen_dataclass
class PinPlan:
    pins: tuple[Pin, ...] = ()
    lines: tuple[str, ...] = ()  # for the plan: the pins, and then what cannot be pinned


UNREADABLE_LOG = PinPlan(
    lines=(
        "The Swarm's log cannot be read without a leader, so no service is pinned beforehand. A "
        f"service with data and without a pin can start on another node. {_DIAGNOSE}",
    )
)


@frozen_dataclass
class _Choice:
    """The outcome for one service; a service that cannot be pinned has only a sentence."""

    sentence: str
    pin: Pin | None = None
    stack_line: str = ""


def plan_pins(
    swarm: SwarmListing,
    shared: SharedStorage,
    anonymous: Mapping[str, Sequence[AnonymousVolume]],
) -> PinPlan:
    """Return the plan. `anonymous` are the anonymous volumes with data, by the node's name."""
    locations = Locations(swarm, KvKeys(""), {})
    services = sorted(swarm.services, key=lambda service: service.name)
    unpinned = [each for each in services if _needs_pin(swarm, each, shared)]
    choices = [_choose(locations, each, shared) for each in unpinned]
    choices = [each for each in choices if not (each.pin and _has_pin(swarm, each.pin))]
    lines = []
    for choice in (each for each in choices if each.pin):
        lines.append(choice.sentence)
        if choice.stack_line:
            lines.append("If you deploy it with Docker's client, add this to its `deploy`:")
            lines.append(f"  {choice.stack_line}")
    lines += [each.sentence for each in choices if each.pin is None]
    lines += _describe_anonymous(swarm, anonymous)
    return PinPlan(tuple(each.pin for each in choices if each.pin), tuple(map(one_line, lines)))


def ensure_pins(
    planned: Sequence[Pin],
    clock: Clock,
    list_swarm: Callable[[], SwarmListing],
    add: Callable[[SwarmListing, Pin], str | None],
) -> None:
    """Add those pins that are missing, until the Swarm lists them all; raises HostError.

    `add` returns the Swarm's refusal, if any. It has to label the nodes before it adds the
    constraint, or the Swarm would stop the tasks.
    """
    if not planned:
        return
    cause = "the Swarm does not list the constraint"
    for _ in polling.attempts(clock, interval_s=polling.backoff_s, timeout_s=TIMEOUT_S):
        try:
            swarm = list_swarm()
            planned = missing_pins(swarm, planned)
            if not planned:
                return
            for pin in planned:
                cause = add(swarm, pin) or cause
        except HostError as error:
            cause = error.cause
    raise HostError("pin", one_line(planned[0].service), one_line(cause), "run this again")


def missing_pins(swarm: SwarmListing, planned: Sequence[Pin]) -> list[Pin]:
    """Return the pins that have not taken effect, of the services that still exist."""
    return [pin for pin in planned if pin.service in swarm.by_name and not _has_pin(swarm, pin)]


def _has_pin(swarm: SwarmListing, pin: Pin) -> bool:
    if any(pin.label not in node.labels for node in swarm.nodes if node.id in pin.unlabelled_ids):
        return False
    return pins.is_among(pin.constraint, swarm.by_name[pin.service].template.constraints)


def _needs_pin(swarm: SwarmListing, service: SwarmService, shared: SharedStorage) -> bool:
    """A service without constraints needs one even on a single node, before a second one joins."""
    if not service.is_replicated or service.is_one_off or is_pinned(service):
        return False
    if not local_mounts(service, shared):
        return False
    if not service.template.constraints:
        return True
    suitable = [node for node in swarm.nodes if meets_constraints(service.template, node)]
    is_full = tasks_per_node(service) * len(suitable) == service.replicas > 0
    return may_leave_data(service, swarm.nodes) and not is_full


def _choose(locations: Locations, service: SwarmService, shared: SharedStorage) -> _Choice:
    swarm = locations.swarm
    own = {mount.data_name for mount in local_mounts(service, shared)}
    volumes = [name for name in locations.volumes_of(service) if name in own]
    recorded = [name for name in volumes if len(locations.nodes_of(name)) == 1]
    nodes = _nodes_with_data(swarm, service)
    if reason := _why_unsettled(swarm, service):
        return _unpinned(service, reason)
    if service.replicas > 1 and len(nodes) != service.replicas:  # two could end up on one volume
        return _unpinned(service, "not all of its tasks are running")
    if recorded:
        [home] = locations.nodes_of(recorded[0])
        if any(node.id != home.id for node in nodes):
            return _unpinned(service, f"it runs away from {recorded[0]}, which is on {home.name}")
        return _pinned(service, [home], location_label(recorded[0]), shared)
    if not nodes:
        return _unpinned(service, "it has no running task that shows where its data is")
    unshared = [name for name in volumes if _is_only_on(locations, name, nodes[0])]
    return _pinned(service, nodes, location_label(unshared[0]) if unshared else "", shared)


def _nodes_with_data(swarm: SwarmListing, service: SwarmService) -> list[SwarmNode]:
    """Return the node of each running task. Without any, the only node on which it has run."""
    started = [task for task in swarm.assigned_tasks(service) if task.has_container]
    earlier = {task.node_id for task in swarm.all_tasks_of(service) if task.container_id}
    node_ids = [task.node_id for task in started] or (list(earlier) if len(earlier) == 1 else [])
    return [node for node in map(swarm.node, node_ids) if node.id]


def _why_unsettled(swarm: SwarmListing, service: SwarmService) -> str:
    """Any update resumes an unfinished one, and abandons a task that has no node yet."""
    if service.is_updating or service.is_paused:
        return "its last update has not finished"
    has_pending_task = any(
        task.is_wanted and not task.node_id for task in swarm.all_tasks_of(service)
    )
    is_listed_by_leader = bool(service.version)  # in a stopped manager's log, nothing is updated
    return "one of its tasks has no node" if has_pending_task and is_listed_by_leader else ""


def _is_only_on(locations: Locations, volume: str, node: SwarmNode) -> bool:
    """Whether a volume has no record yet, and all services use it on this node."""
    services = locations.mounted_by.get(volume, [])
    node_ids = {n.id for each in services for n in _nodes_with_data(locations.swarm, each)}
    return node_ids == {node.id} and not locations.nodes_of(volume)


def _pinned(
    service: SwarmService, nodes: Sequence[SwarmNode], label: str, shared: SharedStorage
) -> _Choice:
    pinning = _pinning(service, nodes, label)
    if pinning is None:
        return _Choice(
            f"{service.name} cannot be pinned, because its nodes run different numbers of its "
            "tasks. Afterwards, give each the same number, and follow `nodeagent diagnose`."
        )
    unlabelled = {n.id for n in nodes if pinning.label and pinning.label not in n.labels}
    pin = Pin(
        service.name,
        service.id,
        pinning.constraint,
        pinning.limit,
        pinning.label,
        tuple(sorted(unlabelled)),
    )
    names = " and ".join(sorted({node.name for node in nodes}))
    sources = " and ".join(dict.fromkeys(each.source for each in local_mounts(service, shared)))
    sentence = f"{service.name} is pinned to its data on {names}: {sources}."
    return _Choice(sentence, pin, pinning.stack_line if service.stack else "")


def _pinning(service: SwarmService, nodes: Sequence[SwarmNode], label: str) -> Pinning | None:
    hostnames = tuple(sorted(node.hostname for node in nodes))
    lacks_limit = service.replicas <= 1 and pins.lacks_limit(service)
    return LocalData(service.name, nodes[0].name, hostnames, label, lacks_limit=lacks_limit).pinning


def _unpinned(service: SwarmService, reason: str) -> _Choice:
    return _Choice(f"{service.name} cannot be pinned, because {reason}. {_DIAGNOSE}")


def _describe_anonymous(
    swarm: SwarmListing, anonymous: Mapping[str, Sequence[AnonymousVolume]]
) -> Iterator[str]:
    for data in find_anonymous_data(swarm, anonymous):
        yield (
            f"{data.service} has data {data.anonymous_place}. No pin can keep that data: a new "
            f"task starts without it, and it stays in the stopped container. {_DIAGNOSE}"
        )

"""Decides whether a service's new task starts before its old one stops.

Only a server does, and only if both tasks can run at once. Everything else stops first, so that a
scheduler or a database never runs twice. An `order` in the file always wins.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import Mount, Resources, SwarmService, SwarmTask
from nodeagent.shared.added_settings import UPDATE_CONFIG
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.mounts import (
    CONCURRENT_LABEL,
    anonymous_mounts,
    classify_source,
    is_concurrent,
)

if TYPE_CHECKING:
    from nodeagent.laptop.deploy.target import DeployTarget

_START_FIRST = {"Order": "start-first"}


@frozen_dataclass
class Update:
    """A service whose tasks are replaced."""

    present: SwarmService
    spec: JsonObject  # to send
    image_volumes: Sequence[str] = ()
    is_on_host: bool = False  # in the network `host`
    outage: str = ""  # why its clients will miss it, and what would avoid that

    @property
    def service(self) -> SwarmService:
        return SwarmService.with_spec(self.spec)


def choose_orders(
    updates: Sequence[Update], swarm: SwarmListing, target: DeployTarget
) -> list[Update]:
    """Return the updates with their orders and outages. Raises HostError."""
    nodes = {node.id: node for each in updates for node in swarm.nodes_of(each.present)}
    listening = target.listening_tasks(list(nodes.values())) if nodes else {}
    if any(_needs_room(each.service) and not _why_no_overlap(each) for each in updates):
        swarm = target.read_swarm()[0]  # other stacks reserve memory too
    chosen = []
    for update in (replace(each, spec=UPDATE_CONFIG.remove(each.spec)) for each in updates):
        tasks = [task for task in swarm.tasks_of(update.present) if swarm.is_running(task)]
        asked = [task for task in tasks if swarm.node_of(task).name in listening]
        is_server = any(task.id in listening[swarm.node_of(task).name] for task in asked)
        is_unknown = len(asked) < len(tasks) or (update.is_on_host and bool(tasks))
        if not (is_server or is_unknown):
            chosen.append(update)
            continue
        obstacle = _why_stop_first(update, swarm)
        if not (obstacle or is_server):
            obstacle = "its node could not be asked whether it accepts connections"
        if update.service.update_order == "stop-first" and not obstacle:
            update = replace(update, spec=UPDATE_CONFIG.add(update.spec, _START_FIRST))
            swarm = _with_second_task(swarm, update)
        chosen.append(replace(update, outage=_describe_outage(update.service, tasks, obstacle)))
    return chosen


def with_same_order(update: Update) -> JsonObject:
    """Return the spec of an update that restarts no task. A drain uses the order too."""
    if UPDATE_CONFIG.is_added_to(update.present.spec) and not _why_no_overlap(update):
        is_chosen = "Order" in nested_object(update.spec, "UpdateConfig")
        return update.spec if is_chosen else UPDATE_CONFIG.add(update.spec, _START_FIRST)
    return update.spec


def _why_stop_first(update: Update, swarm: SwarmListing) -> str:
    service = update.service
    if reason := _why_no_overlap(update):
        return reason
    if nested_object(service.spec, "UpdateConfig").get("Order") == "stop-first":
        return "its update_config has `order: stop-first`"
    if _needs_room(service) and not _has_room(swarm, service, update.present):
        has_limit = service.template.max_replicas_per_node
        remedy = "a higher max_replicas_per_node" if has_limit else "lower reservations"
        return f"no node has room for a second task; {remedy} would avoid that"
    return ""


def _why_no_overlap(update: Update) -> str:
    """Return why the old and the new task cannot run at once, whatever the nodes have."""
    service = update.service
    for each in (service, update.present):
        written = [] if is_concurrent(service) else _written_mounts(each, update.image_volumes)
        if written and update.image_volumes:
            return f"only one task may write to its data in {written[0].path}"
        if written:
            label = f"{CONCURRENT_LABEL}=true"
            return f"it writes to {written[0].path}; if two tasks may do that, label it {label}"
        if update.is_on_host or any(it.mode == "host" and it.published for it in each.ports):
            return "it has a port of its node; an ingress port or a proxy would avoid that"
    return ""


def _written_mounts(service: SwarmService, image_volumes: Sequence[str]) -> list[Mount]:
    """A socket or a device is not written to in this sense, but a cache or a log is."""
    mounts = [each for each in service.template.mounts if each.source and not each.is_read_only]
    named = [each for each in mounts if each.kind != "tmpfs" and classify_source(each) != "machine"]
    return [*named, *anonymous_mounts(service, image_volumes)]


def _describe_outage(service: SwarmService, tasks: Sequence[SwarmTask], obstacle: str) -> str:
    at_once = nested_object(service.spec, "UpdateConfig").get("Parallelism", 1)
    has_others = 0 < at_once < len(tasks)  # that serve meanwhile
    if service.update_order == "stop-first":
        if has_others and all(port.mode == "ingress" for port in service.ports):
            return ""
        return f"unavailable{' on each node' * has_others} while it restarts, because {obstacle}"
    if not service.template.has_health_check:
        return "unavailable until its new task listens; a health check would avoid that"
    return ""


# -- Room for a second task


def _needs_room(service: SwarmService) -> bool:
    return bool(_amounts(service.template.reservations) or service.template.max_replicas_per_node)


def _has_room(swarm: SwarmListing, service: SwarmService, present: SwarmService) -> bool:
    """Without room, the new task would be pending for ever."""
    nodes = _nodes_with_room(swarm, service, present)
    needed = swarm.nodes_of(present) if service.is_global else []
    return bool(nodes) and all(node in nodes for node in needed)


def _nodes_with_room(
    swarm: SwarmListing, service: SwarmService, present: SwarmService
) -> list[SwarmNode]:
    template, found = service.template, []
    for node in swarm.nodes:
        tasks = swarm.tasks_on(node)
        own = sum(task.service_id == present.id for task in tasks)
        is_full = 0 < template.max_replicas_per_node <= own
        reserved = sum((_amounts(it.template.reservations) for it in tasks), Counter[str]())
        free = _amounts(node.description.resources) - reserved
        is_usable = node.is_available and meets_constraints(template, node)
        if is_usable and not is_full and _amounts(template.reservations) <= free:
            found.append(node)
    return found


def _amounts(resources: Resources) -> Counter[str]:
    return Counter(memory=resources.memory_bytes, cpus=resources.nano_cpus) + resources.generic


def _with_second_task(swarm: SwarmListing, update: Update) -> SwarmListing:
    """Return the listing in which that task has taken its room, since all are sent at once."""
    service = update.service
    if not _needs_room(service):
        return swarm
    nodes = _nodes_with_room(swarm, service, update.present)[: None if service.is_global else 1]
    task = {"Spec": service.template.data, "Status": {"State": "assigned"}}
    added = [SwarmTask({**task, "NodeID": node.id}) for node in nodes]
    return replace(swarm, tasks=[*swarm.tasks, *added])

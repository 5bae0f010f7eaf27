"""A stand-in for what a Swarm's leader does with replicated services.

It follows swarmkit's manager/orchestrator: `IsTaskDirty`, the updater with its failure actions and
rollbacks, and the restart of a task. Where the real one chooses at random, this one takes the
worse. The lab has some of these scenarios on real Engines.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from functools import cached_property
from typing import Any

from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask

Nodes = Sequence[SwarmNode]


def listed_service(spec: JsonObject, previous: JsonObject | None = None) -> SwarmService:
    """Return a service as a manager lists it; its name is its id."""
    entry = {"ID": spec["Name"], "Version": {"Index": 1}, "Spec": spec, "PreviousSpec": previous}
    return SwarmService(entry)


def endpoint_settings(spec: JsonObject) -> tuple[str, list[JsonObject]]:
    """Return a service's endpoint mode and its ports."""
    endpoint = nested_object(spec, "EndpointSpec")
    return endpoint.get("Mode") or "vip", endpoint.get("Ports") or []


@frozen_dataclass
class Task:
    """A task, also with what the API does not show of it."""

    service_id: str
    slot: int
    node_id: str
    state: str
    is_wanted: bool
    error: str = ""
    spec: JsonObject = field(default_factory=dict)
    ports: tuple[JsonObject, ...] = ()
    id: int = 0
    endpoint: object = None  # of its service, when it was created
    update_number: int = 0  # how many updates its service had had by then
    is_forgotten: bool = False  # by the scheduler

    @property
    def is_running(self) -> bool:
        return self.is_wanted and self.state == "running"

    @cached_property
    def listed(self) -> SwarmTask:
        """The task as a manager lists it."""
        status = {"State": self.state, "Err": self.error, "PortStatus": {"Ports": [*self.ports]}}
        return SwarmTask(
            {
                "ServiceID": self.service_id,
                "Slot": self.slot,
                "NodeID": self.node_id,
                "DesiredState": "running" if self.is_wanted else "shutdown",
                "UpdatedAt": datetime.fromtimestamp(self.id, timezone.utc).isoformat(),
                "Spec": self.spec,
                "Status": status,
            }
        )


@dataclass
class Updater:
    """One run of swarmkit's updater; another spec cancels it."""

    config: JsonObject
    slots: list[list[int]]  # the ids of the tasks in each slot that is still to be updated
    replaced: dict[int, list[int]] = field(default_factory=dict)  # by the id of the new task


@dataclass
class Orchestrator:
    """Services and tasks; each `tick` brings every task one state further."""

    services: dict[str, SwarmService] = field(default_factory=dict)  # by name, which is the id
    tasks: list[Task] = field(default_factory=list)  # a task's id is its position
    attached_nodes: set[str] = field(default_factory=set)  # with standalone containers on overlays
    failing: set[str] = field(default_factory=set)  # services or images whose new tasks fail
    hanging: set[str] = field(default_factory=set)  # services whose new tasks start for ever
    removed_secrets: set[str] = field(default_factory=set)
    updaters: dict[str, Updater] = field(default_factory=dict)
    updates: Counter[str] = field(default_factory=Counter)  # also those that were refused
    starts: Counter[str] = field(default_factory=Counter)  # of tasks, after the first ones
    fewest: dict[str, int] = field(default_factory=dict)  # tasks that ever ran, by service
    most: dict[str, int] = field(default_factory=dict)  # and that ran or were starting

    def create(self, name: str, node_ids: Sequence[str], **fields: object) -> None:
        """Make a service with a running task on each of these nodes."""
        spec: JsonObject = {
            "Name": name,
            "Labels": {},
            "TaskTemplate": {"ContainerSpec": {"Image": f"{name}:2"}},
            "Mode": {"Replicated": {"Replicas": len(node_ids)}},
            **fields,
        }
        self.services[name] = listed_service(spec)
        for slot, node_id in enumerate(node_ids, 1):
            self._change(self._start(name, slot), node_id=node_id, state="running")
        self._count()

    def on_node(self, node_id: str) -> list[Task]:
        return [task for task in self.tasks if task.node_id == node_id and task.is_wanted]

    def wanted(self, name: str) -> list[Task]:
        return [task for task in self.tasks if task.service_id == name and task.is_wanted]

    def running(self, name: str) -> list[str]:
        """The ids of the nodes of a service's running tasks."""
        return sorted(task.node_id for task in self.wanted(name) if task.is_running)

    def update(self, seen: SwarmService, spec: JsonObject | None, nodes: Nodes) -> str:
        """Update a service, or with None roll it back; return why that is refused, or ""."""
        service = self.services[seen.id]
        if service.version != seen.version:
            return ""
        self.updates[service.id] += 1
        container = nested_object(spec or service.spec, "TaskTemplate", "ContainerSpec")
        for secret in container.get("Secrets", ()):
            if secret["SecretName"] in self.removed_secrets:
                return f"secret not found: {secret['SecretName']}"
        new_spec = copy.deepcopy(spec or service.previous)
        if new_spec is None:
            return "service does not have a previous spec"
        state = "" if spec else "rollback_started"
        self._set(service.id, Spec=new_spec, PreviousSpec=service.spec, update=state)
        self._begin_update(service.id, nodes)
        return ""

    def roll_back(self, name: str, nodes: Nodes) -> str:
        return self.update(self.services[name], None, nodes)

    def tick(self, nodes: Nodes) -> None:
        usable = {node.id for node in nodes if node.availability != "drain"}
        for id_ in [task.id for task in self.tasks if task.is_wanted]:
            task = self.tasks[id_]
            if not task.is_wanted:
                continue
            if task.node_id and task.node_id not in usable:
                self._restart(task, "shutdown", "", nodes)
            elif task.state == "pending":
                self._schedule(task, nodes)
            elif task.state == "starting":
                self._run(task, nodes)
            self._count()
        for name in list(self.updaters):
            self._continue_update(name, nodes)

    def _count(self) -> None:
        for name in self.services:
            running = len(self.running(name))
            begun = sum(task.state != "pending" for task in self.wanted(name))
            self.fewest[name] = min(self.fewest.get(name, running), running)
            self.most[name] = max(self.most.get(name, 0), begun)

    def _set(self, name: str, update: str, **keys: Any) -> None:
        service = self.services[name]
        keys |= {"Version": {"Index": service.version + 1}, "UpdateStatus": {"State": update}}
        self.services[name] = SwarmService(service.data | keys)

    def _change(self, task: Task, **fields: Any) -> None:
        self.tasks[task.id] = replace(self.tasks[task.id], **fields)

    def _shut_down(self, ids: Sequence[int]) -> None:
        for id_ in ids:
            if self.tasks[id_].is_wanted:
                self._change(self.tasks[id_], state="shutdown", is_wanted=False)

    def _start(self, name: str, slot: int) -> Task:
        spec, id_ = self.services[name].spec, len(self.tasks)
        mode, ports = endpoint_settings(spec)
        task = Task(
            name,
            slot,
            node_id="",
            state="pending",
            is_wanted=True,
            spec=spec["TaskTemplate"],
            ports=tuple(port for port in ports if port.get("PublishMode") == "host"),
            id=id_,
            endpoint=(mode, ports),
            update_number=self.updates[name],
        )
        self.tasks.append(task)
        return task

    def _begin_update(self, name: str, nodes: Nodes) -> None:
        service = self.services[name]
        self.updaters.pop(name, None)
        dirty = []
        for slot in sorted({task.slot for task in self.wanted(name)}):
            tasks = [task for task in self.wanted(name) if task.slot == slot]
            if len(tasks) > 1 or _is_dirty(service, tasks[0], nodes):
                dirty.append([task.id for task in tasks])
        if not dirty and not service.is_updating:
            return
        if not service.update_state:
            self._set(name, update="updating")
        key = "RollbackConfig" if service.is_rolled_back else "UpdateConfig"
        self.updaters[name] = Updater(service.spec.get(key) or {"Parallelism": 1}, dirty)
        self._continue_update(name, nodes)

    def _continue_update(self, name: str, nodes: Nodes) -> None:
        service, updater = self.services[name], self.updaters[name]
        parallelism = updater.config.get("Parallelism") or len(self.tasks)
        while updater.slots and len(updater.replaced) < parallelism:
            ids = updater.slots.pop(0)
            clean = [id_ for id_ in ids if not _is_dirty(service, self.tasks[id_], nodes)]
            if clean:  # of two, the one that is not known to work stays
                self._shut_down([id_ for id_ in ids if id_ != clean[-1]])
                continue
            updater.replaced[self._start(name, self.tasks[ids[0]].slot).id] = ids
            if updater.config.get("Order") != "start-first":
                self._shut_down(ids)
        self._count()
        if updater.slots or updater.replaced:
            return
        del self.updaters[name]  # a slot that has got a second task meanwhile keeps it
        self._set(name, update="rollback_completed" if service.is_rolled_back else "completed")

    def _schedule(self, task: Task, nodes: Nodes) -> None:
        platforms = nested_object(task.spec, "Placement").get("Platforms") or [{"OS": "linux"}]
        candidates = []
        for node in nodes:
            is_usable = (node.state, node.availability) == ("ready", "active")
            if is_usable and _matches(task.spec, node) and platforms[0]["OS"] == "linux":
                there = self.on_node(node.id)
                alike = [other for other in there if other.service_id == task.service_id]
                candidates.append((len(alike), len(there), node.id))
        if task.is_forgotten:
            return
        if not candidates:  # scheduler.go, `noSuitableNode`
            is_outdated = task.update_number < self.updates[task.service_id]
            self._change(task, error="no suitable node", is_forgotten=is_outdated)
            return
        self.starts[task.service_id] += 1
        self._change(task, node_id=min(candidates)[2], state="starting", error="")

    def _run(self, task: Task, nodes: Nodes) -> None:
        name = task.service_id
        if name in self.hanging:
            return
        if self.failing & {name, task.spec["ContainerSpec"]["Image"]}:
            self._restart(task, "failed", "task: non-zero exit (137): unhealthy container", nodes)
            return
        self._change(task, state="running")
        if name in self.updaters:
            self._shut_down(self.updaters[name].replaced.pop(task.id, ()))

    def _restart(self, task: Task, state: str, error: str, nodes: Nodes) -> None:
        """End a task, and start another in its slot, whatever else that has."""
        name = task.service_id
        self._change(task, state=state, is_wanted=False, error=error)
        self._start(name, task.slot)
        service, updater = self.services[name], self.updaters.get(name)
        if updater is None or updater.replaced.pop(task.id, None) is None:
            return
        action = updater.config.get("FailureAction", "pause")
        if action == "continue":
            return
        del self.updaters[name]
        if action == "rollback" and not service.is_rolled_back:
            self._set(name, Spec=service.previous, PreviousSpec=None, update="rollback_started")
            self._begin_update(name, nodes)
        else:
            self._set(name, update="rollback_paused" if service.is_rolled_back else "paused")


def _matches(template: JsonObject, node: SwarmNode) -> bool:
    """Whether a node meets the constraints; they can name its id or its host name.

    `OnlyOn` stands for a reservation that only one node can meet.
    """
    if nested_object(template, "Resources").get("OnlyOn", node.id) != node.id:
        return False
    for constraint in nested_object(template, "Placement").get("Constraints", ()):
        if ("==" in constraint) != (constraint.rpartition("=")[2].strip() in (node.id, node.name)):
            return False
    return True


def _is_dirty(service: SwarmService, task: Task, nodes: Nodes) -> bool:
    """A task that differs only in its placement is clean, whatever its ports are."""
    wanted = {"ForceUpdate": 0, "Placement": None, **service.spec["TaskTemplate"]}
    present = {"ForceUpdate": 0, "Placement": None, **task.spec}
    if wanted == present:
        return task.endpoint != endpoint_settings(service.spec)
    if {**wanted, "Placement": None} != {**present, "Placement": None}:
        return True
    return not any(node.id == task.node_id and _matches(wanted, node) for node in nodes)

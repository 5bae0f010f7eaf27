"""A stand-in for what a Swarm's leader does with replicated services.

It follows swarmkit's manager/orchestrator: `IsTaskDirty`, the updater, and the restart of a failed
task. Where the real one chooses at random, this one takes the worse. tests/lab/test_drain.py has
the same stories on real Engines.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from nodeagent.machine.consul_api import section
from nodeagent.machine.model import JsonObject, SwarmNode
from nodeagent.machine.swarm_services import SwarmService, SwarmTask

Nodes = Sequence[SwarmNode]


@dataclass
class Orchestrator:
    """Services and tasks; each `tick` brings every task one state further."""

    services: dict[str, SwarmService] = field(default_factory=dict)  # by name, which is the id
    tasks: list[SwarmTask] = field(default_factory=list)
    failing: set[str] = field(default_factory=set)  # services whose new tasks fail
    hanging: set[str] = field(default_factory=set)  # those whose new tasks are starting for ever
    updates: Counter[str] = field(default_factory=Counter)  # a task has its number as `changed_at`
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
        self.services[name] = SwarmService(name, 1, spec)
        template = spec["TaskTemplate"]
        for slot, node_id in enumerate(node_ids, 1):
            self.tasks.append(SwarmTask(name, slot, node_id, "running", True, spec=template))
        self._count()

    def on_node(self, node_id: str) -> list[SwarmTask]:
        return [task for task in self.tasks if task.node_id == node_id and task.is_wanted]

    def running(self, name: str) -> list[str]:
        """The ids of the nodes of a service's running tasks."""
        return sorted(task.node_id for task in self._wanted(name) if task.is_running)

    def update(self, seen: SwarmService, spec: JsonObject, nodes: Nodes) -> None:
        service = self.services.get(seen.id)
        if service is None or service.version != seen.version:
            return
        service = SwarmService(service.id, service.version + 1, copy.deepcopy(spec), service.spec)
        self.services[service.id] = service
        self.updates[service.id] += 1
        self._begin_update(service, nodes)
        self._count()

    def roll_back(self, name: str, nodes: Nodes) -> None:
        service = self.services[name]
        assert service.previous is not None
        self.update(service, service.previous, nodes)

    def tick(self, nodes: Nodes) -> None:
        usable = {node.id for node in nodes if node.availability != "drain"}
        for task in [task for task in self.tasks if task.is_wanted]:
            if task not in self.tasks:
                continue
            if task.node_id and task.node_id not in usable:
                self._end(task, "shutdown")
                self._start(task.service_id, task.slot)
            elif task.state == "pending":
                self._schedule(task, nodes)
            elif task.state == "starting":
                self._go_on(task)
            self._count()
        for name, service in self.services.items():
            if service.update == "updating" and all(t.is_running for t in self._wanted(name)):
                self._set_update(name, "completed")

    def _wanted(self, name: str) -> list[SwarmTask]:
        return [task for task in self.tasks if task.service_id == name and task.is_wanted]

    def _count(self) -> None:
        for name in self.services:
            running = len(self.running(name))
            begun = sum(task.state != "pending" for task in self._wanted(name))
            self.fewest[name] = min(self.fewest.get(name, running), running)
            self.most[name] = max(self.most.get(name, 0), begun)

    def _set_update(self, name: str, state: str) -> None:
        service = self.services[name]
        self.services[name] = replace(service, update=state, version=service.version + 1)

    def _change(self, task: SwarmTask, changed: SwarmTask) -> None:
        self.tasks[self.tasks.index(task)] = changed

    def _end(self, task: SwarmTask, state: str, error: str = "") -> None:
        self._change(task, replace(task, state=state, is_wanted=False, error=error))

    def _start(self, name: str, slot: int) -> None:
        template = self.services[name].spec["TaskTemplate"]
        number = f"{self.updates[name]:04}"
        self.tasks.append(SwarmTask(name, slot, "", "pending", True, "", number, template))

    def _begin_update(self, service: SwarmService, nodes: Nodes) -> None:
        config = section(service.spec, "UpdateConfig")
        is_held_after_first = config.get("Delay", 0) > 60 * 10**9
        left = config.get("Parallelism", 0) if is_held_after_first else len(self.tasks)
        for slot in sorted({task.slot for task in self._wanted(service.id)}):
            tasks = [task for task in self._wanted(service.id) if task.slot == slot]
            clean = [task for task in tasks if not _is_dirty(service, task, nodes)]
            if (len(tasks) == 1 and clean) or not left:
                continue
            left -= 1
            self._set_update(service.id, "updating")
            if not clean:
                self._start(service.id, slot)
            if clean or config.get("Order") != "start-first":
                for task in tasks:
                    if task not in clean[-1:]:  # of two, the one that is not known to work stays
                        self._end(task, "shutdown")

    def _schedule(self, task: SwarmTask, nodes: Nodes) -> None:
        platforms = section(task.spec, "Placement").get("Platforms") or [{"OS": "linux"}]
        places = []
        for node in nodes:
            is_usable = (node.state, node.availability) == ("ready", "active")
            if is_usable and _matches(task.spec, node) and platforms[0]["OS"] == "linux":
                there = self.on_node(node.id)
                alike = [other for other in there if other.service_id == task.service_id]
                places.append((len(alike), len(there), node.id))
        if task.changed_at == "stranded":
            return
        if not places and int(task.changed_at) < self.updates[task.service_id]:
            self._change(task, replace(task, changed_at="stranded"))  # never looked at again
            return
        if not places:
            self._change(task, replace(task, error="no suitable node"))
            return
        self.starts[task.service_id] += 1
        self._change(task, replace(task, node_id=min(places)[2], state="starting", error=""))

    def _go_on(self, task: SwarmTask) -> None:
        name = task.service_id
        if name in self.hanging:
            return
        is_updating = self.services[name].update == "updating"
        if name in self.failing:
            self._end(task, "failed", "task: non-zero exit (137): unhealthy container")
            self._start(name, task.slot)
            if is_updating:
                self._set_update(name, "paused")
            return
        others = [other for other in self._wanted(name) if other.slot == task.slot]
        others.remove(task)
        self._change(task, replace(task, state="running"))
        for other in others if is_updating else ():
            self._end(other, "shutdown")


def _matches(template: JsonObject, node: SwarmNode) -> bool:
    """Whether a node meets the constraints, all of which are about `node.id` here."""
    for constraint in section(template, "Placement").get("Constraints", ()):
        if ("==" in constraint) != (constraint.rpartition("=")[2].strip() == node.id):
            return False
    return True


def _is_dirty(service: SwarmService, task: SwarmTask, nodes: Nodes) -> bool:
    template = service.spec["TaskTemplate"]
    if template == task.spec:
        return False
    if {**template, "Placement": None} != {**task.spec, "Placement": None}:
        return True
    return not any(node.id == task.node_id and _matches(template, node) for node in nodes)

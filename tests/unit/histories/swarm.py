"""A stand-in for a Swarm and its nodes' Engines, whose containers write rows into real directories.

It has what the rules for data rely on: constraints, `MaxReplicas`, containers that take time to
stop, tasks that outlive their service, and images that fail. The campaign `volume_writers` shows
the same on the real Engine.
"""

from __future__ import annotations

import copy
import itertools
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from nodeagent.core.errors import HostError
from nodeagent.machine.swarm.nodes import meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask, TaskTemplate
from nodeagent.machine.volumes.listings import ListedContainer, Volume

BROKEN_IMAGE = "postgres:broken"
KEPT_TASKS = 4  # that have ended, for each service


@dataclass(eq=False)
class Container:
    """A running container. It keeps its directories, even if they are renamed."""

    name: str
    node: str
    directories: dict[str, int]  # open descriptors, by the volume
    labels: dict[str, str] = field(default_factory=dict)
    stops_in: int = -1  # ticks; negative until it is told to stop

    @property
    def service(self) -> str:
        return self.labels.get("com.docker.swarm.service.name", "")


@dataclass
class Engine:
    """One node's volumes and containers."""

    swarm: Swarm
    node: str

    def place(self, name: str) -> Path:
        return self.swarm.top / self.node / name / "_data"

    def volumes(self):
        names = sorted(path.name for path in (self.swarm.top / self.node).glob("*"))
        return [{"Name": n, "Driver": "local", "Mountpoint": str(self.place(n))} for n in names]

    def volumes_by_name(self):
        return {entry["Name"]: Volume(entry) for entry in self.volumes()}

    def create_volume(self, name, _mount=None):
        if not self.place(name).parent.exists():
            self.place(name).mkdir(parents=True)
        return self.volumes_by_name()[name]

    def remove_volume(self, name):
        if not any(name in each.directories for each in self._running):
            shutil.rmtree(self.place(name).parent, ignore_errors=True)

    def pull_if_missing(self, image, _registry_auth):
        if image == BROKEN_IMAGE:
            raise HostError("pull", image, "manifest unknown")

    def containers(self):
        return [
            ListedContainer(
                {
                    "Id": each.name,
                    "Names": [f"/{each.name}"],
                    "State": "running",
                    "Labels": each.labels,
                    "Mounts": [{"Type": "volume", "Name": n, "RW": True} for n in each.directories],
                }
            )
            for each in self._running
        ]

    def stop(self, container, _timeout_s=0):
        for each in self._running:
            if each.name == container.id:
                self.swarm.end(each)

    restart = stop

    @property
    def _running(self):
        return [each for each in self.swarm.containers if each.node == self.node]


@dataclass
class StoredReleases:
    """The configs in which `deploy` stores releases."""

    entries: dict[str, dict[str, Any]] = field(default_factory=dict)  # by name

    def of(self, stack: str):
        own = [each for name, each in self.entries.items() if name.startswith(f"{stack}.")]
        return copy.deepcopy(own)

    def store(self, requests) -> bool:
        """Return whether these requests are for releases."""
        own = [each for each in requests if ".release-" in each.name]
        for request in own:
            assert (request.name in self.entries) == ("/update" in request.path)
            self.entries[request.name] = {"ID": "id", "Version": {"Index": 1}, "Spec": request.body}
        return bool(own)

    def remove(self, words) -> bool:
        return bool([self.entries.pop(name) for name in words if ".release-" in name])


@dataclass
class Swarm:
    """`tick` brings each task one state further."""

    top: Path
    list_nodes: Callable[[], Any]
    now: Callable[[], float]
    random: Any
    on_start: Callable[[Container], None]
    services: dict[str, dict[str, Any]] = field(default_factory=dict)  # by name
    releases: StoredReleases = field(default_factory=StoredReleases)
    networks: dict[str, dict[str, Any]] = field(default_factory=dict)  # likewise
    tasks: list[dict[str, Any]] = field(default_factory=list)
    containers: list[Container] = field(default_factory=list)
    _numbers: Any = field(default_factory=lambda: itertools.count(1))

    def list_services(self) -> list[SwarmService]:
        return [SwarmService(copy.deepcopy(each)) for each in self.services.values()]

    def list_tasks(self):
        return [SwarmTask({**each, "Status": dict(each["Status"])}) for each in self.tasks]

    def service(self, name_or_id: str) -> SwarmService:
        [found] = [each for each in self.list_services() if name_or_id in (each.name, each.id)]
        return found

    def put(self, spec) -> None:
        """Create or update a service."""
        new = {"ID": f"service{next(self._numbers)}", "CreatedAt": self._time, "Spec": None}
        entry = self.services.setdefault(spec["Name"], new)
        entry |= {"PreviousSpec": entry["Spec"], "Spec": copy.deepcopy(spec)}
        entry |= {"Version": {"Index": next(self._numbers)}, "UpdatedAt": self._time}

    def scale(self, name: str, replicas: int) -> None:
        self.put(self.service(name).spec | {"Mode": {"Replicated": {"Replicas": replicas}}})

    def remove(self, name_or_id: str) -> None:
        del self.services[self.service(name_or_id).name]

    # -- Containers

    def run(self, name: str, node: str, volumes, labels=None) -> bool:
        """Start a container, unless one of its volumes is blocked."""
        places = {each: Engine(self, node).create_volume(each).path for each in volumes}
        if not all(place.exists() for place in places.values()):
            return False
        directories = {each: os.open(place, os.O_RDONLY) for each, place in places.items()}
        self.containers.append(Container(name, node, directories, labels or {}))
        self.on_start(self.containers[-1])
        return True

    def end(self, container: Container) -> None:
        self.containers.remove(container)
        for descriptor in container.directories.values():
            os.close(descriptor)
        for task in self.tasks:
            if task["ID"] == container.name:
                was_wanted = task["DesiredState"] == "running"
                self._set(task, "failed" if was_wanted else "shutdown", "shutdown")

    # -- The orchestrator

    def tick(self) -> None:
        for container in list(self.containers):
            container.stops_in -= container.stops_in > 0
            if container.stops_in == 0:
                self.end(container)
        nodes = {node.id: node for node in self.list_nodes() if node.state == "ready"}
        services = {each.id: each for each in self.list_services()}
        for task in self._wanted():
            service, node = services.get(task["ServiceID"]), nodes.get(task["NodeID"])
            if service is None or task["Slot"] > service.replicas or _is_dirty(task, service, node):
                self._shut_down(task)
        for service in services.values():
            for slot in range(1, service.replicas + 1):
                self._advance(service, slot, nodes)
        self._forget_old_tasks(services)

    def _wanted(self, service: SwarmService | None = None):
        tasks = [each for each in self.tasks if each["DesiredState"] == "running"]
        return [each for each in tasks if service is None or each["ServiceID"] == service.id]

    def _shut_down(self, task) -> None:
        container = next((each for each in self.containers if each.name == task["ID"]), None)
        self._set(task, "running" if container else "shutdown", "shutdown")
        if container:
            container.stops_in = self.random.randint(1, 6)

    def _advance(self, service: SwarmService, slot: int, nodes) -> None:
        own = [t for t in self.tasks if (t["ServiceID"], t["Slot"]) == (service.id, slot)]
        task = next((each for each in own if each["DesiredState"] == "running"), None)
        if task is None:
            task = {"ID": f"task{next(self._numbers)}", "ServiceID": service.id, "Slot": slot}
            task |= {"NodeID": "", "CreatedAt": self._time, "Spec": service.template.data}
            self._set(task, "pending", "running")
            self.tasks.append(task)
        state = task["Status"]["State"]
        if state == "pending":
            self._schedule(task, service, nodes)
        elif state == "ready" and not any(each["Status"]["State"] == "running" for each in own):
            self._start(task, service, nodes[task["NodeID"]].name)

    def _schedule(self, task, service: SwarmService, nodes) -> None:
        taken = [each["NodeID"] for each in self._wanted(service)]
        limit = service.template.max_replicas_per_node or len(taken) + 1
        suitable = [n.id for n in nodes.values() if meets_constraints(service.template, n)]
        if suitable := sorted(id_ for id_ in suitable if taken.count(id_) < limit):
            task |= {"NodeID": self.random.choice(suitable), "Spec": service.template.data}
            self._set(task, "ready", "running")
        else:
            task["Status"]["Err"] = "no suitable node"

    def _start(self, task, service: SwarmService, node: str) -> None:
        labels = {"com.docker.swarm.service.name": service.name}
        labels["com.docker.swarm.service.id"] = service.id
        volumes = [mount.source for mount in service.template.mounts]
        if service.template.image != BROKEN_IMAGE and self.run(task["ID"], node, volumes, labels):
            self._set(task, "running", "running")
        else:
            self._set(task, "rejected", "shutdown")
            task["Status"]["Err"] = "the container cannot start"

    def _forget_old_tasks(self, services) -> None:
        kept: dict[str, int] = {}
        for task in reversed(list(self.tasks)):
            id_ = task["ServiceID"]
            if task["DesiredState"] == "shutdown" and task["Status"]["State"] != "running":
                kept[id_] = kept.get(id_, 0) + 1
                is_of_slot = id_ in services and task["Slot"] <= services[id_].replicas
                if kept[id_] > KEPT_TASKS or not is_of_slot:
                    self.tasks.remove(task)

    def _set(self, task, state: str, desired_state: str) -> None:
        status: dict[str, Any] = {"State": state, "Timestamp": self._time}
        if state == "running":
            status |= {"Message": "started", "ContainerStatus": {"ContainerID": task["ID"]}}
        task |= {"Status": status, "DesiredState": desired_state, "UpdatedAt": self._time}

    @property
    def _time(self) -> str:
        return datetime.fromtimestamp(self.now(), timezone.utc).isoformat()


def _is_dirty(task, service: SwarmService, node) -> bool:
    """A change of the placement alone keeps a task, if its node still meets the constraints."""
    if not TaskTemplate(task["Spec"]).is_same_as(service.template, but_for="Placement"):
        return True
    return bool(task["NodeID"]) and not (node and meets_constraints(service.template, node))

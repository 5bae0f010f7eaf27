"""A stand-in for a Swarm and its nodes' Engines, whose containers write rows into real directories.

It has what the rules for data rely on: constraints, `MaxReplicas`, containers that take time to
stop, tasks that outlive their service, and images that fail. The campaign `volume_writers` shows
the same on the real Engine.

It also has what the rules for jobs rely on: programs that exit, restart policies, health checks,
the Swarm's own jobs, and elections. tests/contract/test_simulated_swarm.py compares those with an
Engine before 29.6. It has no restart delays, no global services and no `update_config`.
"""

from __future__ import annotations

import copy
import itertools
import os
import pickle
import re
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
CHECK_THAT_PASSES_ONCE = ["CMD", "mkdir", "/checked"]
_PROGRAM = re.compile(r"sleep (\d+) & wait; exit (\d+)")
_ENDED = ("complete", "failed", "rejected", "shutdown")


def program(seconds: int, exit_code: int = 0) -> str:
    """Return a script that a shell runs as the simulation does. It exits with 0 on SIGTERM."""
    return f"trap 'exit 0' TERM; sleep {seconds} & wait; exit {exit_code}"


@dataclass(eq=False)
class Container:
    """A running container. It keeps its directories, even if they are renamed."""

    name: str
    node: str
    directories: dict[str, int]  # open descriptors, by the volume
    labels: dict[str, str] = field(default_factory=dict)
    template: TaskTemplate = field(default_factory=lambda: TaskTemplate({}))
    stops_in: int = -1  # ticks; negative until it is told to stop
    age: int = 0  # ticks
    exit_code: int | None = None  # if its program has come to its end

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

    def numbers(self, stack: str) -> list[int]:
        return sorted(int(each["Spec"]["Name"].rpartition("-")[2]) for each in self.of(stack))

    def store(self, requests) -> bool:
        """Return whether these requests are for releases."""
        own = [each for each in requests if ".release-" in each.name]
        for request in own:
            assert (request.name in self.entries) == ("/update" in request.path)
            self.entries[request.name] = {"ID": "id", "Version": {"Index": 1}, "Spec": request.body}
        return bool(own)

    def remove(self, names) -> bool:
        return bool([self.entries.pop(name) for name in names if ".release-" in name])


@dataclass
class Swarm:
    """`tick` brings each task one state further, and is one second for a `program`."""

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
    _unreconciled: set[str] = field(default_factory=set)  # the names of services
    _numbers: Any = field(default_factory=lambda: itertools.count(1))

    def list_services(self) -> list[SwarmService]:
        copies = pickle.loads(pickle.dumps(self.services))
        return list(map(SwarmService, copies.values()))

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
        if SwarmService(entry).is_swarm_job:
            entry["JobStatus"] = {"JobIteration": entry["Version"]}
        self._unreconciled.add(spec["Name"])

    def elect(self) -> None:
        """A new leader reconciles every service."""
        self._unreconciled.update(self.services)

    def scale(self, name: str, replicas: int) -> None:
        self.put(self.service(name).spec | {"Mode": {"Replicated": {"Replicas": replicas}}})

    def remove(self, name_or_id: str) -> None:
        del self.services[self.service(name_or_id).name]

    # -- Containers

    def run(self, name: str, node: str, volumes, labels=None, template=None) -> bool:
        """Start a container, unless one of its volumes is blocked."""
        places = {each: Engine(self, node).create_volume(each).path for each in volumes}
        if not all(place.exists() for place in places.values()):
            return False
        directories = {each: os.open(place, os.O_RDONLY) for each, place in places.items()}
        template = template or TaskTemplate({})
        self.containers.append(Container(name, node, directories, labels or {}, template))
        self.on_start(self.containers[-1])
        return True

    def end(self, container: Container, state: str = "failed") -> None:
        """Its task stays wanted until the orchestrator has decided on a restart."""
        self.containers.remove(container)
        for descriptor in container.directories.values():
            os.close(descriptor)
        for task in (each for each in self.tasks if each["ID"] == container.name):
            if task["Status"]["State"] not in _ENDED:
                self._set(task, state if _is_wanted(task) else "shutdown")
            if task["Status"]["State"] == "failed":
                task["Status"]["Err"] = "task: non-zero exit"

    def _run_for_a_tick(self, container: Container) -> None:
        container.age += 1
        container.stops_in -= container.stops_in > 0
        script = _PROGRAM.search(" ".join(container.template.arguments))
        check = container.template.health_check.test
        if container.stops_in == 0:
            self.end(container)
        elif check == CHECK_THAT_PASSES_ONCE and container.age > 2:
            self.end(container, "complete" if script else "failed")
        elif script and container.age > int(script[1]):
            container.exit_code = int(script[2])
            self.end(container, "failed" if container.exit_code else "complete")

    # -- The orchestrator

    def tick(self) -> None:
        for container in list(self.containers):
            self._run_for_a_tick(container)
        nodes = {node.id: node for node in self.list_nodes() if node.state == "ready"}
        services = {each["ID"]: SwarmService(each) for each in self.services.values()}
        for task in self._wanted():
            self._enforce(task, services.get(task["ServiceID"]), nodes.get(task["NodeID"]))
        for service in services.values():
            for slot in range(1, service.replicas + 1):
                self._advance(service, slot, nodes)
        self._unreconciled.clear()
        self._forget_old_tasks(services)

    def _wanted(self, service: SwarmService | None = None):
        tasks = list(filter(_is_wanted, self.tasks))
        return [each for each in tasks if service is None or each["ServiceID"] == service.id]

    def _enforce(self, task, service: SwarmService | None, node) -> None:
        """Stop a task that its service no longer wants, or that may not stay on its node."""
        if service is None or not _is_of_iteration(task, service):
            self._shut_down(task)
        elif task["Slot"] > service.replicas:
            self._shut_down(task, "remove")
        elif _is_outdated(task, service, node):
            self._shut_down(task)
            self._unreconciled.add(service.name)
        elif task["NodeID"] and not (node and meets_constraints(service.template, node)):
            is_restarted = service.template.restart_condition == "any"
            self._shut_down(task, "shutdown" if is_restarted else task["DesiredState"])
            if not is_restarted:  # even a job's task that is complete
                self._set(task, "rejected")
                task["Status"]["Err"] = "assigned node no longer meets constraints"

    def _shut_down(self, task, desired_state: str = "shutdown") -> None:
        container = next((each for each in self.containers if each.name == task["ID"]), None)
        state = task["Status"]["State"]
        task["DesiredState"] = desired_state
        if state not in _ENDED:
            self._set(task, state if container else "shutdown")
        if container and container.stops_in < 0:
            container.stops_in = self.random.randint(1, 6)

    def _advance(self, service: SwarmService, slot: int, nodes) -> None:
        own = [t for t in self.tasks if (t["ServiceID"], t["Slot"]) == (service.id, slot)]
        task = next(filter(_is_wanted, own), None)
        if task is None:
            is_due = self._lacks_a_task(service, own, nodes)
        elif task["Status"]["State"] == "complete" and service.is_swarm_job:
            return
        elif is_due := task["Status"]["State"] in _ENDED:
            task["DesiredState"] = "shutdown"
            is_due = _is_restarted(service, own)
        if is_due:
            task = self._add_task(service, slot)
        state = task["Status"]["State"] if task else ""
        names = {each.name for each in self.containers}
        if state == "pending":
            self._schedule(task, service, nodes)
        elif task and state == "ready" and names.isdisjoint(each["ID"] for each in own):
            self._start(task, service, nodes[task["NodeID"]].name)

    def _lacks_a_task(self, service: SwarmService, own, nodes) -> bool:
        """Whether a slot without a wanted task gets one. A job's does, whatever its policy."""
        own = [each for each in own if each["DesiredState"] != "remove"]
        if not own or service.template.restart_condition == "any":
            return True
        if service.name not in self._unreconciled:
            return False
        is_outdated = _is_outdated(own[-1], service, nodes.get(own[-1]["NodeID"]))
        return service.is_swarm_job or is_outdated or _is_restarted(service, own)

    def _add_task(self, service: SwarmService, slot: int):
        task = {"ID": f"task{next(self._numbers)}", "ServiceID": service.id, "Slot": slot}
        task |= {"NodeID": "", "CreatedAt": self._time, "Spec": service.template.data}
        task["DesiredState"] = "complete" if service.is_swarm_job else "running"
        if service.is_swarm_job:
            task["JobIteration"] = {"Index": service.job_iteration}
        self._set(task, "pending")
        self.tasks.append(task)
        return task

    def _schedule(self, task, service: SwarmService, nodes) -> None:
        taken = [t["NodeID"] for t in self._wanted(service) if t["Status"]["State"] not in _ENDED]
        limit = service.template.max_replicas_per_node or len(taken) + 1
        suitable = [n.id for n in nodes.values() if meets_constraints(service.template, n)]
        if suitable := sorted(id_ for id_ in suitable if taken.count(id_) < limit):
            task |= {"NodeID": self.random.choice(suitable), "Spec": service.template.data}
            self._set(task, "ready")
        else:
            task["Status"]["Err"] = "no suitable node"

    def _start(self, task, service: SwarmService, node: str) -> None:
        labels = {"com.docker.swarm.service.name": service.name}
        labels["com.docker.swarm.service.id"] = service.id
        template = service.template
        volumes = [mount.source for mount in template.mounts if mount.kind == "volume"]
        if template.image != BROKEN_IMAGE and self.run(task["ID"], node, volumes, labels, template):
            task["Status"]["ContainerStatus"] = {"ContainerID": task["ID"]}
            self._set(task, "running")
        else:
            self._set(task, "rejected")
            task["Status"]["Err"] = "the container cannot start"

    def _forget_old_tasks(self, services) -> None:
        """The Swarm keeps every task of its own jobs."""
        kept: dict[str, int] = {}
        names = {each.name for each in self.containers}
        for task in reversed(list(self.tasks)):
            id_ = task["ServiceID"]
            if _is_wanted(task) or task["ID"] in names:
                continue
            if id_ in services and services[id_].is_swarm_job:
                continue
            kept[id_] = kept.get(id_, 0) + 1
            is_of_slot = id_ in services and task["Slot"] <= services[id_].replicas
            if kept[id_] > KEPT_TASKS or not is_of_slot or task["DesiredState"] == "remove":
                self.tasks.remove(task)

    def _set(self, task, state: str) -> None:
        status = {**task.get("Status", {}), "State": state, "Timestamp": self._time}
        status.pop("Err", None)
        if state == "running":
            status["Message"] = "started"
        task |= {"Status": status, "UpdatedAt": self._time}

    @property
    def _time(self) -> str:
        """The machines' clocks stand still during a round, but no two times are the same."""
        now = self.now() + next(self._numbers) / 1e6
        return datetime.fromtimestamp(now, timezone.utc).isoformat()


def _is_wanted(task) -> bool:
    return task["DesiredState"] in ("running", "complete")


def _is_of_iteration(task, service: SwarmService) -> bool:
    """Each update of one of the Swarm's jobs runs it again."""
    return SwarmTask(task).job_iteration == service.job_iteration


def _is_outdated(task, service: SwarmService, node) -> bool:
    """A change of the placement alone keeps a task, if its node still meets the constraints."""
    template = TaskTemplate(task["Spec"])
    if template.is_same_as(service.template):
        return False
    if not template.is_same_as(service.template, but_for="Placement"):
        return True
    if not task["NodeID"]:
        return not _is_wanted(task)
    return not (node and meets_constraints(service.template, node))


def _is_restarted(service: SwarmService, slot) -> bool:
    """Whether the restart policy replaces the last task of a slot."""
    template, last = service.template, slot[-1]
    condition = template.restart_condition
    if condition == "none" or (condition == "on-failure" and last["Status"]["State"] == "complete"):
        return False
    attempts = [t for t in slot if t["Spec"] == last["Spec"] and _is_of_iteration(t, service)]
    return not 0 < template.max_restarts < len(attempts)

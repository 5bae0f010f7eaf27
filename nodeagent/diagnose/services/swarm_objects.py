"""Nodes, tasks and services, read from the objects of the Engine's API, which omits empty keys."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cached_property

from nodeagent.agent.features.service_failures.model import SwarmState
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.core.json_text import nested_object
from nodeagent.machine.docker.stored_containers import parse_timestamp
from nodeagent.machine.model import JsonObject, short_hostname

NANOSECONDS = 1e9  # in a second
DEFAULT_RESTART_DELAY_S = 5.0  # swarmkit api/defaults/service.go
MAX_NAMES = 5  # in one sentence
# The states in which a task holds its node's ports and reservations.
ON_NODE_STATES = ("assigned", "accepted", "preparing", "ready", "starting", "running")


def read_time(text: object) -> float:
    """Return a timestamp of the Engine in s since 1970, with its fraction; 0 if it is none."""
    try:
        seconds = parse_timestamp(str(text))
    except ValueError:
        return 0.0
    fraction = re.search(r"\.\d+", str(text))
    return seconds + float(fraction[0]) if fraction else seconds


def join_names(names: Iterable[str]) -> str:
    """Return distinct names in order, for a sentence: `a, b and c`."""
    listed = sorted(set(names))
    if len(listed) > MAX_NAMES:
        listed[MAX_NAMES:] = [f"{len(listed) - MAX_NAMES} more"]
    if len(listed) < 2:
        return "".join(listed)
    return f"{', '.join(listed[:-1])} and {listed[-1]}"


def is_same_template(one: JsonObject, other: JsonObject, *, but_for: str = "") -> bool:
    """Whether two specs of tasks are equal. Only that of a service has the key `Runtime`."""
    keys = {*one, *other} - {"Runtime", but_for}
    return all((one.get(key) or None) == (other.get(key) or None) for key in keys)


class Node:
    """A node of the Swarm."""

    def __init__(self, data: JsonObject) -> None:
        self.data = data
        self.id: str = data.get("ID") or ""
        self.description = nested_object(data, "Description")
        self.hostname: str = self.description.get("Hostname") or ""
        self.name = short_hostname(self.hostname) or self.id or "a node that was removed"
        self.state: str = nested_object(data, "Status").get("State") or "down"
        self.availability: str = nested_object(data, "Spec").get("Availability") or "active"
        self.role: str = nested_object(data, "Spec").get("Role") or ""
        self.labels = nested_object(data, "Spec", "Labels")


class Task:
    """A task. Its times are by the managers' clocks, in s since 1970."""

    def __init__(self, data: JsonObject) -> None:
        status = nested_object(data, "Status")
        self.data = data
        self.id: str = data.get("ID") or ""
        self.service_id: str = data.get("ServiceID") or ""
        self.node_id: str = data.get("NodeID") or ""
        self.spec = nested_object(data, "Spec")
        self.state: str = status.get("State") or "new"
        self.desired_state: str = data.get("DesiredState") or ""
        self.error: str = status.get("Err") or ""
        self.created_at = read_time(data.get("CreatedAt"))
        self.updated_at = read_time(data.get("UpdatedAt"))
        self.is_wanted = self.desired_state in ("ready", "running", "complete")
        self.has_ended = self.state in ("complete", "failed", "rejected")  # by itself
        self.is_active = self.is_wanted and self.state in ("new", "pending", *ON_NODE_STATES)
        # A task that fails keeps the message of its last state (swarmkit agent/exec/controller.go).
        self.has_run = self.state == "complete" or status.get("Message") == "started"

    @property
    def lifetime_s(self) -> float:
        """From its creation to its last change, so with the delay before a restart."""
        return self.updated_at - self.created_at


class Service:
    """A service with its tasks, the oldest first."""

    def __init__(self, data: JsonObject, tasks: Iterable[Task] = ()) -> None:
        self.data = data
        self.id: str = data.get("ID") or ""
        self.spec = nested_object(data, "Spec")
        self.name: str = self.spec.get("Name") or self.id
        self.template = nested_object(self.spec, "TaskTemplate")
        self.updated_at = read_time(data.get("UpdatedAt"))
        self.update_status = nested_object(data, "UpdateStatus")
        self.update_state: str = self.update_status.get("State") or ""
        self.mode = nested_object(self.spec, "Mode")
        self.is_job = "ReplicatedJob" in self.mode or "GlobalJob" in self.mode
        self.is_global = "Global" in self.mode or "GlobalJob" in self.mode
        policy = nested_object(self.template, "RestartPolicy")
        self.restart_condition: str = policy.get("Condition") or "any"
        self.max_restarts: int = policy.get("MaxAttempts") or 0
        delay = policy.get("Delay")
        self.restart_delay_s = DEFAULT_RESTART_DELAY_S if delay is None else delay / NANOSECONDS
        self.tasks = sorted(filter(self._is_of_this_run, tasks), key=lambda task: task.created_at)

    def _is_of_this_run(self, task: Task) -> bool:
        iteration = nested_object(self.data, "JobStatus", "JobIteration")
        return nested_object(task.data, "JobIteration") == iteration

    @property
    def replicas(self) -> int:
        """How many tasks it wants, or for a job how many completions; 0 if it is global."""
        if "ReplicatedJob" in self.mode:
            job = nested_object(self.mode, "ReplicatedJob")
            return int(job.get("TotalCompletions", job.get("MaxConcurrent", 1)) or 0)
        return int(nested_object(self.mode, "Replicated").get("Replicas") or 0)

    @cached_property
    def slots(self) -> list[list[Task]]:
        """Its tasks by replica, or by node if it is global; in each the oldest first."""
        slots: dict[object, list[Task]] = {}
        for task in self.tasks:
            key = task.node_id if self.is_global else task.data.get("Slot")
            slots.setdefault(key, []).append(task)
        return list(slots.values())

    @property
    def ports(self) -> list[JsonObject]:
        return list(nested_object(self.spec, "EndpointSpec").get("Ports") or ())

    @property
    def mounts(self) -> list[JsonObject]:
        return list(nested_object(self.template, "ContainerSpec").get("Mounts") or ())

    @property
    def is_updating(self) -> bool:
        return self.update_state in ("updating", "rollback_started")

    @property
    def is_paused(self) -> bool:
        return self.update_state in ("paused", "rollback_paused")

    @property
    def was_rolled_back_by_swarm(self) -> bool:
        """The updater then drops the previous spec, which `docker service rollback` does not."""
        return self.update_state.startswith("rollback") and not self.data.get("PreviousSpec")

    def is_current(self, task: Task) -> bool:
        """Whether a task has the spec that the service has now."""
        return is_same_template(task.spec, self.template)


class Swarm:
    """All services with their tasks, and the nodes by name."""

    def __init__(self, state: SwarmState) -> None:
        self.state = state
        self.now = state.now
        self.nodes = sorted(map(Node, state.nodes), key=lambda node: (node.name, node.id))
        self._nodes_by_id = {node.id: node for node in self.nodes}
        by_service: dict[str, list[Task]] = {}
        self._tasks_by_node: dict[str, list[Task]] = {}
        for task in {data.get("ID"): Task(data) for data in state.tasks}.values():
            by_service.setdefault(task.service_id, []).append(task)
            if task.state in ON_NODE_STATES:
                self._tasks_by_node.setdefault(task.node_id, []).append(task)
        self.services = {
            data.get("ID"): Service(data, by_service.get(data.get("ID") or "", ()))
            for data in state.services
        }

    def node_of(self, task: Task) -> Node:
        """Return a task's node; an empty one, which is down, if the Swarm does not have it."""
        return self._nodes_by_id.get(task.node_id) or Node({})

    def service_of(self, task: Task) -> Service:
        """Return a task's service; an empty one if it has been removed."""
        return self.services.get(task.service_id) or Service({"ID": "that was removed"})

    def tasks_on(self, node: Node) -> Sequence[Task]:
        """Return the tasks that hold ports and reservations on a node."""
        return self._tasks_by_node.get(node.id, ())

    def is_running(self, task: Task) -> bool:
        """The last state of a task stays `running` when its node goes down."""
        return task.state == "running" and task.is_wanted and self.node_of(task).state != "down"


@frozen_dataclass(kw_only=True)
class Obstacle:
    """Why one filter of the scheduler refuses one node, and what would change that."""

    kind: str
    cause: str  # a sentence that can stand for the whole Swarm, if no node does better
    detail: str  # to follow the node's name
    advice: str = ""  # what the owner has to know or to decide
    flags: tuple[str, ...] = ()  # of `docker service update`
    commands: tuple[str, ...] = ()  # that change something else than the service
    look: tuple[str, ...] = ()
    is_misspelling: bool = False  # the owner has probably meant this node

    @property
    def has_fix(self) -> bool:
        return bool(self.flags or self.commands)

"""Collects what `ps --usage` adds. `Usage` is its JSON, in which None means unknown or no limit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from nodeagent.core.advice import advise
from nodeagent.core.control_characters import one_line
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.applications.ps import Overview, overview_of
from nodeagent.laptop.applications.usage_on_node import NodeMeasurement, Space, measure
from nodeagent.laptop.services import ask_manager
from nodeagent.laptop.ssh.cluster import RemoteCluster
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing

TIMEOUT_S = 10.0  # for a measurement, which takes less than a second
Number = TypeVar("Number", int, float)


@frozen_dataclass
class TaskUsage:
    """The sums over some tasks. A sum is None if any of its terms is."""

    cpus: float | None  # 1.0 is one processor
    cpu_limit: float | None
    memory_bytes: int | None
    memory_limit_bytes: int | None


@frozen_dataclass
class NodeUsage:
    memory: Space | None
    disk: Space | None
    error: str


@frozen_dataclass
class Usage:
    services: Mapping[str, TaskUsage]  # by name; only those that may have a container
    tasks: Mapping[str, TaskUsage]  # by id; likewise
    nodes: Mapping[str, NodeUsage]  # by name


def read_usage(cluster: RemoteCluster, word: str | None) -> tuple[Overview, Usage]:
    """Return what `ps` lists, with all of its volumes, and measure the nodes meanwhile."""
    server, swarm, now = ask_manager(cluster, *filter(None, [word]), has_releases=True)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(overview_of, cluster, word, server, swarm, now, has_volumes=True)
        measured = _measure_nodes(cluster, swarm)
    overview = reading.result()
    listed = {task.id for task in overview.tasks}
    services, tasks = {}, {}
    for row in overview.services:
        if own := _tasks_to_count(swarm, swarm.by_name[row.name], measured):
            services[row.name] = _usage_of(own, measured)
    for task in swarm.tasks:
        if task.id in listed and (task.state == "running" or _is_measured(task, measured)):
            tasks[task.id] = _usage_of([task], measured)
    nodes = {}
    # A node that has replaced another of its name is the one that is listed.
    for node in sorted(swarm.nodes, key=lambda each: (each.name, each.state != "down")):
        found = measured[node.id]
        nodes[node.name] = NodeUsage(found.memory, found.disk, found.error)
    return overview, Usage(services, tasks, nodes)


def _measure_nodes(cluster: RemoteCluster, swarm: SwarmListing) -> dict[str, NodeMeasurement]:
    """Return a measurement by each node's id. A node that is down is not asked."""
    measured, machines = {}, {}
    for node in swarm.nodes:
        if node.state == "down":
            measured[node.id] = NodeMeasurement(error="it is down")
        elif machine := cluster.machine_of(node):
            machines[node.id] = machine
        else:
            measured[node.id] = NodeMeasurement(error="it is missing from machines.txt")
    answers = cluster.on_each(
        lambda machine: cluster.shell.node(machine, timeout_s=TIMEOUT_S).call(measure),
        list(dict.fromkeys(machines.values())),
    )
    for node_id, machine in machines.items():
        answer = answers[machine]
        if isinstance(answer, HostError):
            error = advise(answer.cause).with_hint(answer.hint)
            answer = NodeMeasurement(error=one_line(str(error)))
        measured[node_id] = answer
    return measured


def _is_measured(task: SwarmTask, measured: Mapping[str, NodeMeasurement]) -> bool:
    return task.node_id in measured and task.container_id in measured[task.node_id].cpus


def _tasks_to_count(
    swarm: SwarmListing, service: SwarmService, measured: Mapping[str, NodeMeasurement]
) -> list[SwarmTask]:
    """Return the tasks that have a container.

    Tasks on a node that is down count only if there are no others, because the Swarm still lists
    them as running after it has replaced them.
    """
    tasks = swarm.all_tasks_of(service)
    present = [task for task in tasks if swarm.is_running(task) or _is_measured(task, measured)]
    return present or [task for task in tasks if task.state == "running"]


def _usage_of(tasks: Sequence[SwarmTask], measured: Mapping[str, NodeMeasurement]) -> TaskUsage:
    pairs = [(measured.get(task.node_id, NodeMeasurement()), task.container_id) for task in tasks]
    cpus = _sum([node.cpus.get(container) for node, container in pairs])
    nano_cpus = _sum([task.template.limits.nano_cpus or None for task in tasks])
    return TaskUsage(
        cpus=cpus and round(cpus, 4),
        cpu_limit=nano_cpus and nano_cpus / 1e9,
        memory_bytes=_sum([node.memory_bytes.get(container) for node, container in pairs]),
        memory_limit_bytes=_sum([task.template.limits.memory_bytes or None for task in tasks]),
    )


def _sum(terms: Sequence[Number | None]) -> Number | None:
    return None if None in terms else sum(filter(None, terms))

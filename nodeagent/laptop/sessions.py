"""`ssh` and `exec`: a shell or a command on a node, or in the container of a service's task."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from nodeagent.core.advice import advise, printable
from nodeagent.core.control_characters import one_line, shell_command
from nodeagent.core.errors import HostError, RefusedError, UsageError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.services import find_manager
from nodeagent.laptop.ssh.cluster import (
    RemoteCluster,
    describe_error,
    first_answer,
    listed_servers,
)
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.findings import join_first
from nodeagent.shared.service_names import MAX_NAMES, find_service
from nodeagent.shared.swarm_listing import SwarmListing

LOGIN_SHELL = ("sh", "-c", 'cd ~root; exec "${SHELL:-sh}" -l')
CONTAINER_SHELL = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")


class ChosenTask(NamedTuple):
    machine: Target
    container_id: str


class _Task(NamedTuple):
    """A task that the Swarm wants to run."""

    name: str  # as `docker service ps` shows it
    service: SwarmService
    task: SwarmTask
    node: SwarmNode


def run_on_node(
    cluster: RemoteCluster, name: str | None, command: Sequence[str], *, has_terminal: bool
) -> int:
    """Return the exit code of the command, or of root's shell; raises HostError."""
    log_in = partial(_log_in, cluster)
    if name is None:
        machine, _ = first_answer(log_in, listed_servers(cluster))
    else:
        machine = cluster.machine(name)
    return cluster.shell.interact(machine.ssh, *(command or LOGIN_SHELL), has_terminal=has_terminal)


def _log_in(cluster: RemoteCluster, machine: Target) -> None:
    cluster.shell.confirm(machine.ssh)


def run_in_task(
    cluster: RemoteCluster,
    task: ChosenTask,
    command: Sequence[str],
    *,
    has_terminal: bool,
    options: Sequence[str] = (),
) -> int:
    """Return the exit code of `docker exec` with these options, which is the command's.

    Raises HostError.
    """
    words = ["docker", "exec", "--interactive"]
    if has_terminal:
        words += ["--tty", "--env=TERM"]
    words += [*options, "--", task.container_id, *(command or CONTAINER_SHELL)]
    return cluster.shell.interact(task.machine.ssh, *words, has_terminal=has_terminal)


# -- Choosing a task


def choose_task(
    cluster: RemoteCluster, word: str, node_name: str | None, if_none_runs: str = ""
) -> ChosenTask:
    """Return the specified task, or the service's first running task on a reachable machine.

    Raises UsageError if `word` matches no service or several, and RefusedError if no matching task
    can be reached.
    """
    _, listing = find_manager(cluster, word)
    service, tasks = _named_tasks(word, listing.services, _tasks(listing))
    if node_name is not None:
        wanted = cluster.machine(node_name)
        tasks = [each for each in tasks if cluster.machine_of(each.node) == wanted]
    running = [each for each in tasks if each.task.is_running and each.node.state == "ready"]
    problems = []
    for each in running:
        try:
            chosen = _reach(cluster, each)
        except RefusedError as error:
            problems.append(str(error))
            continue
        if len(running) > 1:
            (cluster.say_aside or cluster.say)(
                one_line(f"task {each.name} on {chosen.machine.name}")
            )
        return chosen

    node_ids = {task.node_id for task in listing.tasks if task.service_id == service.id}
    for node in listing.nodes:
        if node.id in node_ids and node.state != "ready":
            problems.append(f"its node {node.name} is {node.state}")
    place = f" on {node_name}" if node_name else ""
    reason = "; ".join(problems) or "none runs"
    diagnose = shell_command("nodeagent", "diagnose", cluster.directory.path, service.name)
    message = printable(advise(f"no task of {word}{place} can be reached: {reason}; see", diagnose))
    raise RefusedError([message, if_none_runs] if if_none_runs and not problems else message)


def is_id_of(word: str, task: SwarmTask) -> bool:
    """`docker service ps` shows the first 12 characters of an id."""
    return len(word) >= 12 and task.id.startswith(word)


def task_name(service: SwarmService, task: SwarmTask) -> str:
    """Return a task's name as `docker service ps` shows it."""
    return f"{service.name}.{task.slot or task.node_id}"


def _tasks(listing: SwarmListing) -> list[_Task]:
    by_id = {service.id: service for service in listing.services}
    tasks = []
    nodes = {node.id: node for node in listing.nodes}
    wanted = [task for task in listing.tasks if task.is_wanted and not task.is_wanted_by_job]
    for task in sorted(wanted, key=lambda each: (each.slot, each.node_id)):
        if task.service_id in by_id and task.node_id in nodes:
            service = by_id[task.service_id]
            tasks.append(_Task(task_name(service, task), service, task, nodes[task.node_id]))
    return tasks


def _named_tasks(
    word: str, services: Sequence[SwarmService], tasks: Sequence[_Task]
) -> tuple[SwarmService, list[_Task]]:
    """Return the service that `word` refers to, and its matching tasks."""
    name, _, slot = word.partition(".")
    if service := find_service(name, services):
        own = [each for each in tasks if each.service.id == service.id]
        return service, [each for each in own if not slot or each.name == f"{service.name}.{slot}"]
    by_id = [each for each in tasks if is_id_of(word, each.task)]
    if by_id:
        return by_id[0].service, by_id
    names = join_first(sorted(each.name for each in services), MAX_NAMES) or "none"
    raise UsageError(one_line(f"there is no service or task {word!r}; the services are: {names}"))


def _reach(cluster: RemoteCluster, running: _Task) -> ChosenTask:
    """Log in to the task's machine; raises RefusedError if that fails.

    The Swarm still lists a node as ready for some seconds after it has stopped.
    """
    machine = cluster.machine_of(running.node)
    if machine is None:
        raise RefusedError(f"{cluster.directory.machines_file} lacks its node {running.node.name}")
    if not re.fullmatch("[0-9a-f]{64}", running.task.container_id):  # its node has reported it
        raise RefusedError(f"{machine.name} has not reported its container")
    try:
        _log_in(cluster, machine)
    except HostError as error:
        raise RefusedError(describe_error(machine, error)) from error
    return ChosenTask(machine, running.task.container_id)

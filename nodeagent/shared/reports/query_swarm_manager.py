"""Asks this machine's Engine what only a Swarm manager knows, for `status --cluster`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import field
from urllib.parse import quote

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.model import JsonObject
from nodeagent.machine.probes.protocol import Probes
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmTask

NODES_URL = f"unix:{paths.ENGINE_SOCKET}:/nodes"
_WANTED = quote('{"desired-state":["running"]}')
TASKS_URL = f"unix:{paths.ENGINE_SOCKET}:/tasks?filters={_WANTED}"


@frozen_dataclass
class ManagerView:
    """The Swarm as a manager sees it. The mappings are by the Swarm's node ids."""

    leader: str = ""  # its name
    availability: Mapping[str, str] = field(default_factory=dict)  # active | pause | drain
    running_tasks: Mapping[str, int] = field(default_factory=dict)


def ask_manager(probes: Probes, timeout_s: float) -> ManagerView:
    """Return the view; it is empty on a worker, without a quorum, or without access to Docker."""
    try:
        # A connection to its socket would start an Engine that is stopped.
        probes.run("systemctl", "is-active", "--quiet", paths.ENGINE_UNIT)
        nodes = [SwarmNode.from_api(entry) for entry in _list(probes, NODES_URL, timeout_s)]
        tasks = [SwarmTask(entry) for entry in _list(probes, TASKS_URL, timeout_s)]
    except (HostError, PermissionError):
        return ManagerView()
    counts = Counter(task.node_id for task in tasks if task.is_running)
    return ManagerView(
        leader=next((node.name for node in nodes if node.is_leader), ""),
        availability={node.id: node.availability for node in nodes},
        running_tasks={node.id: counts[node.id] for node in nodes},
    )


def _list(probes: Probes, url: str, timeout_s: float) -> list[JsonObject]:
    answer = probes.get(url, timeout_s=timeout_s)
    if answer.status != 200:
        raise HostError("ask", "the Docker Engine", f"{answer.status} {answer.body}")
    return list(answer.body)

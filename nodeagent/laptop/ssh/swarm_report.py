"""Reads the Swarm's nodes, services and tasks from a manager."""

from __future__ import annotations

from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh import on_node
from nodeagent.laptop.ssh.cluster import ShellAccess, read_record
from nodeagent.machine.docker.responses import (
    parse_swarm_node,
    parse_swarm_service,
    parse_swarm_task,
)
from nodeagent.machine.model import JsonObject
from nodeagent.machine.ssh.remote_script import script_for
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing

SWARM_SCRIPT = script_for(on_node.swarm_listing)


@frozen_dataclass
class SwarmReport:
    """The Swarm's objects from the Engine's API; empty if the Engine is down or has no leader."""

    nodes: tuple[JsonObject, ...] = ()
    services: tuple[JsonObject, ...] = ()
    #: In place of its `Spec`, a task has the index of its `Template`; neither if it was shut down.
    tasks: tuple[JsonObject, ...] = ()
    templates: tuple[JsonObject, ...] = ()
    now: float = 0.0  # by the server's clock
    is_classic: bool = False
    other_engine: str = ""  # the error, if a second Engine has taken Docker's socket

    @property
    def listing(self) -> SwarmListing:
        """The parsed objects; raises HostError if they are malformed."""
        try:
            return SwarmListing(
                [parse_swarm_service(service) for service in self.services],
                [self._parse_task(task) for task in self.tasks],
                [parse_swarm_node(node) for node in self.nodes],
            )
        except (LookupError, TypeError) as error:
            raise HostError("list the services of", "the Swarm", "unclear answer") from error

    def _parse_task(self, task: JsonObject) -> SwarmTask:
        if "Template" in task:
            task = {**task, "Spec": self.templates[task["Template"]]}
        return parse_swarm_task(task)


def read_swarm(cluster: ShellAccess, server: Target, *about: str) -> SwarmReport:
    """Return all nodes and services; raises HostError.

    With names of stacks, services or tasks, it has only the tasks of those, and of the services
    that may share data with them.
    """
    return read_record(cluster, server, SWARM_SCRIPT, SwarmReport, *about)

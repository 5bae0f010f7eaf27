"""Reads the Swarm's nodes, services and tasks from a manager."""

from __future__ import annotations

import re

from nodeagent.core.errors import HostError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh import on_node
from nodeagent.laptop.ssh.cluster import ShellAccess
from nodeagent.machine.docker.responses import (
    parse_swarm_node,
    parse_swarm_service,
    parse_swarm_task,
)
from nodeagent.machine.model import JsonObject
from nodeagent.machine.swarm.services import SwarmTask
from nodeagent.shared.swarm_listing import SwarmListing

_VOTER = re.compile(r"(?m)^(\S+) +\S+ +\S+ +(?:leader|follower) +true\b")
_ALIVE_MEMBER = re.compile(r"(?m)^(\S+) +(\S+):\d+ +alive\b")


@frozen_dataclass
class SwarmReport(on_node.ServerView):
    """A server's view of the cluster, and what follows from it."""

    @property
    def voters(self) -> list[str]:
        return _VOTER.findall(self.peers)

    @property
    def alive_members(self) -> dict[str, str]:
        """The addresses of the nodes that are alive in Consul's gossip, by their names."""
        return dict(_ALIVE_MEMBER.findall(self.members))

    @property
    def listing(self) -> SwarmListing:
        """The parsed objects; raises HostError if they are malformed."""
        try:
            return SwarmListing(
                [parse_swarm_service(service) for service in self.services],
                [self._parse_task(task) for task in self.tasks],
                [parse_swarm_node(node) for node in self.nodes],
                releases=self.releases,
            )
        except (LookupError, TypeError) as error:
            raise HostError("list the services of", "the Swarm", "unclear answer") from error

    def _parse_task(self, task: JsonObject) -> SwarmTask:
        if "Template" in task:
            task = {**task, "Spec": self.templates[task["Template"]]}
        return parse_swarm_task(task)


def read_swarm(
    cluster: ShellAccess, server: Target, *about: str, has_releases: bool = False
) -> SwarmReport:
    """Return all nodes and services; raises HostError.

    With names of stacks, services or tasks, it has only the tasks of those, and of the services
    that may share data with them.
    """
    read = on_node.swarm_with_releases if has_releases else on_node.swarm_listing
    return SwarmReport(**vars(cluster.shell.node(server).call(read, about)))

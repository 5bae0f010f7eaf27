"""Nodes with services that a client asks all the time, while one node after the other goes away."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers import traffic
from tests.lab.observers.membership import wait_listed_ready
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import backups


@dataclass
class Serving:
    """A cluster whose services are asked by a client."""

    site: owners_machines.Site
    replicas: Mapping[str, int]  # by the service; one of them is `one`, with a single task
    client_name: str = "worker-asks"  # the node of the client, which gets no tasks and stays

    @property
    def nodes(self) -> list[Machine]:
        """Those that can have tasks."""
        return [machine for machine in self.site.all if machine.name != self.client_name]

    @property
    def client(self) -> Machine:
        return self.site[self.client_name]

    def begin(self) -> None:
        """Create the services, and return when the client gets answers."""
        server = self.server()
        wait_listed_ready(server, self.site.machines)
        traffic.make_network(server, self.client)
        server.sh(f"docker node update --availability=pause {self.client_name}")
        for name, replicas in self.replicas.items():
            traffic.create(server, name, replicas=replicas)
        traffic.start_client(self.client, *self.replicas)

    def server(self, but: Machine | None = None) -> Machine:
        return next(each for each in self.site.servers if each is not but)

    def leader(self) -> Machine:
        listed = cluster.swarm_nodes(self.server())
        return next(each for each in self.nodes if listed[each.name]["ManagerStatus"] == "Leader")

    def availabilities(self, but: Machine | None = None) -> dict[str, str]:
        listed = cluster.swarm_nodes(self.server(but))
        return {node.name: listed[node.name]["Availability"] for node in self.nodes}

    def settle(self) -> None:
        """Return when all is as it was: nodes, tasks, and no label of ours."""
        cluster.wait_ready(self.site.machines.values())
        server = self.server()
        wait_listed_ready(server, list(self.site.machines))

        def is_unmarked() -> bool | Waiting:
            labels = backups.labels(server)
            is_active = set(self.availabilities().values()) == {"Active"}
            return (is_active and not labels) or Waiting(labels)

        wait_until(is_unmarked, 120, "all nodes to be active")
        traffic.wait_running(server, self.replicas)

    def bring_tasks_to(self, machine: Machine) -> None:
        """Have a task of each service run there: the Swarm has no other choice."""
        server = self.server()
        for name in self.replicas:
            task_nodes = set(traffic.tasks(server, name).values())
            if machine.name in task_nodes:
                continue
            giver = min(task_nodes)
            others = " ".join({node.name for node in self.nodes} - {giver, machine.name})
            pause = f"for node in {others}; do docker node update --availability=%s $node; done"
            server.sh(pause % "pause")
            server.sh(f"nodeagent drain {giver}; nodeagent drain --back {giver}", timeout_s=180)
            server.sh(pause % "active")
        self.settle()


def come_back(serving: Serving, machine: Machine) -> None:
    """Switch it on once the Swarm has missed it."""

    def is_missed() -> bool:
        listed = cluster.swarm_nodes(serving.server(but=machine))
        return listed.get(machine.name, {}).get("Status", "Down") == "Down"

    wait_until(is_missed, 120, "the Swarm to miss it")
    machine.boot()


@contextlib.contextmanager
def no_request_lost(serving: Serving) -> Iterator[None]:
    """Fail if a request fails during the block, or until all is as it was before it."""
    with traffic.counting(serving.client) as answers:
        yield
        serving.settle()
    print(answers)
    assert not answers.failed, answers.failed

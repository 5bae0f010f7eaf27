"""A ready cluster in memory with services, whose agents and Swarm run one at a time."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from nodeagent.agent.converge.cycle import run_cycle
from nodeagent.agent.features.drain import drain
from nodeagent.agent.features.drain.request import DrainClient
from nodeagent.agent.steps import labels, members
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import with_force_update
from nodeagent.shared.records.drain_records import MANUAL, DrainStatus
from tests.unit.branches import Apply, Killed
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import Machine

STEPS = [replace(step, requires=()) for step in (members.STEP, labels.STEP, drain.STEP)]
START_FIRST = {"Parallelism": 1, "Order": "start-first", "FailureAction": "pause"}


def template(image: str = "web:2", **more: Any) -> dict[str, Any]:
    container = {"Image": image, **more.pop("container", {})}
    return {"ContainerSpec": container, **more}


class Shop:
    """server11 to server13, worker21 and worker22."""

    def __init__(self, apply: Apply | None = None) -> None:
        self.world = ready_cluster(workers=2)
        [self.swarm] = self.world.swarms.values()
        self.orchestrator = self.swarm.orchestrator
        self.apply = apply
        self.messages: dict[str, str] = {}  # the last one of each step on server11

    def __getitem__(self, name: str) -> Machine:
        return self.world.machines[name]

    @property
    def nodes(self) -> dict[str, SwarmNode]:
        return {node.name: node for node in self["server12"].engine.swarm_nodes()}

    def configure(self, *names: str, **keys: Any) -> None:
        for name in names or self.world.machines:
            self[name].spec = replace(self[name].spec, **keys)

    def create(self, name: str, *nodes: str, **fields: object) -> None:
        self.orchestrator.create(name, [self.nodes[node].id for node in nodes], **fields)

    def only_on(self, node: str, *, is_constraint: bool = True) -> dict[str, Any]:
        """A template that suits one node: by a constraint, or as only the Swarm can tell."""
        id_ = self.nodes[node].id
        if is_constraint:
            return template(Placement={"Constraints": [f"node.id == {id_}"]})
        return template(Resources={"OnlyOn": id_})

    def task_nodes(self, service: str) -> list[str]:
        names = {node.id: name for name, node in self.nodes.items()}
        return sorted(names[id_] for id_ in self.orchestrator.running(service))

    def spec(self, service: str) -> dict[str, Any]:
        return self.orchestrator.services[service].spec

    def written(self, service: str) -> dict[str, Any]:
        """The spec of a service, but for the counter that every forced update raises."""
        return with_force_update(self.spec(service), 0)

    def update(self, service: str, spec: dict[str, Any]) -> None:
        self["server12"].engine.swarm_update_service(self.orchestrator.services[service], spec)

    def round(self, seconds: float = 1) -> None:
        """Every agent that is up makes a round, the Swarm a step, and time passes."""
        for machine in self.world.machines.values():
            machine.clock.t += seconds
            if not machine.consul_is_up:
                continue
            with contextlib.suppress(Killed):
                cycle = run_cycle(machine.spec, machine.host, STEPS, lambda _: None, self.apply)
                said = {result.name: result.message for result in cycle.results}
                assert "bug" not in str(said), said
                assert "still something" not in str(said), said
                if machine.name == "server11":
                    self.messages = said
        self.orchestrator.tick(list(self.nodes.values()))

    def rounds(self, count: int = 12, seconds: float = 1) -> None:
        for _ in range(count):
            self.round(seconds)

    def until(self, condition: Callable[[], object], seconds: float = 1) -> None:
        for _ in range(200):
            if condition():
                return
            self.round(seconds)
        raise AssertionError(self.messages)

    def drainer(self, name: str) -> DrainClient:
        """What speaks for a node; the cluster makes a round whenever it waits."""
        self[name].clock.on_wait = self.round
        return DrainClient(self[name].spec, self[name].host, name)

    def drain(self, name: str, *, within_s: int = 300, is_forced: bool = False) -> DrainStatus:
        drainer = self.drainer(name)
        return drainer.wait_for_drain(
            drainer.request_drain(MANUAL, within_s, is_forced=is_forced), lambda _: None
        )

    def undrain(self, name: str) -> None:
        drainer = self.drainer(name)
        drainer.cancel_request()
        assert drainer.wait_until_undrained()

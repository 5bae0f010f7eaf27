"""The simulated Swarm of the histories and a real one, behind the same few operations."""

from __future__ import annotations

import contextlib
import json
import random
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodeagent.core.errors import HostError
from nodeagent.core.quantities import version_numbers
from nodeagent.machine.docker.engine import DockerDaemon
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.swarm_listing import SwarmListing
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.restored_swarm import boot, until_it_works
from tests.unit.histories.swarm import Swarm, program

#: For each service: how often its program has started, and its tasks' states, the oldest first.
Outcomes = Mapping[str, tuple[int, str]]
SETTLE_S = 60


def service(
    name: str,
    exit_code: int = 0,
    *,
    is_job: bool = False,
    seconds: int = 0,
    restart: str = "none",
    attempts: int = 0,
    label: str = "",
    check: Sequence[str] = (),
) -> dict[str, Any]:
    """Return the spec of a service that counts its runs, on a node that has the label."""
    container = {
        "Image": images.BOX_IMAGE,
        "Args": ["sh", "-c", f"echo {name} >> /runs/all; {program(seconds, exit_code)}"],
        "Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/runs"}],
        "Healthcheck": {"Test": list(check), "Interval": 10**9, "Retries": 1},
    }
    template = {
        "ContainerSpec": container,
        "RestartPolicy": {"Condition": restart, "MaxAttempts": attempts, "Delay": 10**8},
        "Placement": {"Constraints": [f"node.labels.{label}==true"] if label else []},
    }
    job = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
    mode = job if is_job else {"Replicated": {"Replicas": 1}}
    return {"Name": name, "Mode": mode, "TaskTemplate": template}


def _outcomes(swarm: SwarmListing, runs: Sequence[str]) -> Outcomes:
    outcomes, counts = {}, Counter(runs)
    for each in swarm.services:
        tasks = sorted(swarm.all_tasks_of(each), key=lambda task: task.created_at)
        outcomes[each.name] = (counts[each.name], " ".join(task.state for task in tasks))
    return outcomes


class SimulatedSwarm:
    rejects_finished_tasks = True

    def __init__(self, top: Path) -> None:
        self.node = SwarmNode("id", "one", role="manager", state="ready")
        self.runs: list[str] = []
        self.swarm = Swarm(
            top,
            list_nodes=lambda: [self.node],
            now=lambda: 0.0,
            random=random.Random(0),
            on_start=lambda container: self.runs.append(container.service),
        )

    def put(self, *specs: dict[str, Any]) -> None:
        for spec in specs:
            self.swarm.put(spec)

    def service(self, name: str) -> SwarmService:
        return self.swarm.service(name)

    def set_labels(self, *labels: str) -> None:
        self.node = replace(self.node, labels=dict.fromkeys(labels, "true"))

    def elect(self) -> None:
        self.swarm.elect()

    def expect(self, outcomes: Outcomes) -> None:
        for _ in range(SETTLE_S):
            self.swarm.tick()
        listing = SwarmListing(self.swarm.list_services(), self.swarm.list_tasks(), [self.node])
        assert _outcomes(listing, self.runs) == outcomes


class RealSwarm:
    def __init__(self, machine: Machine) -> None:
        root = Path(f"/proc/{machine.leader}/root")
        self.machine = machine
        self.engine = DockerDaemon(socket=root / "run/docker.sock", name=machine.name, root=root)
        machine.sh(f"docker swarm init --advertise-addr {machine.address}; touch /srv/all")
        # From 29.6 on, swarmkit's constraint enforcer skips the tasks that have ended.
        version = machine.sh("docker version --format '{{.Server.Version}}'")
        self.rejects_finished_tasks = version_numbers(version) < (29, 6)

    def put(self, *specs: dict[str, Any]) -> None:
        present = {each.name: each for each in self.engine.swarm_services()}
        for spec in specs:
            path = "create"
            if known := present.get(spec["Name"]):
                path = f"{known.id}/update?version={known.version}"
            self.machine.run(
                *("curl", "-sS", "--fail-with-body", "--unix-socket", "/run/docker.sock"),
                *("--json", json.dumps(spec), f"http://localhost/services/{path}"),
            )

    def service(self, name: str) -> SwarmService:
        return next(each for each in self.engine.swarm_services() if each.name == name)

    def set_labels(self, *labels: str) -> None:
        [node] = self.engine.swarm_nodes()
        options = [f"--label-rm {each}" for each in node.labels if each not in labels]
        options += [f"--label-add {each}=true" for each in labels]
        until_it_works(self.machine, f"docker node update {' '.join(options)} {node.id}")

    def elect(self) -> None:
        self.machine.sh("systemctl restart docker.service", timeout_s=120)

    def expect(self, outcomes: Outcomes) -> None:
        """Wait for these outcomes. A run that comes too late for this shows in the next ones."""

        def has_outcomes() -> bool | Waiting:
            engine = self.engine
            try:
                listing = SwarmListing(engine.swarm_services(), engine.swarm_service_tasks(), [])
            except HostError as error:  # it has no leader yet
                return Waiting(error)
            found = _outcomes(listing, self.machine.sh("cat /srv/all").split())
            others = {name: each for name, each in found.items() if each != outcomes.get(name)}
            return found == outcomes or Waiting(others)

        wait_until(has_outcomes, SETTLE_S, "the outcomes")


AnySwarm = SimulatedSwarm | RealSwarm


@contextlib.contextmanager
def started(kind: str, top: Path) -> Iterator[AnySwarm]:
    """Yield a Swarm of one node, which is `simulated` or `real`."""
    if kind == "simulated":
        yield SimulatedSwarm(top)
        return
    with Lab(top) as lab:
        yield RealSwarm(boot(lab, "one", "10.10.0.11"))

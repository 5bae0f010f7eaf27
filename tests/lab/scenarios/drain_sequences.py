"""Sequences of an owner's commands around two drains, played with nodeagent's drain or Docker's.

A sequence is written as a line of four parts:

    start-first 2 rollback: good | starting bad ports | after rollback

The first has the service's order, replicas and failure action, and then commands of
`service_changes.py`. The others have a drain each: the moment at which the owner begins, and his
commands. As `docker` does, he waits for the service to converge after each.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine
from tests.lab.scenarios import service_changes
from tests.lab.scenarios.service_changes import Owner, Swarm

#: The state that a task on the other node has reached; `after` is when the drain has ended.
MOMENTS = {
    "assigned": ("assigned", "accepted", "preparing", "ready", "starting", "running"),
    "starting": ("starting", "running"),
    "running": ("running",),
    "after": (),
}
EVENTS = "/run/events"

Drain = Callable[[Machine, str], None]


@dataclass(frozen=True)
class Outcome:
    spec: dict[str, Any]
    ports: list[int]
    healthy: int
    most_containers: int = field(compare=False)
    gap_s: float = field(compare=False)
    is_moved: bool = field(compare=False)
    is_rollback_paused: bool = field(compare=False)
    tasks: str = field(compare=False, repr=False)


def draw(seed: int) -> str:
    """Return a sequence; one service in five may not run twice."""
    dice = random.Random(seed)
    may_run_twice = dice.random() < 0.8
    commands = [*service_changes.COMMANDS, "bad", "rollback", "rollback"]
    head = f"start-first {dice.choice((1, 1, 2))} {dice.choice(('pause', 'rollback'))}"
    moments = list(MOMENTS)
    if not may_run_twice:
        # Docker alone runs two tasks if it is updated while the drained one is still ending.
        moments.remove("assigned")
        commands.remove("scale")
        head = dice.choice(("default 1 default", "stop-first 1 rollback"))
    parts = [dice.choices(commands, k=dice.randint(0, 1))]
    for _ in range(2):
        parts.append([dice.choice(moments), *dice.choices(commands, k=dice.randint(1, 2))])
    return f"{head}: " + " | ".join(" ".join(part) for part in parts)


def drain_by_nodeagent(manager: Machine, node: str) -> None:
    """By force, since one service that its owner has broken would stop it for all others."""
    manager.run("nodeagent", "drain", "--force", "--timeout=90", node, timeout_s=240)


def drain_by_docker(manager: Machine, node: str) -> None:
    manager.run("docker", "node", "update", "--availability=drain", node)


def play(machines: list[Machine], sequences: Iterable[str], drain: Drain) -> dict[str, Outcome]:
    """Play all at once, each with a service of its own; first the worker is drained."""
    manager, worker = machines
    cluster.on_all(machines, _NOTE_EVENTS)
    try:
        with service_changes.watching(manager) as swarm:
            plays = [_Play(swarm, f"s{number}", text) for number, text in enumerate(sequences)]
            with paused(manager):
                _each(plays, _Play.begin)
            swarm.gaps_s.clear()
            for number, machine in enumerate((worker, manager)):
                _drain_and_back(plays, number, machine, drain)
            _each(plays, lambda each: swarm.wait_settled(each.owner.name))
            return {each.text: each.outcome(machines) for each in plays}
    finally:
        cluster.on_all(machines, f"systemctl stop events; rm {EVENTS}")
        remove_services(machines)


def judge(text: str, ours: Outcome, dockers: Outcome) -> str:
    """Return `same`, `better` or `WORSE`."""
    if ours.most_containers > 1 and not text.startswith("start-first"):
        return "WORSE"
    if ours == dockers:
        return "same"
    # Docker's rollback also takes a spec whose secret is removed, and ends a task for that.
    if "rotate" in text and "rollback" in text and dockers.is_rollback_paused:
        return "better" if ours.healthy > dockers.healthy else "WORSE"
    is_alike = (ours.spec, ours.ports) == (dockers.spec, dockers.ports)
    return "better" if is_alike and ours.healthy > dockers.healthy else "WORSE"


@contextlib.contextmanager
def paused(manager: Machine) -> Iterator[None]:
    """Meanwhile new tasks go to the worker."""
    manager.sh(f"docker node update --availability=pause {manager.name}")
    yield
    manager.sh(f"docker node update --availability=active {manager.name}")


def remove_services(machines: list[Machine]) -> None:
    """And their secrets, and have all nodes active."""
    machines[0].sh(
        "docker service ls -q | xargs -r docker service rm\n"
        "docker secret ls -q | xargs -r docker secret rm\n"
        "for node in $(docker node ls --format {{.Hostname}}); do\n"
        "    nodeagent drain --back $node; docker node update --availability=active $node\n"
        "done",
        timeout_s=180,
    )
    wait_until(lambda: not any(cluster.on_all(machines, "docker ps -q")), 120, "no container")


_NOTE_EVENTS = (
    f"systemd-run --quiet --unit=events -p StandardOutput=append:{EVENTS} "
    "docker events --filter event=start --filter event=die --format "
    """'{{.TimeNano}} {{.Action}} {{index .Actor.Attributes "com.docker.swarm.service.name"}}'"""
)


class _Play:
    def __init__(self, swarm: Swarm, stack: str, text: str) -> None:
        head, _, rest = text.partition(":")
        order, replicas, action = head.split()
        update_config = {} if order == "default" else {"order": order, "failure_action": action}
        self.text, self.swarm = text, swarm
        self.owner = Owner(swarm, stack, update_config, int(replicas))
        self.before, *self.drains = (part.split() for part in rest.split("|"))
        self.is_moved = False

    def begin(self) -> None:
        self._run(["create", *self.before])

    def meet_drain(self, number: int, node_id: str, drained: threading.Event) -> None:
        moment, *commands = self.drains[number]
        since = time.monotonic()

        def has_come() -> bool | Waiting:
            for task in self.owner.service.wanted:
                if task["Status"]["State"] in MOMENTS[moment] and task["NodeID"] != node_id:
                    return True
            return drained.is_set() and self.swarm.is_settled(self.owner.name, since)

        wait_until(has_come, 300, f"{self.owner.name}: the moment {moment}", pause_s=0.2)
        self.is_moved |= any(task["Spec"].get("ForceUpdate") for task in self.owner.service.tasks)
        self._run(commands)

    def _run(self, commands: Iterable[str]) -> None:
        for command in commands:
            getattr(self.owner, command)()
            self.swarm.wait_settled(self.owner.name)

    def outcome(self, machines: list[Machine]) -> Outcome:
        name, service = self.owner.name, self.owner.service
        spec = traffic.written(service.spec)
        for secret in spec["TaskTemplate"]["ContainerSpec"]["Secrets"]:
            del secret["SecretID"]
        return Outcome(
            spec,
            service.ports,
            healthy=service.healthy,
            most_containers=_most_containers(machines, name),
            gap_s=self.swarm.gaps_s.get(name, 0),
            is_moved=self.is_moved,
            is_rollback_paused=service.update_state == "rollback_paused",
            tasks=service.describe(),
        )


def _drain_and_back(plays: list[_Play], number: int, machine: Machine, drain: Drain) -> None:
    manager = plays[0].swarm.manager
    node_id, drained = cluster.swarm(machine)["NodeID"], threading.Event()

    def drain_whole() -> None:
        try:
            drain(manager, machine.name)
            wait_until(lambda: not machine.sh("docker ps -q"), 120, "its tasks to end", pause_s=1)
        finally:
            drained.set()

    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(drain_whole)
        _each(plays, lambda each: each.meet_drain(number, node_id, drained))
        draining.result()
    _each(plays, lambda each: each.swarm.wait_settled(each.owner.name))
    if drain is drain_by_docker:
        manager.run("docker", "node", "update", "--availability=active", machine.name)
    else:
        manager.run("nodeagent", "drain", "--back", machine.name, timeout_s=120)


def _each(plays: list[_Play], action: Callable[[_Play], object]) -> None:
    with ThreadPoolExecutor(len(plays)) as pool:
        list(pool.map(action, plays))


def _most_containers(machines: list[Machine], name: str) -> int:
    """How many of a service have run at one time; all machines have the box's clock."""
    lines = [line.split() for machine in machines for line in machine.read(EVENTS).splitlines()]
    most = count = 0
    for _, action, _ in sorted(line for line in lines if line[-1] == name):
        count += 1 if action == "start" else -1
        most = max(most, count)
    return most

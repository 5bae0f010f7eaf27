"""A real Swarm judges our model of constraints, and of the services that could leave their data."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent.machine.docker.responses import (
    parse_swarm_node,
    parse_swarm_service,
    parse_swarm_task,
)
from nodeagent.machine.swarm.nodes import SwarmNode, meets_constraints
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared import disruption
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.local_data import LocalData
from nodeagent.shared.volumes.mounts import SharedStorage
from tests.lab.clusters import cluster
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

HOSTNAMES = ("one", "Two.example.org", "three")
CONSTRAINTS = (
    *("node.hostname==two", "node.hostname!=two", "node.hostname == two.EXAMPLE.org"),
    *("Node.Role==MANAGER", "node.role!=manager", "node.ip==10.10.0.12", "node.ip!=10.10.0.12/31"),
    *("node.labels.Zone==a", "node.labels.zone==a", "node.labels.Zone!=a", "node.labels.no!=a"),
    *("engine.labels.disk==SSD", "node.platform.os==linux", "node.platform.arch==amd64"),
    "unknown!=a",
)
VOLUME = "--mount type=volume,src=data,dst=/data"
#: Flags of services with one task on each of so many nodes, and whether a drain moves one of them.
PLACEMENTS = {
    "free": ("", True),
    "two-suit": ("--constraint node.role==worker", True),
    "pinned": ("--constraint node.hostname==Two.example.org", False),
    "one-has-the-label": ("--constraint node.labels.Zone==a", False),
    "all-are-full": ("--replicas 3 --replicas-max-per-node 1", False),
    "replicas": ("--replicas 3", True),
}


@pytest.fixture(scope="module")
def machines(lab: Lab) -> Iterator[list[Machine]]:
    made = [
        lab.machine(f"m{number}", address=f"10.10.0.{11 + number}")
        for number in range(len(HOSTNAMES))
    ]
    made[2].write("/etc/docker/daemon.json", '{"labels": ["disk=ssd"]}')
    url = lab.serve(images.box_archive(), "box.tar")
    for machine in made:
        machine.boot()
    for machine, hostname in zip(made, HOSTNAMES, strict=True):
        machine.wait_booted()
        machine.sh(f"hostname {hostname}; systemctl restart docker", timeout_s=120)
        machine.sh(f"curl -sSf {url} | docker load", timeout_s=120)
    made[0].sh("docker swarm init --advertise-addr 10.10.0.11")
    token = made[0].sh("docker swarm join-token -q worker")
    for machine in made[1:]:
        machine.sh(f"docker swarm join --token {token} 10.10.0.11")
    wait_until(lambda: all(node.name for node in nodes(made[0])), 60, "all nodes to report")
    made[0].sh(f"docker node update --label-add Zone=A {HOSTNAMES[1]}")
    yield made
    for machine in made:
        machine.destroy()


def api(machine: Machine, path: str) -> Any:
    return json.loads(machine.sh(f"curl -sf --unix-socket /run/docker.sock http://docker{path}"))


def nodes(manager: Machine) -> list[SwarmNode]:
    return [parse_swarm_node(entry) for entry in api(manager, "/nodes")]


def services(manager: Machine) -> list[SwarmService]:
    return [parse_swarm_service(entry) for entry in api(manager, "/services")]


def tasks(manager: Machine) -> list[SwarmTask]:
    """Return the wanted tasks once the scheduler has placed or refused each."""

    def settled() -> list[SwarmTask] | Waiting:
        wanted = [task for task in map(parse_swarm_task, api(manager, "/tasks")) if task.is_wanted]
        is_settled = all(task.is_running or "no suitable node" in task.error for task in wanted)
        return wanted if wanted and is_settled else Waiting([task.state for task in wanted])

    return wait_until(settled, 120, "the tasks to be placed")


def create(manager: Machine, name: str, flags: str) -> None:
    usual = "--detach --no-resolve-image --endpoint-mode dnsrr --stop-grace-period 0s"
    manager.sh(
        f"docker service create {usual} --name {name} {flags} {cluster.BOX_IMAGE} sleep 9999"
    )


def test_a_global_service_runs_where_the_model_says(machines: list[Machine]) -> None:
    manager = machines[0]
    for number, constraint in enumerate(CONSTRAINTS):
        create(manager, f"s{number}", f"--mode global --constraint {shlex.quote(constraint)}")
    create(manager, "last", "--mode global")  # the orchestrator takes them in their order
    placed, swarm = tasks(manager), nodes(manager)
    for service in services(manager):
        template = service.template
        real = {task.node_id for task in placed if task.service_id == service.id}
        assert real == {node.id for node in swarm if meets_constraints(template, node)}, (
            service.spec
        )
    manager.sh("docker service rm $(docker service ls -q)")


def test_a_drain_moves_just_the_services_that_the_model_names(machines: list[Machine]) -> None:
    """And after the advice for these, it moves none; the advice restarts no task."""
    manager, drained = machines[0], HOSTNAMES[1]

    def set_availability(availability: str, *hostnames: str) -> None:
        for hostname in hostnames:
            manager.sh(f"docker node update --availability {availability} {hostname}")

    def create_all() -> list[LocalData]:
        set_availability("pause", HOSTNAMES[0], HOSTNAMES[2])
        for is_single in (True, False):
            for name, (flags, _) in PLACEMENTS.items():
                if is_single != ("--replicas" in flags):
                    create(manager, name, f"{VOLUME} {flags}")
            tasks(manager)
            set_availability("active", *HOSTNAMES)
        found = disruption.find_local_data(
            SwarmListing(services(manager), tasks(manager), nodes(manager)), {}
        )
        return [each for each in found if each.node == "two"]

    def moved_by_a_drain() -> set[str]:
        [own_id] = [node.id for node in nodes(manager) if node.name == "two"]
        slots = {(task.service_id, task.slot) for task in tasks(manager) if task.node_id == own_id}
        set_availability("drain", drained)
        wait_until(lambda: all(task.node_id != own_id for task in tasks(manager)), 60, "the drain")
        names = {service.id: service.name for service in services(manager)}
        again = [task for task in tasks(manager) if (task.service_id, task.slot) in slots]
        set_availability("active", drained)
        return {names[task.service_id] for task in again if task.node_id}

    expected = {name for name, (_, moves) in PLACEMENTS.items() if moves}
    assert {each.service for each in create_all()} == expected
    assert moved_by_a_drain() == expected
    manager.sh("docker service rm $(docker service ls -q)")

    at_risk = create_all()
    before = {task["ID"] for task in api(manager, "/tasks") if task["DesiredState"] == "running"}
    for each in at_risk:
        manager.sh(" && ".join(each.pinning.commands))
    assert not disruption.find_local_data(
        SwarmListing(services(manager), tasks(manager), nodes(manager)), {}
    )
    assert before == {
        task["ID"] for task in api(manager, "/tasks") if task["DesiredState"] == "running"
    }
    assert moved_by_a_drain() == set()


def test_a_volume_that_was_made_by_hand_is_seen_to_be_shared(machines: list[Machine]) -> None:
    machine = machines[0]
    machine.sh("docker volume create plain")
    machine.sh("docker volume create -o type=nfs -o o=addr=10.10.0.12 -o device=:/x filer")
    found = SharedStorage.find(
        machine.sh("cat /proc/1/mounts"), api(machine, "/volumes")["Volumes"]
    )
    assert found.volumes == ("filer",)

"""No order of an owner's commands ends worse with nodeagent's drain than with Docker's own.

Three variables of the environment change what is played:

    SEEDS=0-59          random sequences, in place of those that have failed once
    SEQUENCES='A;B'     these sequences (sequences.py)
    RELEASE=58a5364f    the machines get the release of this commit
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.rig import images, releases
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import drain_sequences, service_changes
from tests.lab.scenarios.service_changes import Owner, Swarm

AT_ONCE = 12
START_FIRST = {"order": "start-first"}
FAILED_ONCE = [
    "start-first 1 pause: | after label | after ports",
    "start-first 3 rollback: | starting bad | after label",
    "start-first 1 pause: | starting label | starting deploy",
    "default 1 default: | after label | after label",
]


@contextlib.contextmanager
def server_and_worker(lab: Lab, release: Path, number: int) -> Iterator[list[Machine]]:
    nodes = {f"server-m{number}": f"10.10.8.1{number}", f"worker-m{number}": f"10.10.8.2{number}"}
    agent = releases.source(lab, release)
    file = cluster.cluster_file(lab, servers=1, join=cluster.servers_of(nodes), agent=agent)
    with cluster.ready(cluster.make(lab, file, nodes)) as machines:
        cluster.on_all(machines, f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        machines[0].sh("docker swarm update --task-history-limit=12")
        yield machines


@pytest.fixture(scope="module")
def two(lab: Lab) -> Iterator[list[Machine]]:
    commit = os.environ.get("RELEASE")
    with server_and_worker(lab, releases.of(commit) if commit else cluster.release(), 1) as made:
        yield made


@pytest.fixture
def swarm(two: list[Machine]) -> Iterator[Swarm]:
    with service_changes.watching(two[0]) as watched:
        yield watched
    drain_sequences.remove_services(two)


def deploy_on_worker(swarm: Swarm, *stacks: str, replicas: int = 1) -> list[Owner]:
    owners = [Owner(swarm, stack, START_FIRST, replicas) for stack in stacks]
    with drain_sequences.paused(swarm.manager):
        for each in owners:
            each.create()
        for each in owners:
            swarm.wait_settled(each.name)
    return owners


def drain_and_back(server: Machine, node: Machine) -> None:
    server.run("nodeagent", "drain", "--timeout=40", node.name, timeout_s=120)
    server.run("nodeagent", "drain", "--back", node.name, timeout_s=60)


def batches() -> list[list[str]]:
    texts = FAILED_ONCE
    if "SEQUENCES" in os.environ:
        texts = os.environ["SEQUENCES"].split(";")
    if "SEEDS" in os.environ:
        first, last = map(int, os.environ["SEEDS"].split("-"))
        texts = [drain_sequences.draw(seed) for seed in range(first, last + 1)]
    return [texts[start : start + AT_ONCE] for start in range(0, len(texts), AT_ONCE)]


@pytest.mark.parametrize("texts", batches())
def test_sequences_end_as_with_dockers_drain(two: list[Machine], texts: list[str]) -> None:
    ours = drain_sequences.play(two, texts, drain_sequences.drain_by_nodeagent)
    dockers = drain_sequences.play(two, texts, drain_sequences.drain_by_docker)
    worse = []
    print("\nhealthy tasks, most containers and seconds without a task: nodeagent/Docker")
    for text in texts:
        our, their = ours[text], dockers[text]
        result = drain_sequences.judge(text, our, their)
        print(
            f"{result} {our.healthy}/{their.healthy} {our.most_containers}/{their.most_containers}",
            f"{our.gap_s:.0f}/{their.gap_s:.0f} {'moved' if our.is_moved else '-'}  {text}",
        )
        if result != "same":
            print(f"same spec: {our.spec == their.spec}; ports {our.ports}/{their.ports}")
            print(our.tasks, their.tasks, sep="\n")
        if result == "WORSE":
            worse.append(text)
    assert worse == []


@pytest.mark.usefixtures("swarm")
def test_after_a_new_registry_login_a_failed_move_ends_no_task(two: list[Machine]) -> None:
    """The API does not show the login, and the Swarm compares it in some updates."""
    server, worker = two

    def log_in(password: str) -> None:
        account = {"auth": base64.b64encode(f"ci:{password}".encode()).decode()}
        auths = {"auths": {"https://index.docker.io/v1/": account}}
        server.write("/root/.docker/config.json", json.dumps(auths), 0o600)

    def create(name: str, health: str, replicas: int) -> None:
        server.sh(
            f"docker service create --detach --name={name} --replicas={replicas} "
            "--with-registry-auth --no-resolve-image --update-order=start-first "
            f"--env='NODE={{{{.Node.Hostname}}}}' --health-cmd='{health}' --health-interval=2s "
            f"--health-retries=99 --stop-signal=KILL {cluster.BOX_IMAGE} sleep 99999"
        )
        traffic.wait_running(server, {name: replicas})

    log_in("first")
    create("spread", "true", replicas=4)
    with drain_sequences.paused(server):
        create("single", f"test $NODE = {worker.name}", replicas=1)
    log_in("second")
    for name in ("spread", "single"):
        server.sh(f"docker service update --detach --with-registry-auth {name}")
    single, spread = traffic.tasks(server, "single"), traffic.tasks(server, "spread")
    staying = {task for task, node in spread.items() if node == server.name}
    assert staying

    said = server.run("nodeagent", "drain", "--timeout=20", worker.name, check=False, timeout_s=120)
    assert "single cannot move" in said.stdout
    wait_until(
        lambda: not all(cluster.on_all(two, "docker ps -qf name=single")), 60, "one task to end"
    )
    assert traffic.tasks(server, "single") == single
    assert staying <= traffic.tasks(server, "spread").keys()


def test_a_rollback_that_the_swarm_refuses_stops_no_other_move(
    two: list[Machine], swarm: Swarm
) -> None:
    server, worker = two
    api, web = deploy_on_worker(swarm, "api", "web")
    with drain_sequences.paused(server):
        api.rotate()
    drain_and_back(server, worker)
    api.rollback()  # to the secret that was removed
    swarm.wait_settled(api.name)
    swarm.gaps_s.clear()
    drain_sequences.drain_by_nodeagent(server, server.name)
    assert web.name not in swarm.gaps_s
    assert len(swarm.wait_settled(api.name).running) == 1
    assert not server.sh("docker ps -q")


def test_a_bad_update_between_two_replicas_of_a_move_stops_the_drain(
    two: list[Machine], swarm: Swarm
) -> None:
    """With `--force` one is missing then, where Docker's drain has moved both (seed 24)."""
    server, worker = two
    [web] = deploy_on_worker(swarm, "web", replicas=2)
    with ThreadPoolExecutor(1) as pool:
        draining = pool.submit(
            server.run, "nodeagent", "drain", worker.name, check=False, timeout_s=180
        )
        wait_until(lambda: len(web.service.wanted) > 2, 60, "the first new task")
        web.bad()
        assert "its deployment has not ended" in draining.result().stdout
    assert swarm.wait_settled(web.name).healthy == 2

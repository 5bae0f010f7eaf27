"""Containers are services in Consul from their start to their end, whatever is killed meanwhile."""

from __future__ import annotations

import json
import os
import re
import statistics
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers.discovery import (
    SERVER,
    SETTLE_S,
    passing,
    remove,
    remove_all,
    start,
    wait_listed,
)
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine

ADDRESSES = {"server-v": "10.10.6.71", "worker-v": "10.10.6.72", "worker-w": "10.10.6.73"}
BURST = 20  # containers

#: Starts and stops a container again and again, and tells how late its name came and went.
#: What the Engine itself takes does not count: it notes when the process began and ended.
MEASURE = """
import datetime, json, socket, subprocess, sys, time

def docker(*words):
    return subprocess.run(["docker", *words], check=True, capture_output=True, text=True).stdout

def resolves():
    try:
        return bool(socket.getaddrinfo("measured.service.consul", None, socket.AF_INET))
    except socket.gaierror:
        return False

def noted(key):
    text = docker("inspect", "-f", "{{.State." + key + "}}", "measured").strip()
    seconds, _, fraction = text.rstrip("Z").partition(".")
    moment = datetime.datetime.fromisoformat(seconds + "+00:00")
    return moment.timestamp() + float("0." + (fraction or "0"))

def wait(expected):
    while resolves() != expected:
        time.sleep(0.002)  # DNS tells of no change: it is asked again, which sets the precision
    return time.time()

late = {"start": [], "stop": []}
docker("create", "--name", "measured", "-p", "8099:80", "-e", "SERVICE_NAME=measured",
       *sys.argv[1:])
for _ in range(15):
    docker("start", "measured")
    late["start"].append(wait(True) - noted("StartedAt"))
    docker("kill", "measured")
    late["stop"].append(wait(False) - noted("FinishedAt"))
docker("rm", "measured")
print(json.dumps(late))
"""


@pytest.fixture(scope="module")
def three(lab: Lab) -> Iterator[list[Machine]]:
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-v"]])
    archive = lab.serve(images.box_archive())
    with cluster.ready(cluster.make(lab, file, ADDRESSES)) as machines:
        for machine in machines:
            machine.sh(f"curl -sSf {archive} | docker load", timeout_s=60)
        yield machines


@pytest.fixture(autouse=True)
def cleared(three: list[Machine]) -> Iterator[None]:
    """Leave nothing of a test that failed to the next one."""
    yield
    for machine in three:
        remove_all(machine)


def test_a_name_comes_and_goes_with_its_container(three: list[Machine]) -> None:
    """On a worker, whose Consul has to tell the servers first."""
    worker = three[1]
    command = ("python3", "-I", "-c", MEASURE, cluster.BOX_IMAGE, "httpd", "-f", "-p", "80")
    late = json.loads(worker.run(*command, timeout_s=300).stdout)
    medians = {what: statistics.median(found) for what, found in late.items()}
    print(f"late by {medians} s, at most {[max(found) for found in late.values()]}")
    assert medians["start"] < 1
    assert medians["stop"] < 1


@pytest.mark.parametrize("victim", ["agent", "consul", "engine", "power"])
def test_a_kill_leaves_no_service_over_and_none_missing(three: list[Machine], victim: str) -> None:
    """One container stays, one ends and one begins while somebody is away."""
    server, worker, _ = three
    stays = start(worker, "stays", 8081)
    ends = start(worker, "ends", 8082)
    wait_listed(server, {**passing("ends", ends), **passing("stays", stays)})
    if victim == "agent":
        worker.sh("systemctl kill --signal=KILL nodeagent")
    elif victim == "consul":
        worker.sh(f"systemctl kill --signal=KILL {paths.CONSUL_UNIT}")
    elif victim == "engine":
        worker.sh("systemctl kill --signal=KILL docker", check=False)
        wait_until(
            lambda: worker.run("docker", "info", check=False).returncode == 0 or Waiting("away"),
            SETTLE_S,
            "the Engine to be back",
        )
    else:
        worker.kill()
        wait_listed(server, {"ends": [(ends, "critical")], "stays": [(stays, "critical")]}, 90)
        worker.boot()
        cluster.wait_ready([worker])
    remove(worker, "ends")
    begins = start(worker, "begins", 8083)
    wait_listed(server, {**passing("begins", begins), **passing("stays", stays)}, 60)
    remove(worker, "begins", "stays")
    wait_listed(server, {})


def test_a_partition_leaves_no_service_over_and_none_missing(three: list[Machine]) -> None:
    """One container stays, one ends and one begins on a node that nobody reaches."""
    server, worker, _ = three
    stays = start(worker, "stays", 8081)
    ends = start(worker, "ends", 8082)
    wait_listed(server, {**passing("ends", ends), **passing("stays", stays)})
    worker.cut()
    try:
        wait_listed(server, {"ends": [(ends, "critical")], "stays": [(stays, "critical")]}, 90)
        remove(worker, "ends")
        begins = start(worker, "begins", 8083)
    finally:
        worker.heal()
    wait_listed(server, {**passing("begins", begins), **passing("stays", stays)}, 60)
    remove(worker, "begins", "stays")
    wait_listed(server, {})


def test_a_service_that_moves_is_listed_on_its_new_node(three: list[Machine]) -> None:
    """The node that its only task runs on is drained."""
    server, *workers = three
    server.run(
        *("docker", "service", "create", "--quiet", "--no-resolve-image", "--name=shop"),
        *("--publish=published=8090,target=80,mode=host", "--constraint=node.role==worker"),
        *(cluster.BOX_IMAGE, "sh", "-c", SERVER),
        timeout_s=120,
    )
    node = server.run("docker", "service", "ps", "--format={{.Node}}", "shop").stdout.strip()
    [other] = [machine for machine in workers if machine.name != node]
    [old] = [machine for machine in workers if machine.name == node]
    wait_listed(server, passing("shop", f"{old.address}:8090"), 60)
    server.run("docker", "node", "update", "--availability=drain", node)
    try:
        wait_listed(server, passing("shop", f"{other.address}:8090"), 60)
    finally:
        server.run("docker", "node", "update", "--availability=active", node)
        server.run("docker", "service", "rm", "shop")
    wait_listed(server, {}, 60)


def test_consul_lists_just_what_runs_after_bursts_of_containers(three: list[Machine]) -> None:
    """Half of each burst ends while the next one starts; NODEAGENT_BURSTS says how many."""
    server, worker, _ = three
    bursts = int(os.environ.get("NODEAGENT_BURSTS", "3"))
    run = "docker run --detach --publish 80 --env SERVICE_NAME=burst --name"
    for burst in range(bursts):
        names = [f"b{burst}-{number}" for number in range(BURST)]
        ended = [f"b{burst - 1}-{number}" for number in range(0, BURST, 2)] if burst else []
        worker.sh(
            f"printf '%s\\n' {' '.join(names)} | "
            f"xargs -P 4 -I @ {run} @ {cluster.BOX_IMAGE} httpd -f -p 80 >/dev/null & "
            f"[ -z '{' '.join(ended)}' ] || docker rm --force {' '.join(ended)} >/dev/null; wait",
            timeout_s=300,
        )
    ports = worker.sh("docker ps --format '{{.Ports}}'")
    endpoints = sorted(
        f"{worker.address}:{port}" for port in re.findall(r"0\.0\.0\.0:(\d+)", ports)
    )
    assert len(endpoints) == BURST * (bursts + 1) // 2
    wait_listed(server, passing("burst", *endpoints))
    worker.sh("docker rm --force $(docker ps --quiet) >/dev/null", timeout_s=300)
    wait_listed(server, {})


def test_a_node_answers_the_networks_that_it_was_told_to(three: list[Machine]) -> None:
    stranger, worker, client = three
    endpoint = start(worker, "web", 8080)
    wait_listed(worker, passing("web", endpoint))
    before = worker.read(str(paths.SPEC))
    worker.write(str(paths.SPEC), f"{before}\ndns: {{clients: {client.address}}}\n")
    worker.sh("systemctl restart nodeagent", timeout_s=60)
    question = ("dig", "+short", "+tries=1", "+time=1", "-p", "8600", f"@{worker.address}")

    def answers() -> bool | Waiting:
        found = client.run(*question, "web.service.consul", check=False).stdout
        return found == f"{worker.address}\n" or Waiting(found)

    wait_until(answers, SETTLE_S, "an answer to the client outside")
    records = client.run(*question, "+tcp", "web.service.consul", "SRV").stdout
    assert records.split()[2] == "8080"
    assert "REFUSED" in client.run("dig", *question[2:], "example.com").stdout
    assert stranger.run(*question, "web.service.consul", check=False).returncode
    assert worker.run(*question, "web.service.consul", check=False).returncode, "nor itself"
    worker.write(str(paths.SPEC), before)
    worker.sh("systemctl restart nodeagent", timeout_s=60)
    assert client.run(*question, "web.service.consul", check=False).returncode
    remove(worker, "web")


def test_an_engines_restart_takes_no_longer(three: list[Machine]) -> None:
    """An open stream of its events would hold it up for five seconds."""
    worker = three[1]
    endpoint = start(worker, "web", 8080)
    before = worker.read(str(paths.SPEC))
    restarts_s: dict[str, list[float]] = {"": [], "services: off\n": []}
    for _ in range(5):
        for line, found_s in restarts_s.items():
            worker.write(str(paths.SPEC), f"{before}\n{line}")
            worker.sh("systemctl restart nodeagent", timeout_s=60)
            wait_listed(worker, {} if line else passing("web", endpoint))
            clock = "cut -d' ' -f1 /proc/uptime"
            restart = "systemctl reset-failed docker; systemctl restart docker"
            began, ended = worker.sh(f"{clock}; {restart}; {clock}", timeout_s=90).split()
            found_s.append(float(ended) - float(began))
            cluster.wait_ready([worker])
    worker.write(str(paths.SPEC), before)
    worker.sh("systemctl restart nodeagent", timeout_s=60)
    remove(worker, "web")
    print(f"an Engine's restarts: {restarts_s}")
    watched_s, alone_s = map(statistics.median, restarts_s.values())
    assert watched_s / alone_s < 1.5

"""Containers are services in Consul from their start to their end, whatever is killed meanwhile."""

from __future__ import annotations

import json
import os
import re
import statistics
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers import names
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.discovery import (
    SERVER,
    SETTLE_S,
    passing,
    remove,
    remove_all,
    start,
    wait_listed,
)
from tests.lab.rig import pages
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups, compose
from tests.shared_cluster import HEALTHY_S

MACHINES = cluster.PAIR
CLIENT, GONE = "10.10.0.98", "10.10.0.96"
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


@pytest.fixture(autouse=True)
def cleared(pair: list[Machine]) -> Iterator[None]:
    """Leave nothing of a test that failed to the next one."""
    yield
    for machine in pair:
        remove_all(machine)


def test_a_compose_files_services_are_listed_under_compose_and_the_swarm(
    pair: list[Machine], tmp_path: Path
) -> None:
    server, worker = pair
    engine = f"unix:///proc/{worker.leader}/root/run/docker.sock"
    with compose.up(worker.lab, tmp_path, {"DOCKER_HOST": engine}):
        wait_listed(server, passing("shop", f"{worker.address}:{compose.PORT}"))
    wait_listed(server, {})
    server.write("/root/shop.yaml", compose.FILE)
    server.run("docker", "stack", "deploy", "--resolve-image=never", "-c", "/root/shop.yaml", "it")
    endpoints = [f"{machine.address}:{compose.PORT}" for machine in pair]
    wait_listed(server, passing("shop", *endpoints), 60)
    server.run("docker", "stack", "rm", "it")
    wait_listed(server, {}, 60)


def test_an_invalid_service_name_is_left_out_and_reported(pair: list[Machine]) -> None:
    """On the container's own node; all nodes list the others."""
    worker = pair[1]
    endpoint = start(worker, "web", 8080)
    worker.run(
        *("docker", "run", "--detach", "--name=shop", "--publish=8081:80"),
        *("--env=SERVICE_NAME=shop//web", cluster.BOX_IMAGE, "sh", "-c", SERVER),
    )
    said = "port 80 of shop is not in Consul"
    worker.sh(f"timeout {SETTLE_S} journalctl -fu nodeagent | grep -m 1 '{said}'", timeout_s=60)
    for machine in pair:
        wait_listed(machine, passing("web", endpoint))
    backups.wait_said(worker, "nodeagent diagnose", said)
    remove(worker, "web", "shop")


def test_a_client_outside_follows_the_page(lab: Lab, server: Machine, worker: Machine) -> None:
    """One of the two nodes that it names is away. A node answers it only while its spec says so."""
    addresses = {"10.10.0.11": GONE, "10.10.0.12": server.address}
    script = pages.printed("network.md", "resolved.conf.d", addresses)
    lab.dns(a={names.OUTSIDE: [names.OUTSIDE_ADDRESS]})
    client = lab.machine("client", address=CLIENT)

    def address_of(name: str) -> str:
        return client.sh(f"getent ahostsv4 {name}", check=False).partition(" ")[0]

    try:
        client.boot()
        cluster.edit_spec(server, dns={"clients": [CLIENT]})
        client.wait_booted()
        client.sh(script)
        wait_until(lambda: address_of(names.CONSUL) == server.address, 60, "the cluster's name")
        assert address_of(names.OUTSIDE) == names.OUTSIDE_ADDRESS
        question = ("dig", "+tries=1", "+time=1", "-p", "8600", f"@{server.address}")
        assert "REFUSED" in client.run(*question, "example.com").stdout
        assert worker.run(*question, names.CONSUL, check=False).returncode, "it is no client"
        assert_a_worker_answers_only(client, worker, stranger=server)
    finally:
        client.destroy()
        cluster.edit_spec(server, dns=None)
    cluster.wait_ready([server, worker])
    wait_healthy(server, HEALTHY_S)


def assert_a_worker_answers_only(client: Machine, worker: Machine, *, stranger: Machine) -> None:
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


def test_a_name_comes_and_goes_with_its_container(pair: list[Machine]) -> None:
    """On a worker, whose Consul has to tell the servers first."""
    worker = pair[1]
    command = ("python3", "-I", "-c", MEASURE, cluster.BOX_IMAGE, "httpd", "-f", "-p", "80")
    late = json.loads(worker.run(*command, timeout_s=300).stdout)
    medians = {what: statistics.median(found) for what, found in late.items()}
    print(f"late by {medians} s, at most {[max(found) for found in late.values()]}")
    assert medians["start"] < 1
    assert medians["stop"] < 1


@pytest.mark.parametrize("victim", ["agent", "consul", "engine", "power"])
def test_a_kill_leaves_no_service_over_and_none_missing(pair: list[Machine], victim: str) -> None:
    """One container stays, one ends and one begins while somebody is away."""
    server, worker = pair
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


def test_a_partition_leaves_no_service_over_and_none_missing(pair: list[Machine]) -> None:
    """One container stays, one ends and one begins on a node that nobody reaches."""
    server, worker = pair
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


def test_a_service_that_moves_is_listed_on_its_new_node(pair: list[Machine]) -> None:
    """The node that its only task runs on is drained."""
    server, worker = pair
    set_availability = "docker node update --availability"
    server.sh(f"{set_availability} pause {server.name}")  # so the task begins on the worker
    try:
        server.run(
            *("docker", "service", "create", "--quiet", "--no-resolve-image", "--name=shop"),
            "--publish=published=8090,target=80,mode=host",
            *(cluster.BOX_IMAGE, "sh", "-c", SERVER),
            timeout_s=120,
        )
        wait_listed(server, passing("shop", f"{worker.address}:8090"), 60)
        server.sh(f"{set_availability} active {server.name}")
        server.sh(f"{set_availability} drain {worker.name}")
        wait_listed(server, passing("shop", f"{server.address}:8090"), 60)
    finally:
        for machine in pair:
            server.sh(f"{set_availability} active {machine.name}")
        server.run("docker", "service", "rm", "shop")
    wait_listed(server, {}, 60)


def test_consul_lists_just_what_runs_after_bursts_of_containers(pair: list[Machine]) -> None:
    """Half of each burst ends while the next one starts; NODEAGENT_BURSTS says how many."""
    server, worker = pair
    bursts = int(os.environ.get("NODEAGENT_BURSTS", "3"))
    run = "docker run --detach --publish 80 --env SERVICE_NAME=burst --name"
    for burst in range(bursts):
        started = [f"b{burst}-{number}" for number in range(BURST)]
        ended = [f"b{burst - 1}-{number}" for number in range(0, BURST, 2)] if burst else []
        worker.sh(
            f"printf '%s\\n' {' '.join(started)} | "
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


def test_an_engines_restart_takes_no_longer(pair: list[Machine]) -> None:
    """An open stream of its events would hold it up for five seconds."""
    worker = pair[1]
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

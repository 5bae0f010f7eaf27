"""Service discovery for Compose files, for an invalid name, and for a client outside."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.lab.clusters import cluster
from tests.lab.observers import names
from tests.lab.observers.discovery import SERVER, SETTLE_S, passing, remove, start, wait_listed
from tests.lab.rig import pages
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups, compose

pytestmark = pytest.mark.usefixtures("whole_afterwards")
MACHINES = cluster.PAIR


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


CLIENT, GONE = "10.10.0.98", "10.10.0.96"


def test_a_client_outside_follows_the_page(lab: Lab, server: Machine, worker: Machine) -> None:
    """One of the two nodes that it names is away."""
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
    finally:
        client.destroy()
        cluster.edit_spec(server, dns=None)

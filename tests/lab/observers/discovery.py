"""Containers that publish a port, and the services that Consul lists for them."""

from __future__ import annotations

import json
from typing import Any

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine

SETTLE_S = 30
#: How long a program goes on answering after its stop signal, as docs/network.md#service-discovery
#: advises.
SERVER = "trap 'sleep 1; exit' TERM; httpd -f -p 80 -h /etc & wait"


def in_consul(machine: Machine) -> dict[str, list[tuple[str, str]]]:
    """The endpoint and the state of each instance, by the services' names."""
    listed = json.loads(machine.run("nodeagent", "services", "--json").stdout)
    return {
        service["name"]: [(found["place"], found["state"]) for found in service["instances"]]
        for service in listed["services"]
    }


def wait_listed(machine: Machine, expected: dict[str, Any], timeout_s: float = SETTLE_S) -> None:
    def is_right() -> bool | Waiting:
        found = in_consul(machine)
        return found == expected or Waiting(found)

    wait_until(is_right, timeout_s, f"{machine.name} to list {expected}")


def passing(name: str, *endpoints: str) -> dict[str, list[tuple[str, str]]]:
    return {name: [(endpoint, "passing") for endpoint in endpoints]}


def start(machine: Machine, name: str, port: int) -> str:
    """Run a container that answers, and return its endpoint."""
    options = (
        "--restart=always",
        f"--name={name}",
        f"--publish={port}:80",
        f"--env=SERVICE_NAME={name}",
    )
    machine.run("docker", "run", "-d", *options, cluster.BOX_IMAGE, "sh", "-c", SERVER)
    return f"{machine.address}:{port}"


def remove(machine: Machine, *names: str) -> None:
    machine.run("docker", "rm", "--force", *names)


def remove_all(machine: Machine) -> None:
    """Remove all running containers. That fails for one that the Swarm is removing, too."""
    script = "docker ps --quiet | xargs -r docker rm --force"
    wait_until(lambda: machine.run("sh", "-c", script, timeout_s=300), 60, "no container to run")

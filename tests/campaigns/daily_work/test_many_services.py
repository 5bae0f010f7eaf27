"""`ps` and `logs` for a stack of 200 running services."""

from __future__ import annotations

import json

from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios.volumes import CREATE

SERVICES = 200


def test_two_hundred_services_are_listed(owner):
    server, laptop = owner["server1"], owner.laptop
    options = "--label com.docker.stack.namespace=many --network host --stop-signal KILL"
    create = f"{CREATE} --name many_$n {options} shop:1.0 sleep 1d"
    server.sh(f"for n in $(seq {SERVICES}); do {create}; done", timeout_s=900)

    def are_up() -> bool | Waiting:
        laptop.must("nodeagent ps demo many --json >many.json")
        services = json.loads((laptop.home / "many.json").read_text())["services"]
        count = sum(each["state"] == "up" for each in services)
        return count == SERVICES or Waiting(f"{count} are up")

    try:
        wait_until(are_up, 900, "all services", pause_s=10)
        assert laptop.must("nodeagent ps demo").count("many_") == SERVICES
        laptop.must("nodeagent logs demo many")
    finally:
        server.sh("docker stack rm many", timeout_s=600)

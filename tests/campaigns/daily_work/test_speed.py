"""The time of `ps` for 200 services, beside `docker service ls` over SSH. No time is judged."""

from __future__ import annotations

import json
import statistics
import time

from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios.volumes import CREATE

SERVICES = 200
ROUNDS = 10  # the first is not counted: it unpacks the program
COMMANDS = {
    "docker": "ssh -o StrictHostKeyChecking=accept-new root@192.0.2.11 docker service ls",
    # As on a user's computer, Python keeps the modules that it has compiled.
    "ours": "env -u PYTHONDONTWRITEBYTECODE SHIV_ROOT=$PWD/shiv nodeagent ps demo",
}


def test_two_hundred_services_beside_dockers_list(owner):
    """Each service runs one task. Both commands log in with SSH, in turns."""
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
        seconds: dict[str, list[float]] = {name: [] for name in COMMANDS}
        for _ in range(ROUNDS):
            for name, command in COMMANDS.items():
                began = time.monotonic()
                laptop.must(f"{command} >listed")
                seconds[name].append(time.monotonic() - began)
                assert (laptop.home / "listed").read_text().count("many_") == SERVICES
        docker, ours = (statistics.median(seconds[name][1:]) for name in COMMANDS)
        print(f"medians: Docker {docker:.2f} s, ours {ours:.2f} s, {ours - docker:+.2f} s")
        laptop.must("nodeagent logs demo many")
    finally:
        server.sh("docker stack rm many", timeout_s=600)

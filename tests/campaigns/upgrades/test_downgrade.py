"""Nodes of the last release take this one and go back, and each reads what the other has stored.

With `-s` it prints, for each release, the agent's memory and the processor time of a start.
"""

from __future__ import annotations

import json
from statistics import median

from tests.campaigns.drains.test_moves import server_and_worker
from tests.lab.bench import agent_load
from tests.lab.clusters import cluster
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.membership import assert_one_swarm
from tests.lab.observers.units import engine_pid
from tests.lab.rig import releases
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine


def store_state(server: Machine, worker: Machine) -> str:
    """Have the installed release record a baseline, a backup and a drain; return the backup."""
    wait_healthy(server, 180)
    server.sh("nodeagent changes --record-baseline", timeout_s=120)
    backup = server.sh("nodeagent backup --now", timeout_s=120)
    server.sh(f"nodeagent drain {worker.name}", timeout_s=120)
    return backup


def assert_state_opens(server: Machine, worker: Machine, backup: str) -> None:
    """The installed release finds what `store_state` had the other one write."""
    assert "1 secret: db" in server.sh(f"nodeagent backup {backup}")
    assert json.loads(server.sh("nodeagent changes --json", timeout_s=120))["nodes"][0]["since"]
    assert server.sh("nodeagent timeline")
    availability = f"docker node inspect -f '{{{{.Spec.Availability}}}}' {worker.name}"
    assert server.sh(availability) == "drain"
    server.sh(f"nodeagent drain --back {worker.name}", timeout_s=120)
    assert server.sh(availability) == "active"
    for machine in (server, worker):
        assert machine.sh("nodeagent apply", timeout_s=60).endswith("(0 changes made)")


def start_agent(machine: Machine) -> agent_load.Used:
    """Restart the agent, and return what it has used when the node is ready."""
    former_pid = cluster.status(machine)["pid"]
    machine.sh("systemctl restart nodeagent", timeout_s=60)

    def is_ready() -> bool | Waiting:
        status = cluster.status(machine)
        return (status["pid"] != former_pid and status["state"] == "ready") or Waiting(status)

    wait_until(is_ready, 90, "the new agent")
    return agent_load.used(machine)


def print_costs(release: str, machines: list[Machine]) -> None:
    for machine in machines:
        memory_mb = agent_load.used(machine).memory_bytes / 1e6
        starts_s = [start_agent(machine).cpu_s for _ in range(3)]
        print(f"\n{release}, {machine.name}: {memory_mb:.1f} MB; a start {median(starts_s):.2f} s")


def test_an_upgrade_from_the_last_release_and_a_downgrade_restart_no_daemon(lab: Lab) -> None:
    last = releases.of(releases.LAST)
    with server_and_worker(lab, last, 3) as machines:
        server, worker = machines
        server.sh("echo password | docker secret create db -")
        daemons = [(engine_pid(machine), cluster.consul_pid(machine)) for machine in machines]
        swarm_id = assert_one_swarm(machines)
        for name, release in (("this tree", cluster.release()), ("the last release", last)):
            backup = store_state(server, worker)
            for machine in machines:
                releases.install(lab, machine, release)
            assert_state_opens(server, worker, backup)
            assert assert_one_swarm(machines) == swarm_id
            print_costs(name, machines)
        assert [(engine_pid(each), cluster.consul_pid(each)) for each in machines] == daemons

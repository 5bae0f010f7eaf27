"""The cluster stays one through restarts and a reboot."""

from __future__ import annotations

from tests.lab.clusters import cluster
from tests.lab.observers.membership import assert_one_swarm, wait_listed_ready
from tests.lab.observers.units import engine_pid, restarts_of
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Machine


def test_an_engine_restart_leaves_consul_alone(four: list[Machine]) -> None:
    machine = four[1]
    before = engine_pid(machine), cluster.consul_pid(machine)
    machine.run("systemctl", "restart", "docker.service", timeout_s=60)
    assert engine_pid(machine) != before[0]
    assert cluster.consul_pid(machine) == before[1]
    cluster.wait_ready(four)
    wait_listed_ready(four[0], [each.name for each in four])


def test_a_loop_that_hangs_is_killed_by_the_watchdog(four: list[Machine]) -> None:
    """The spec becomes a pipe nobody writes to: the read hangs as a call to a dead disk would."""
    machine = four[-1]
    drop_in = "/run/systemd/system/nodeagent.service.d/watchdog.conf"
    machine.write(drop_in, "[Service]\nWatchdogSec=3\n")
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "restart", "nodeagent.service")
    cluster.wait_ready([machine])
    spec = machine.read("/etc/nodeagent/node.yaml")
    try:
        machine.sh("mv /etc/nodeagent/node.yaml /tmp/kept && mkfifo /etc/nodeagent/node.yaml")

        def barked() -> bool | Waiting:
            said = machine.journal("nodeagent.service")
            return "Watchdog timeout" in said or Waiting(said[-300:])

        wait_until(barked, 90, "the watchdog")
    finally:
        machine.sh("rm -f /etc/nodeagent/node.yaml && mv /tmp/kept /etc/nodeagent/node.yaml")
        machine.sh(f"rm -rf {drop_in} && systemctl daemon-reload")
        machine.run("systemctl", "restart", "nodeagent.service")
    assert machine.read("/etc/nodeagent/node.yaml") == spec
    cluster.wait_ready([machine])


def test_a_rebooted_server_returns_by_itself(four: list[Machine]) -> None:
    before = assert_one_swarm(four)
    four[0].reboot()
    cluster.wait_ready(four)
    wait_listed_ready(four[1], [each.name for each in four])
    assert assert_one_swarm(four) == before
    assert restarts_of(four[0]) == 0

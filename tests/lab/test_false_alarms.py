"""`diagnose` blames nothing where nothing is wrong: on new machines, and during an election."""

from __future__ import annotations

import time

import pytest

from nodeagent import paths
from tests.lab import cluster
from tests.lab.host import LabError, Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.looks import looking
from tests.lab.test_diagnose import be_well

PLACES = {"server-f1": "10.10.6.71", "worker-f1": "10.10.6.72"}
TRIO = {f"server-e{number}": f"10.10.6.{74 + number}" for number in (1, 2, 3)}
WATCHED_S = 120  # at least


def test_new_machines_are_not_blamed(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    file = cluster.cluster_file(lab, servers=1, join=[PLACES["server-f1"]])
    machines = cluster.make(lab, file, PLACES)
    try:
        with looking(machines) as all_looks:
            for machine in machines:
                machine.boot()
            began = time.monotonic()

            def has_seen_enough() -> bool | Waiting:
                counts = [looks.outcomes for looks in all_looks]
                is_mostly_ok = all(each["ok"] > each["converging"] for each in counts)
                return (is_mostly_ok and time.monotonic() - began > WATCHED_S) or Waiting(all_looks)

            wait_until(has_seen_enough, 600, "more looks that are ok than looks on the way there")
    finally:
        for machine in machines:
            machine.destroy()
    with capsys.disabled():
        print("", *all_looks, sep="\n", end="")
    for looks in all_looks:
        assert looks.blamed == []
        assert looks.outcomes["converging"] > 0


def leader_of(machine: Machine) -> str:
    """Return the address of Consul's leader as a server has it; "" for none."""
    return cluster.ask_consul(machine, "status/leader").strip().strip('"').partition(":")[0]


def wait_leader(servers: list[Machine], former: str = "") -> str:
    """Return the address of a new leader, once all servers answer and have the same one."""

    def agreed() -> str | Waiting:
        try:
            leaders = {leader_of(server) for server in servers}
        except LabError as error:  # a Consul that was restarted does not listen at once
            return Waiting(error)
        return leaders.pop() if len(leaders) == 1 and former not in leaders else Waiting(leaders)

    return wait_until(agreed, 120, "another leader")


def test_an_election_is_no_fault(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    file = cluster.cluster_file(lab, join=list(TRIO.values()))
    with cluster.ready(cluster.make(lab, file, TRIO)) as machines:
        for machine in machines:
            be_well(machine, 180)
            machine.run("nodeagent", "changes", "--remember", timeout_s=120)  # so that all is tried
        with looking(machines) as all_looks:
            address = wait_leader(machines)
            for _ in range(3):
                [leader] = [machine for machine in machines if machine.address == address]
                leader.run("systemctl", "restart", paths.CONSUL_UNIT)
                address = wait_leader(machines, former=address)
                cluster.wait_ready(machines, 120)
        with capsys.disabled():
            print("", *all_looks, sep="\n", end="")
        for looks in all_looks:
            failures = [sentence for sentence in looks.blamed if "BROKEN" in sentence]
            assert failures == []

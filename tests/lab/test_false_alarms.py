"""`diagnose` blames nothing where nothing is wrong: on new machines, and during an election."""

from __future__ import annotations

import time

import pytest

from nodeagent import paths
from tests.lab import cluster
from tests.lab.host import Waiting, wait_until
from tests.lab.lab import Lab, Machine
from tests.lab.looks import looking
from tests.lab.test_diagnose import be_well

PLACES = {"server-f1": "10.10.6.71", "worker-f1": "10.10.6.72"}
TRIO = {f"server-e{number}": f"10.10.6.{74 + number}" for number in (1, 2, 3)}
WATCHED_S = 120


def test_new_machines_are_not_blamed(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    file = cluster.cluster_file(lab, servers=1, join=[PLACES["server-f1"]])
    machines = cluster.make(lab, file, PLACES)
    try:
        with looking(machines) as all_looks:
            for machine in machines:
                machine.boot()
            time.sleep(WATCHED_S)  # each second of it is looked at
    finally:
        for machine in machines:
            machine.destroy()
    with capsys.disabled():
        print("", *all_looks, sep="\n", end="")
    for looks in all_looks:
        assert looks.blamed == []
        assert looks.outcomes["ok"] > looks.outcomes["converging"] > 0


def leader_of(machine: Machine) -> str:
    """Return the address of Consul's leader as a server has it; "" for none."""
    return cluster.ask_consul(machine, "status/leader").strip().strip('"').partition(":")[0]


def test_an_election_is_no_fault(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    file = cluster.cluster_file(lab, join=list(TRIO.values()))
    with cluster.ready(cluster.make(lab, file, TRIO)) as machines:
        for machine in machines:
            be_well(machine, 180)
            machine.run("nodeagent", "changes", "--remember", timeout_s=120)  # so that all is tried
        with looking(machines) as all_looks:
            for _ in range(3):
                former = leader_of(machines[0])
                [leader] = [machine for machine in machines if machine.address == former]
                witness = machines[0] if leader is not machines[0] else machines[1]
                leader.run("systemctl", "restart", paths.CONSUL_UNIT)

                def has_another(former: str = former, witness: Machine = witness) -> bool | Waiting:
                    present = leader_of(witness)
                    return present not in ("", former) or Waiting(present)

                wait_until(has_another, 60, "another leader")
                cluster.wait_ready(machines, 120)
        with capsys.disabled():
            print("", *all_looks, sep="\n", end="")
        for looks in all_looks:
            failures = [sentence for sentence in looks.blamed if "BROKEN" in sentence]
            assert failures == []

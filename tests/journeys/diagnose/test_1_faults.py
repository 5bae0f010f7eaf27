"""Nothing is blamed on a new machine, and on a broken one the first finding is the cause."""

from __future__ import annotations

import pytest

from tests.lab.clusters import cluster
from tests.lab.faults import trial_table, trials
from tests.lab.faults.fault_table import BY_NAME, IN_THE_GATE, assert_named_and_repair
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.observers.repeated_diagnosis import Looks
from tests.lab.rig.lab import Machine


@pytest.mark.usefixtures("site")
def test_new_machines_are_not_blamed(first_looks: list[Looks]) -> None:
    assert [looks.blamed for looks in first_looks] == [[], []]
    assert sum(looks.outcomes["converging"] for looks in first_looks) > 0


@pytest.mark.parametrize("name", IN_THE_GATE)
def test_the_first_finding_is_the_cause(server: Machine, worker: Machine, name: str) -> None:
    fault = BY_NAME[name]
    machine = {"server": server, "worker": worker}[fault.on]
    assert_named_and_repair(machine, fault)
    cluster.wait_ready([machine])
    wait_healthy(machine, 180)


@pytest.mark.parametrize("name", trial_table.IN_THE_GATE)
def test_the_advice_of_diagnose_fixes_a_failing_service(
    server: Machine, worker: Machine, name: str
) -> None:
    trials.assert_named(trials.Pair(server, worker), trial_table.TRIALS[name])
    for machine in (server, worker):
        wait_healthy(machine, 180)

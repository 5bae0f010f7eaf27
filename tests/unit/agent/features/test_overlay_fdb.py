"""When the agent runs the job that restores FDB entries."""

from __future__ import annotations

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.overlay_fdb import REPAIR_FDB, RESTART_S, FdbRepairTimer
from nodeagent.core import paths
from nodeagent.machine.model import Unit
from tests.unit.fakes import Machine, World, make_spec

RUNS = Unit("loaded", "active")


def node(version: str) -> tuple[Machine, FdbRepairTimer]:
    machine = World().machine(make_spec(), "10.10.0.11")
    machine.program.installed_version = version
    machine.files.write(paths.SWARM_MODE, "native\n", None)
    return machine, FdbRepairTimer(machine.host)


def starts(machine: Machine, timer: FdbRepairTimer, after_s: float = RESTART_S) -> bool:
    machine.systemd.executed.clear()
    machine.host.clock.wait(after_s)
    timer.after_round(make_spec(), Cycle(()))
    return any(f"--unit={REPAIR_FDB.unit}" in command for command in machine.systemd.executed)


@pytest.mark.parametrize("version", ["25.0.13", "25.0.16", "29.0.0", "29.0.0-rc.1", "29.8.3+dfsg1"])
def test_the_repair_runs_with_an_engine_that_loses_fdb_entries(version: str) -> None:
    assert starts(*node(version))


@pytest.mark.parametrize("version", ["20.10.5", "25.0.12", "26.1.5", "28.5.2", "29.9.0", "30.0.0"])
def test_the_repair_runs_with_no_other_engine(version: str) -> None:
    assert not starts(*node(version))


def test_the_repair_is_started_again_after_its_end_but_not_at_once() -> None:
    machine, timer = node("29.7.2")
    assert starts(machine, timer)
    assert not starts(machine, timer, after_s=1)
    assert starts(machine, timer)
    machine.systemd.units[REPAIR_FDB.unit] = RUNS
    assert not starts(machine, timer)


def test_the_repair_does_not_run_on_a_paused_node_or_with_a_stopped_engine() -> None:
    machine, timer = node("29.7.2")
    machine.files.write(paths.PAUSED, "{}", None)
    assert not starts(machine, timer)
    machine.files.remove(paths.PAUSED)
    machine.systemd.units[paths.ENGINE_UNIT] = Unit("loaded", "inactive")
    assert not starts(machine, timer)


def test_the_repair_is_stopped_after_an_upgrade_of_the_engine() -> None:
    machine, timer = node("29.7.2")
    assert starts(machine, timer)
    machine.systemd.units[REPAIR_FDB.unit] = RUNS
    machine.program.installed_version = "29.9.0"
    machine.systemd.units[paths.ENGINE_UNIT] = Unit("loaded", "active", "another")
    assert not starts(machine, timer)
    assert not machine.systemd.unit(REPAIR_FDB.unit).is_active

"""Nodes are updated one at a time, in the window, and whatever is killed meanwhile."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from nodeagent import __version__, cli
from nodeagent.agent.converge.changes import RemoveFile
from nodeagent.agent.converge.cluster_changes import UpdateRecord
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.updates import coordinator, updates
from nodeagent.agent.features.updates.updates import EXCLUSION_FILES, STEP, UpdatesState
from nodeagent.agent.operations import update
from nodeagent.commands import update as update_verb
from nodeagent.core import json_records, paths
from nodeagent.core.errors import Exit, HostError
from nodeagent.machine.linux.apt_protocol import Upgrade
from nodeagent.machine.model import Entry, Op, Unit
from nodeagent.machine.protocols import Host
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.update_records import (
    NEVER_RUN,
    UpdateJobState,
    UpdateReport,
    UpdateSlot,
)
from nodeagent.shared.reports.update_list import update_list_text
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locks import Claim
from tests.unit.agent.status.test_status import assert_fits
from tests.unit.branches import Killed, killer
from tests.unit.clusters.native import cluster, converge, cycle, rounds_until_idle, run_until_idle
from tests.unit.expect import assert_golden
from tests.unit.fakes import Machine, World, made_once, make_spec
from tests.unit.shared.test_service_state import NOW, service, task

ENGINE = Upgrade("docker.io", "28.1.5", "28.5.2", is_security=False)
BUS = Upgrade("dbus", "1.16.1", "1.16.2", is_security=True)
KERNEL = Upgrade("linux-image-amd64", "6.12.1", "6.12.9", is_security=True)
EDITOR = Upgrade("vim", "9.0", "9.1", is_security=False)
#: The simulated clocks show a Tuesday, 22:30 UTC.
OPEN, CLOSED = "22:00-23:00", "23:00-23:30"
ORDER = ["worker21", "worker22", "server12", "server13", "server11"]  # server11 leads the Swarm
MAX_ROUNDS = 60
KEYS = KvKeys("nodeagent/demo/")


@made_once
def updated_cluster(hours: str = OPEN, packages: str = "[engine, security]") -> World:
    """Five ready nodes that are to be updated in these hours, and have nothing due."""
    world = cluster(workers=2)
    for machine in world.machines.values():
        updates = f"{{window: {hours}, packages: {packages}}}" if hours else "{}"
        machine.spec = make_spec(machine.spec.role, updates=updates)
        machine.files.texts[paths.BOOT_ID] = "boot-1\n"
    converge(world)
    return world


def make_due(world: World, *upgrades: Upgrade) -> None:
    """Have these upgrades on every machine, found and reported to the servers before the window."""
    for machine in world.machines.values():
        machine.clock.t -= 3600
        machine.updater.available = list(upgrades)
        machine.systemd.start_no_block(paths.UPDATE_UNIT)
    for machine in world.machines.values():
        cycle(machine)
    open_window(world, after_s=1800)


def open_window(world: World, after_s: float) -> None:
    """Let all nodes notice that the window opens, after so many seconds, and half an hour pass."""
    for machine in world.machines.values():
        machine.clock.t += after_s + 30
        cycle(machine)
    for machine in world.machines.values():
        machine.clock.t += 1770


def reboot_if_asked(machine: Machine) -> None:
    if machine.files.exists(paths.REBOOT_REQUESTED):
        boot = machine.files.texts[paths.BOOT_ID]
        machine.lose_power()
        machine.files.texts[paths.BOOT_ID] = f"{boot.strip()}+\n"
        machine.boot()


def run_agent(machine: Machine) -> None:
    cycle(machine)


def drained(world: World) -> set[str]:
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    return swarm.drained


def rounds(world: World, most: int = MAX_ROUNDS) -> Iterator[Cycle]:
    """Run rounds of all nodes, and yield each; never is more than one node away."""
    for result in rounds_until_idle(world, most):
        yield result
        for machine in world.machines.values():
            reboot_if_asked(machine)
        assert len(drained(world)) <= 1


def request_updates(machine: Machine) -> None:
    """Do what `nodeagent update --now` does."""
    machine.clock.t += 1  # since it was typed last
    machine.files.write(paths.UPDATE_REQUESTED, str(machine.clock.now()), 0o600)


def slot(world: World) -> UpdateSlot:
    entry = world.kv.get("nodeagent/demo/worker/updates")
    return UpdateSlot.parse(entry.value if entry else "")


def run_until_updated(world: World) -> list[str]:
    """Run rounds until nobody has anything due; return the nodes in the order of their slots."""
    first = slot(world).number + 1
    for _ in rounds(world):
        if is_updated(world):
            jobs = {name: job_state(machine) for name, machine in world.machines.items()}
            updated = [name for name, job in jobs.items() if job.last_slot >= first]
            return sorted(updated, key=lambda name: jobs[name].last_slot)
    raise AssertionError(slot(world))


def is_updated(world: World) -> bool:
    is_due = any(machine.updater.available for machine in world.machines.values())
    return not is_due and not slot(world).node


def job_state(machine: Machine) -> UpdateJobState:
    return UpdateJobState.parse(machine.files.read(paths.UPDATES))


@pytest.mark.parametrize("name", ["server11", "worker21"])
def test_update_lists_what_is_due_as_json(
    name: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    world = updated_cluster(CLOSED)
    make_due(world, ENGINE)
    machine = world.machines[name]
    monkeypatch.setattr(update_verb, "require_root", lambda _: None)
    monkeypatch.setattr(update_verb, "spec_with_updates", lambda _host: machine.spec)
    monkeypatch.setattr("nodeagent.machine.local_host.local_host", lambda: machine.host)
    assert cli.main(["update", "--json"]) == 0
    printed = capfd.readouterr().out
    assert_fits(json.loads(printed), "update.schema.json")
    assert_golden(f"update.{machine.spec.role}.json", printed)
    assert cli.main(["update", "--json", "--now"]) == Exit.USAGE
    assert not machine.files.exists(paths.UPDATE_REQUESTED)


def test_nodes_are_updated_one_at_a_time_and_the_leader_last() -> None:
    world = updated_cluster()
    make_due(world, ENGINE, KERNEL, EDITOR)
    for machine in world.machines.values():
        machine.updater.available.remove(EDITOR)  # it is neither; see the next test
    server = world.machines["server11"]
    assert update_list_text(update.read(server.spec, server.host), 80).splitlines() == [
        "worker21, worker22, server12, server13, server11: docker.io 28.1.5 to 28.5.2,",
        "  linux-image-amd64 6.12.1 to 6.12.9",
        "nodes are updated one at a time, window: 22:00-23:00 (UTC); to start now:",
        "  sudo nodeagent update --now",
    ]
    assert run_until_updated(world) == ORDER
    for machine in world.machines.values():
        assert machine.updater.installed == ["docker.io", "linux-image-amd64"]
        assert machine.systemd.reboots == 1
    assert drained(world) == set()
    converge(world)


@pytest.mark.parametrize(("update", "reboots"), [(BUS, 1), (ENGINE, 0)])
def test_a_node_reboots_only_for_an_update_that_needs_it(update: Upgrade, reboots: int) -> None:
    """The test above has a new kernel, whose package does not ask for the reboot."""
    world = updated_cluster()
    make_due(world, update)
    assert run_until_updated(world) == ORDER
    assert {machine.systemd.reboots for machine in world.machines.values()} == {reboots}


@pytest.mark.parametrize(("active", "reboots"), [("activating", False), ("inactive", True)])
def test_the_reboot_does_not_end_the_unit_that_asks_for_it(active: str, reboots: bool) -> None:
    state = UpdatesState(
        node="worker21",
        exclusion_files={},
        has_job_state=True,
        job=replace(NEVER_RUN, last_slot=7, boot_needing_reboot="this"),
        unit=Unit("loaded", active),
        boot_id="this",
        slot=UpdateSlot(number=7, node="worker21", phase="update"),
    )
    spec = make_spec("worker", updates="{window: never}")
    [report] = STEP.diff(spec, state).changes
    assert isinstance(report, UpdateRecord)
    plan = STEP.diff(spec, replace(state, entries={report.key: Entry(report.value, 1)}))
    assert ["reboot" in str(change) for change in plan.changes] == [True] * reboots


def test_only_what_the_spec_names_is_updated() -> None:
    world = updated_cluster(packages="[security]")
    make_due(world, ENGINE, KERNEL, EDITOR)
    for _ in rounds(world, 40):
        pass
    for machine in world.machines.values():
        assert machine.updater.installed == ["linux-image-amd64"]
        assert machine.updater.available == [ENGINE, EDITOR]


DOCKERS = Upgrade("docker-ce", "5:28.5.2-1~debian.13", "5:29.1.3-1~debian.13", is_security=False)
CONTAINERD = Upgrade("containerd.io", "1.7.27-1", "2.2.0-1", is_security=False)
FIXED = "docker-ce 5:28.5.2-1~debian.13 to 5:28.5.3-1~debian.13"
VERSIONS = {
    "docker-ce": ("5:29.1.3-1~debian.13", "5:29.0.0-1~debian.13", "5:28.5.3-1~debian.13"),
    "containerd.io": ("2.2.0-1", "1.7.29-1", "1.7.28-1"),
}


@pytest.mark.parametrize(
    ("engine", "due", "held"),
    [
        pytest.param(
            "null",
            (FIXED, "containerd.io 1.7.27-1 to 1.7.29-1"),
            ("docker-ce 29.1.3-1~debian.13", "containerd.io 2.2.0-1"),
            id="within-the-installed-one",
        ),
        pytest.param(
            "29", (str(DOCKERS), str(CONTAINERD)), (), id="to-the-one-that-the-spec-names"
        ),
        pytest.param(
            "28",
            (FIXED, str(CONTAINERD)),
            ("docker-ce 29.1.3-1~debian.13",),
            id="the-spec-names-the-installed-one",
        ),
    ],
)
@pytest.mark.parametrize("packages", ["engine", "security"])  # Docker marks no fix as one
def test_an_engine_gets_no_major_version_that_nobody_named(
    packages: str, engine: str, due: tuple[str, ...], held: tuple[str, ...]
) -> None:
    world = updated_cluster()
    worker = world.machines["worker21"]
    worker.spec = make_spec(
        "worker", updates=f"{{window: never, packages: {packages}, engine: {engine}}}"
    )
    worker.updater.available = [DOCKERS, CONTAINERD]
    worker.updater.versions = dict(VERSIONS)
    worker.systemd.start_no_block(paths.UPDATE_UNIT)
    assert job_state(worker).due == due
    assert job_state(worker).held == tuple(
        f"{each} is a new major version (allow it in updates.engine)" for each in held
    )
    request_updates(worker)
    for _ in rounds(world, 30):
        pass
    assert worker.updater.installed == ["docker-ce", "containerd.io"]
    assert slot(world).problem == ""
    assert job_state(worker).due == ()


def test_an_engine_that_apt_keeps_back_is_reported() -> None:
    worker = updated_cluster().machines["worker21"]
    worker.updater.kept = ("bash", "docker.io")
    worker.systemd.start_no_block(paths.UPDATE_UNIT)
    message = "apt keeps docker.io back (apt-get --simulate install docker.io says why)"
    assert job_state(worker).held == (message,)


def test_no_update_runs_where_it_was_not_asked_for() -> None:
    world = updated_cluster(hours="")
    make_due_without_unit = [ENGINE, KERNEL]
    for machine in world.machines.values():
        machine.updater.available = list(make_due_without_unit)
    for _ in rounds(world, 3):
        pass
    for machine in world.machines.values():
        assert machine.systemd.units[paths.UPDATE_UNIT].invocation == ""
        assert not machine.files.exists(paths.UPDATES)
    assert not [key for key in world.kv if "updates" in key]


def test_a_window_that_ends_lets_the_current_node_finish_and_the_next_wait() -> None:
    """The node that has the slot continues, and the next one gets it the next day."""
    world = updated_cluster()
    make_due(world, ENGINE)
    for _ in rounds(world):
        if slot(world).node:
            break
    for machine in world.machines.values():
        machine.clock.t += 3600
    for _ in rounds(world, 10):
        pass
    updated = [machine.name for machine in world.machines.values() if machine.updater.installed]
    assert updated == [ORDER[0]]
    assert slot(world).node == ""
    assert drained(world) == set()
    open_window(world, after_s=22.5 * 3600)
    assert run_until_updated(world) == ORDER[1:]


def test_a_node_whose_clock_is_wrong_waits_for_its_own() -> None:
    world = updated_cluster()
    world.machines["worker21"].clock.t += 7200
    make_due(world, ENGINE)
    for _ in rounds(world, 40):
        pass
    left = [machine.name for machine in world.machines.values() if machine.updater.available]
    assert left == ["worker21"]


def test_the_next_phase_of_an_update_waits_for_the_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """For those of the drained node to end, and for the services to have all theirs again."""
    world = updated_cluster()
    make_due(world, ENGINE)
    [swarm] = [swarm for swarm in world.swarms.values() if swarm.managers]
    swarm.tasks["worker21"] = 1
    swarm.is_slow = True
    for _ in rounds(world, 5):
        assert slot(world).phase in ("", "drain")
    assert swarm.drained == {"worker21"}
    swarm.tasks.clear()
    swarm.lacking = 2
    list_services(world, monkeypatch, web="pending")
    for _ in rounds(world, 10):
        assert slot(world).node == "worker21"
    assert slot(world).phase == "return"
    swarm.lacking = 0
    assert run_until_updated(world) == ORDER[1:]


def list_services(world: World, monkeypatch: pytest.MonkeyPatch, **states: str) -> None:
    """Let the Swarm list these services, each with one task: `new` has only just started."""
    nodes = world.machines["server11"].host.engine.swarm_nodes()

    def read(host: Host) -> SwarmListing:
        services, tasks = [], []
        for name, state in states.items():
            services.append(SwarmService({"ID": name, "Spec": service().spec | {"Name": name}}))
            age_s = NOW - host.clock.now() + (1 if state == "new" else 600)
            status = "running" if state == "new" else state
            tasks.append(task(status, int(age_s), ServiceID=name, NodeID=nodes[0].id))
        return SwarmListing(services, tasks, nodes)

    monkeypatch.setattr(coordinator, "SwarmListing", Mock(read=read))


def run_until_phase(world: World, phase: str) -> None:
    assert any(slot(world).phase == phase for _ in rounds(world))


def what_update_prints(world: World) -> str:
    server = world.machines["server11"]
    return update.read(server.spec, server.host).next_action.sentence


@pytest.mark.parametrize(
    ("state", "is_record_lost"), [("new", False), ("failed", False), ("new", True)]
)
def test_a_slot_ends_only_when_the_services_that_were_up_are_up_again(
    state: str, is_record_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The number of missing tasks stays the same, and a service that was down does not matter."""
    world = updated_cluster()
    make_due(world, ENGINE)
    list_services(world, monkeypatch, web="running", broken="failed")
    run_until_phase(world, "update")
    if is_record_lost:
        del world.kv[KEYS.services_before_update]
    list_services(world, monkeypatch, web=state, broken="failed")
    for _ in rounds(world, 10):
        assert slot(world).node == "worker21"
    assert what_update_prints(world) == "worker21 is updated, and these services are not up: web"
    list_services(world, monkeypatch, web="running", broken="failed")
    assert run_until_updated(world) == ORDER[1:]
    assert KEYS.services_before_update not in world.kv


def lock_for_move(world: World, *nodes: str) -> str:
    """Take the lock as `move` does before it looks at the slot; return its session."""
    consul = world.machines["server12"].host.consul
    session = consul.create_session("move", 86400)
    claim = json_records.dump(Claim("move db", "ann", nodes=nodes))
    lock = Op("lock", f"{KEYS.data_locks}{session}", claim, session=session)
    assert consul.transact(Op("set", KEYS.data_lock_serial, session), lock)
    return session


def test_a_node_that_a_move_is_using_is_updated_afterwards() -> None:
    world = updated_cluster(CLOSED)
    make_due(world, ENGINE)
    session, server = lock_for_move(world, "worker21"), world.machines["server11"]
    request_updates(server)
    for _ in rounds(world):
        assert slot(world).node != "worker21"
    assert [name for name, each in world.machines.items() if each.updater.available] == ["worker21"]
    message = "updates are waiting, because `move db` (ann) is using worker21"
    assert what_update_prints(world) == message
    assert message in cycle(server).message
    server.host.consul.destroy_session(session)
    assert run_until_updated(world) == ["worker21"]


def test_a_node_that_runs_a_job_is_updated_afterwards() -> None:
    world = updated_cluster(CLOSED)
    make_due(world, ENGINE)
    server, [swarm] = world.machines["server11"], world.swarms.values()
    [worker] = [node.id for node in server.engine.swarm_nodes() if node.name == "worker21"]
    swarm.orchestrator.create("migrate", [worker], Labels={"nodeagent.job": "true"})
    request_updates(server)
    for _ in rounds(world):
        assert slot(world).node != "worker21"
    message = "updates are waiting, because the job migrate is running on worker21"
    assert what_update_prints(world) == message
    swarm.orchestrator.services.clear()
    swarm.orchestrator.tasks.clear()
    assert run_until_updated(world) == ["worker21"]


def test_the_slot_is_not_taken_if_a_move_has_begun_since_the_round_looked() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    server = world.machines["server11"]
    state = coordinator.observe_rolling_update(server.spec, server.host)
    assert state is not None
    [give_slot] = coordinator.plan_rolling_update(server.spec, state)
    lock_for_move(world, "worker21")
    give_slot.apply(server.host)
    assert (str(give_slot), slot(world).node) == ("give worker21 the update slot", "")


def test_the_slot_is_given_back_if_a_move_begins_before_the_update() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    run_until_phase(world, "drain")
    lock_for_move(world, *world.machines)
    for _ in rounds(world, 10):
        assert slot(world).phase in ("drain", "")
    assert (slot(world).node, drained(world)) == ("", set())


def test_no_manager_goes_where_the_majority_would_go_with_it() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    server = world.machines["server11"]
    state = coordinator.observe_rolling_update(server.spec, server.host)
    only_servers = {node: report for node, report in state.reports.items() if "server" in node}
    state = replace(state, reports=only_servers)
    assert coordinator.awaited_before_next_slot(server.spec, state) == ""
    two = tuple(entry for entry in state.cluster.swarm if entry.name != "server13")
    state = replace(state, cluster=replace(state.cluster, swarm=two))
    assert "only 2 of 3 Swarm managers" in coordinator.awaited_before_next_slot(server.spec, state)


def test_no_engine_is_restarted_for_its_options_while_another_node_is_updated() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    victim, other = world.machines["worker21"], world.machines["worker22"]
    for _ in rounds(world):
        if slot(world).phase == "update":
            break
    victim.lose_power()
    restarts = other.systemd.restarts
    updates = f"{{window: {OPEN}, packages: [engine, security]}}"
    other.spec = make_spec("worker", updates=updates, engine="{log: {max_size: 20m}}")
    messages = [cycle(other).message for _ in range(5)]
    assert "worker21 is out of service for an update" in messages[-1]
    assert other.systemd.restarts == restarts
    victim.boot()
    run_until_updated(world)
    assert other.systemd.restarts > restarts


def test_an_update_that_fails_stops_updates_for_everybody_until_somebody_asks() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    victim = world.machines["worker21"]
    victim.updater.error = "E: No space left on device"
    for _ in rounds(world, 10):
        pass
    for machine in world.machines.values():
        result = cycle(machine)
        assert result.is_ready
        assert "updates have stopped: worker21: " in result.message
        assert "No space left on device" not in result.message, "every worker reads that line"
        assert ("No space left on device" in str(result.results)) == (machine is victim)
        assert machine.updater.installed == []
    assert drained(world) == set()
    server = world.machines["server11"]
    text = " ".join(update_list_text(update.read(server.spec, server.host), 80).split())
    assert "once that is fixed: sudo nodeagent update --now" in text
    assert "No space left on device" in update.read(server.spec, server.host).as_json()["stopped"]
    failed = slot(world)
    request_updates(world.machines["worker22"])  # it cannot speak for worker21
    for _ in rounds(world, 10):
        assert (slot(world).phase, slot(world).number) == ("failed", failed.number)
    victim.updater.error = ""
    request_updates(server)
    assert run_until_updated(world) == ORDER
    for _ in rounds(world, 3):
        pass
    assert not server.files.exists(paths.UPDATE_REQUESTED)


@pytest.mark.parametrize("upgrade", [ENGINE, Upgrade("runc", "1.1", "1.2", is_security=True)])
def test_an_engine_is_restarted_although_the_unit_was_killed_after_apt(upgrade: Upgrade) -> None:
    worker = updated_cluster().machines["worker21"]
    before = worker.systemd.unit(paths.ENGINE_UNIT).invocation
    worker.updater.available = [upgrade]
    worker.updater.install([upgrade])
    worker.files.write(paths.UPDATE_SLOT, "1", 0o600)
    worker.systemd.start_no_block(paths.UPDATE_UNIT)
    assert worker.systemd.unit(paths.ENGINE_UNIT).invocation != before
    assert (job_state(worker).last_slot, job_state(worker).due) == (1, ())


def test_with_a_damaged_slot_file_the_job_only_checks() -> None:
    worker = updated_cluster().machines["worker21"]
    worker.updater.available = [ENGINE]
    worker.files.write(paths.UPDATE_SLOT, "\0\0", 0o600)
    worker.systemd.start_no_block(paths.UPDATE_UNIT)
    assert (job_state(worker).last_slot, len(job_state(worker).due)) == (0, 1)


def test_an_engine_that_was_updated_and_never_restarted_gets_a_slot() -> None:
    world = updated_cluster()
    worker = world.machines["worker21"]
    before = worker.systemd.unit(paths.ENGINE_UNIT).invocation
    worker.updater.available = [ENGINE]
    worker.updater.install([ENGINE])
    worker.systemd.start_no_block(paths.UPDATE_UNIT)
    assert job_state(worker).due == ("restart of the updated Engine",)
    drained_at_restart = None
    for _ in rounds(world, 15):
        is_restarted = worker.systemd.unit(paths.ENGINE_UNIT).invocation != before
        if is_restarted and drained_at_restart is None:
            drained_at_restart = set(drained(world))
    assert drained_at_restart == {"worker21"}
    assert (len(job_state(worker).history), slot(world).node, job_state(worker).due) == (1, "", ())


def test_an_engine_that_does_not_start_any_more_stops_updates_for_everybody() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    victim = world.machines["worker21"]
    victim.systemd.failing_units[paths.ENGINE_UNIT] = ("failed to start daemon: no such driver",)
    for _ in rounds(world, 10):
        pass
    others = [machine for machine in world.machines.values() if machine is not victim]
    for machine in others:
        message = cycle(machine).message
        assert "updates have stopped: worker21: " in message
        assert machine.updater.installed == []
    assert drained(world) <= {"worker21"}


def test_a_node_that_does_not_come_back_is_named_on_all_nodes() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    victim = world.machines["worker21"]
    for _ in rounds(world):
        if slot(world).phase == "update":
            break
    victim.lose_power()
    others = [machine for machine in world.machines.values() if machine is not victim]
    for machine in others:
        machine.clock.t += coordinator.OVERDUE_S
    for _ in range(5):
        messages = [cycle(machine).message for machine in others]
    assert all("worker21 has not come back from its update" in text for text in messages)
    assert not [machine.name for machine in others if machine.updater.installed]
    victim.boot()
    for machine in world.machines.values():
        machine.clock.t -= coordinator.OVERDUE_S if machine is not victim else 0
    assert run_until_updated(world) == ORDER[1:]
    assert victim.updater.installed == ["docker.io"]


def test_no_node_is_updated_while_another_node_is_away() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    world.machines["worker22"].lose_power()
    others = [machine for machine in world.machines.values() if machine.name != "worker22"]
    for _ in range(5):
        for machine in others:
            cycle(machine)
    assert slot(world).node == ""
    world.machines["worker22"].boot()
    assert run_until_updated(world) == ORDER


@pytest.mark.parametrize("death", ["agent", "power"])
@pytest.mark.parametrize("name", ["worker21", "server11"])
@pytest.mark.parametrize("after", range(1, 12))
@pytest.mark.full
def test_an_update_finishes_though_killed_after_every_change(
    name: str, after: int, death: str
) -> None:
    """On a worker and on the acting server, which leads the Swarm, too."""
    world = updated_cluster()
    make_due(world, ENGINE, KERNEL)
    victim = world.machines[name]
    kill = killer(after)
    is_killed = False
    for _ in range(MAX_ROUNDS):
        for machine in world.machines.values():
            try:
                cycle(machine, kill if machine is victim and not is_killed else None)
            except Killed:
                is_killed = True
                if death == "power":
                    machine.lose_power()
                    machine.boot()
            reboot_if_asked(machine)
            assert len(drained(world)) <= 1
        if is_updated(world):
            break
    for machine in world.machines.values():
        assert machine.updater.installed == ["docker.io", "linux-image-amd64"]
    assert slot(world).node == ""
    assert drained(world) == set()
    converge(world)


def test_a_single_server_is_updated_only_when_somebody_asks() -> None:
    world = World()
    spec = make_spec(servers=1, join="[]", updates=f"{{window: {OPEN}, packages: engine}}")
    server = world.machine(spec, "10.10.0.11")
    converge(world)
    make_due(world, ENGINE)
    for _ in rounds(world, 5):
        pass
    assert server.updater.installed == []
    request_updates(server)
    assert run_until_updated(world) == ["server11"]


def test_a_worker_asks_for_itself_alone() -> None:
    world = updated_cluster(hours=CLOSED)
    make_due(world, ENGINE)
    worker = world.machines["worker22"]
    request_updates(worker)
    for _ in rounds(world, 20):
        pass
    updated = [machine.name for machine in world.machines.values() if machine.updater.installed]
    assert updated == ["worker22"]


def test_a_clock_that_is_ahead_silences_nobody() -> None:
    """The same text twice would be one request, a later time is not."""
    world = updated_cluster(hours=CLOSED)
    worker, server = world.machines["worker22"], world.machines["server11"]
    worker.clock.t += 365 * 86400
    request_updates(worker)
    for _ in rounds(world, 10):
        pass
    make_due(world, ENGINE)
    request_updates(server)
    assert run_until_updated(world) == ORDER


def test_a_package_that_came_out_since_the_last_check_is_updated_too() -> None:
    """Nobody who types `update --now` for a new vulnerability wants yesterday's updates."""
    world = updated_cluster(hours=CLOSED)
    for machine in world.machines.values():
        machine.updater.available = [KERNEL]
    request_updates(world.machines["server12"])
    assert run_until_updated(world) == ORDER


def test_a_node_that_cannot_check_holds_up_nobody() -> None:
    world = updated_cluster(hours=CLOSED)
    for machine in world.machines.values():
        machine.updater.available = [KERNEL]
    broken = world.machines["worker22"]
    broken.systemd.failing_units[paths.UPDATE_UNIT] = ("MemoryError",)
    request_updates(world.machines["server12"])
    others = [machine for machine in world.machines.values() if machine is not broken]
    for _ in rounds(world, 40):
        pass
    assert [machine.updater.available for machine in others] == [[]] * len(others)


@pytest.mark.parametrize(("retry_after_s", "wait_s"), [(0, 600), (3600, 3600)])
def test_a_failed_check_backs_off(
    retry_after_s: float, wait_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = updated_cluster().machines["worker21"]
    attempts = []

    def refuse(_upgrades: object) -> None:
        attempts.append(worker.clock.t)
        raise HostError("fetch", "packages", "429", retry_after_s=retry_after_s)

    monkeypatch.setattr(worker.updater, "fetch", refuse)
    worker.systemd.start_no_block(paths.UPDATE_UNIT)
    cycle(worker)
    worker.clock.t += wait_s - 60
    cycle(worker)
    assert len(attempts) == 1
    worker.clock.t += 120
    cycle(worker)
    assert len(attempts) == 2


def test_a_node_that_its_owner_has_drained_stays_so() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    drained(world).add("worker21")
    run_until_idle(world, MAX_ROUNDS)
    assert not [machine for machine in world.machines.values() if machine.updater.available]
    assert drained(world) == {"worker21"}


def test_consul_and_nodeagent_are_updated_without_a_drain() -> None:
    world = updated_cluster(packages="[consul]")
    for machine in world.machines.values():
        machine.images.builds[machine.spec.consul.image] += 1
        machine.clock.on_wait = partial(run_agent, machine)  # while the unit runs
        machine.systemd.start_no_block(paths.UPDATE_UNIT)
    for _ in rounds(world, 40):
        assert drained(world) == set()
    for machine in world.machines.values():
        assert machine.files.texts[paths.CONSUL_BINARY].endswith("build 1")
    converge(world)


def offer_release(world: World, sha256: str) -> None:
    """Offer a file of this digest where nodes download releases, and have all of them check."""
    for _ in rounds(world, 2):
        pass
    for machine in world.machines.values():
        machine.web.contents = {f"http://10.10.0.12:8310/{sha256}": "a newer release"}
        machine.systemd.start_no_block(paths.UPDATE_UNIT)
    for _ in rounds(world, 40):
        pass


def test_the_newest_release_of_any_server_goes_to_all(monkeypatch: pytest.MonkeyPatch) -> None:
    world = updated_cluster(packages="[nodeagent]")
    monkeypatch.setattr(updates, "__version__", "99.0")
    sha256 = hashlib.sha256(b"a newer release").hexdigest()
    world.machines["server12"].files.texts[paths.RELEASE_DIGEST] = f"{sha256}\n"
    world.machines["worker21"].files.texts[paths.RELEASE_DIGEST] = "0" * 64
    offer_release(world, sha256)
    assert slot(world).release == f"99.0 {sha256}"
    assert {tuple(m.updater.installed) for m in world.machines.values()} == {("nodeagent",)}


def test_no_update_starts_beside_an_agent_that_is_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    world = updated_cluster(packages="[engine, nodeagent]")
    server, worker = world.machines["server11"], world.machines["worker22"]
    server.files.texts[paths.RELEASE_DIGEST] = "1" * 64
    make_due(world, ENGINE)
    with monkeypatch.context() as patch:
        patch.setattr("nodeagent.agent.steps.services.__version__", "0.6.0")
        cycle(worker)
    for _ in range(3):
        cycle(server)
        assert not slot(world).node
    assert not world.kv[KEYS.release("server11")].value, "another release could act on it"
    assert "first upgrade worker22 to nodeagent 0.7.0" in what_update_prints(world)
    cycle(worker)
    assert run_until_updated(world) == ORDER


@pytest.mark.parametrize("digests", ["19", "91"])
def test_of_two_builds_of_a_version_all_get_the_first(digests: str) -> None:
    """Neither a digest nor a server's name says which is newer; and who has that version stays."""
    world = updated_cluster(packages="[nodeagent]")
    first, second = (digit * 64 for digit in digests)
    world.machines["server12"].files.texts[paths.RELEASE_DIGEST] = first
    offer_release(world, first)
    for name in ("server11", "server13"):
        world.machines[name].files.texts[paths.RELEASE_DIGEST] = second
    offer_release(world, second)
    assert slot(world).release == f"{__version__} {first}"
    assert {job_state(machine).due for machine in world.machines.values()} == {()}


@pytest.mark.parametrize("is_in_slot", [False, True])
def test_no_node_installs_what_a_worker_calls_a_release(
    is_in_slot: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root on a worker can register `nodeagent` on any node, with any version and digest."""
    world = updated_cluster(packages="[nodeagent]")
    sha256 = hashlib.sha256(b"a newer release").hexdigest()
    monkeypatch.setattr("nodeagent.__version__", "99.0")
    for machine in world.machines.values():
        machine.files.texts[paths.RELEASE_DIGEST] = sha256
    monkeypatch.setattr(updates, "_own_release", lambda *_: "")
    if is_in_slot:
        monkeypatch.setattr(coordinator, "choose_release", lambda *_: f"99.0 {sha256}")
    offer_release(world, sha256)
    assert slot(world).release == (f"99.0 {sha256}" if is_in_slot else "")
    assert {tuple(m.updater.installed) for m in world.machines.values()} == {()}


def test_a_worker_does_not_choose_the_numbers_of_slots() -> None:
    """They would soon be too long to be read."""
    world = updated_cluster()
    make_due(world, ENGINE)
    server = world.machines["server11"]
    state = coordinator.observe_rolling_update(server.spec, server.host)
    boasting = replace(state.reports["worker21"], finished_slot=2**63 - 1)
    state = replace(state, reports={**state.reports, "worker21": boasting})
    [begin] = coordinator.plan_rolling_update(server.spec, state)
    begin.apply(server.host)
    assert 0 < slot(world).number <= server.clock.now()


@pytest.mark.parametrize("hours", [OPEN, "never"])
def test_other_programs_are_kept_from_restarting_an_engine(hours: str) -> None:
    world = updated_cluster(hours)
    worker = world.machines["worker21"]
    readers = list(EXCLUSION_FILES)
    worker.files.texts[readers[0]] = ""
    worker.files.directories.add(readers[1])
    cycle(worker)
    for path, text in EXCLUSION_FILES.values():
        assert worker.files.read(path) == text
    reset = STEP.undo(worker.spec, STEP.observe(worker.spec, worker.host))
    assert reset.changes == tuple(RemoveFile(path) for path, _ in EXCLUSION_FILES.values())
    worker.spec = make_spec("worker")
    cycle(worker)
    for path, _ in EXCLUSION_FILES.values():
        assert worker.files.read(path) is None
    assert not worker.files.exists(paths.UPDATES)
    assert "nodeagent/demo/nodes/worker21/updates" not in world.kv


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        '{"due": 5}',
        '{"due": [], "stops_containers": 1, "is_open": 1, "asked": "x", "ended": 0, "error": ""}',
    ],
)
def test_a_report_that_a_workers_root_made_up_is_none(text: str) -> None:
    assert UpdateReport.parse(text) is None


def test_records_keep_the_keys_that_other_releases_read() -> None:
    report = (
        '{"due": ["reboot"], "stops_containers": true, "is_open": true, "request": "1.5", '
        '"look": 2, "ended": 7, "error": "e"}'
    )
    slot_text = (
        '{"number": 7, "node": "w1", "phase": "of-a-newer-release", "since": 1.5, "availability": '
        '"active", "lacking": 1, "trouble": "t", "requests": {"w1": "1.5"}, "asking": ["w1"], '
        '"look": 2, "is_forced": false, "release": "r", "returned_at": 2.5}'
    )
    job = (
        '{"looked": 1.5, "due": ["d"], "held": ["h"], "stops_containers": true, "trouble": "t", '
        '"retry_after_s": 0.5, "turn": 7, "look": 2, "reboot_in": "b", "history": '
        '[{"turn": 7, "began": 1.5, "made": ["m"], "ended": 2.5, "error": "e"}]}\n'
    )
    parsed_report = UpdateReport.parse(report)
    assert parsed_report.dump() == report
    assert UpdateSlot.parse(slot_text).dump() == slot_text
    assert UpdateJobState.parse(job).dump() == job


def test_a_unit_that_crashes_is_a_failed_update() -> None:
    world = updated_cluster()
    make_due(world, ENGINE)
    victim = world.machines["worker21"]
    victim.systemd.failing_units[paths.UPDATE_UNIT] = ("MemoryError",)
    with contextlib.suppress(StopIteration):
        for _ in rounds(world, 10):
            pass
    assert slot(world).problem == "worker21: its update has failed"
    cause = "nodeagent-update.service fails: MemoryError"
    assert cause in str(cycle(victim).results)
    server = world.machines["server11"]
    assert cause in update.read(server.spec, server.host).as_json()["stopped"]
    unit = victim.systemd.units[paths.UPDATE_UNIT]
    assert unit == replace(unit, active="failed")

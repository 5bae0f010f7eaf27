"""What the step `images` publishes and reports, and when its jobs are started."""

from dataclasses import replace
from pathlib import Path

import pytest

from nodeagent.agent.converge.cycle import Cycle, StepResult, run_cycle
from nodeagent.agent.features.images import images, records, schedule
from nodeagent.agent.features.images.records import JobReport, LostImage, Wanted
from nodeagent.agent.features.images.schedule import KEEP_IMAGES, UNPACK_DIRECTORIES, ImagesTimer
from nodeagent.core import json_records, paths
from nodeagent.machine.image_store.references import directory_path
from nodeagent.shared.backups import holds
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import location_constraint
from tests.unit.agent.features.images.services import A, B, C, run_only, spec
from tests.unit.clusters.native import ready_cluster

ALONE = (replace(images.STEP, requires=()),)
READY = Cycle((StepResult("swarm", "done", ""),))


def round_of(machine):
    [result] = run_cycle(machine.spec, machine.host, ALONE, lambda _: None).results
    assert result.state == "done"
    assert result.code != "step-retried", result.message
    return result


def deployed(*specs):
    """Return the world, a server that does not act, and a worker, after a round of each."""
    world = ready_cluster()
    run_only(world, *specs)
    for machine in world.machines.values():
        machine.systemd.executed.clear()
        round_of(machine)
    return world, world.machines["server12"], world.machines["worker21"]


def started(machine):
    commands, machine.systemd.executed = machine.systemd.executed, []
    jobs = (KEEP_IMAGES, UNPACK_DIRECTORIES)
    return [job for job in jobs for command in commands if f"--unit={job.unit}" in command]


def timer_of(machine):
    timer = ImagesTimer(machine.host)

    def after(seconds=schedule.MIN_INTERVAL_S, cycle=READY):
        machine.systemd.executed.clear()
        machine.clock.wait(seconds)
        timer.after_round(machine.spec, cycle)
        return started(machine)

    return after


def put_blob(machine, digest):
    machine.files.write(records.BLOBS / digest[7:], "", 0o600)


def put_report(machine, path, report):
    machine.files.write(path, json_records.dump(report), 0o600)


def test_a_cluster_without_stored_images_has_no_record_and_no_job():
    world, server, worker = deployed(spec())
    keys = KvKeys(server.spec.key_prefix)
    assert not {records.images_key(keys), records.directories_key(keys)} & world.kv.keys()
    for machine in (server, worker):
        assert not machine.files.exists(records.WANTED)
        assert started(machine) + timer_of(machine)() == []


def test_servers_want_the_images_and_all_nodes_the_directories():
    world, server, worker = deployed(spec(A, B), spec(A, C))
    assert records.read_wanted(server.files) == Wanted((A, B), (B,), (C,), (B, C))
    assert records.read_wanted(worker.files) == Wanted((), (B,), (C,), (B, C))
    assert started(worker) == [UNPACK_DIRECTORIES], "before the node joins the Swarm"
    assert [round_of(each).changes for each in world.machines.values()] == [0, 0, 0, 0]
    run_only(world)
    put_blob(server, A)
    for machine in world.machines.values():
        round_of(machine)
    assert records.read_wanted(server.files) == Wanted(), "it has something to collect"
    assert records.read_wanted(worker.files) is None


@pytest.mark.parametrize(
    ("constraint", "is_wanted"),
    [
        ("node.role == manager", False),
        ("node.role == worker", True),
        (location_constraint("shop_data"), True),
        (holds.constraint("shop_web"), True),
    ],
)
def test_only_the_users_constraints_keep_a_directory_off_a_node(constraint, is_wanted):
    _, _, worker = deployed(spec(directory=A, constraints=[constraint]))
    assert records.read_wanted(worker.files).directories == (A,) * is_wanted


def test_a_swarm_that_is_being_restored_is_not_published():
    world, _, worker = deployed(spec(directory=A))
    run_only(world)
    world.machines["server11"].files.write(paths.RESTORING, "", 0o600)
    for machine in world.machines.values():
        round_of(machine)
    assert records.read_wanted(worker.files).directories == (A,)


def test_a_lost_image_is_reported_until_it_is_sent_again():
    _, server, _ = deployed(spec(A))
    lost = (LostImage("shop", A, C), LostImage("removed", B, B))
    put_report(server, records.STORE_REPORT, JobReport(lost=lost))
    result = round_of(server)
    assert result.code == "image-lost"
    assert "of shop: deploy it again" in result.notice
    put_blob(server, C)
    assert round_of(server).notice == ""


def test_the_error_of_a_missing_directory_stays_on_its_node():
    _, _, worker = deployed(spec(directory=A))
    put_report(worker, records.DIRECTORIES_REPORT, JobReport(error="nearly full"))
    result = round_of(worker)
    assert (result.code, result.detail) == ("image-not-copied", "nearly full")
    assert "nearly full" not in result.notice
    worker.files.write(Path(directory_path(A), "file"), "", 0o644)
    assert round_of(worker).code == ""


def test_the_store_job_runs_after_a_change_after_a_failure_and_hourly():
    _, server, _ = deployed(spec(A))
    after = timer_of(server)
    assert after(cycle=Cycle(())) + after(cycle=replace(READY, paused="paused")) == []
    assert [after(), after()] == [[KEEP_IMAGES], []]
    put_blob(server, A)
    assert after() == [KEEP_IMAGES]
    server.files.write(records.LEASES / "laptop", "", 0o600)
    assert [after(1), after()] == [[], [KEEP_IMAGES]]
    assert [after(schedule.RETRY_S), after(schedule.MAX_INTERVAL_S)] == [[], [KEEP_IMAGES]]
    put_report(server, records.STORE_REPORT, JobReport(is_complete=False))
    assert [after(), after(schedule.RETRY_S)] == [[], [KEEP_IMAGES]]


def test_the_directories_job_runs_until_nothing_is_missing_and_when_one_is_unneeded():
    world, _, worker = deployed(spec(directory=A))
    after = timer_of(worker)
    assert [after(), after()] == [[UNPACK_DIRECTORIES]] * 2
    worker.files.write(Path(directory_path(A), "file"), "", 0o644)
    assert after() == []
    run_only(world)
    for machine in world.machines.values():
        round_of(machine)
    assert [after(), after()] == [[UNPACK_DIRECTORIES], []]

"""No restore, move or drain runs a job again, and `diagnose` reports only those that failed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.drain.service_updates import Workload
from nodeagent.agent.features.service_failures import tasks
from nodeagent.agent.features.service_failures.publish import looks_healthy
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer import restore_coordinator
from nodeagent.agent.operations.restore import waiting
from nodeagent.agent.operations.restore.swarm_objects import create_from_backup
from nodeagent.core import json_records
from nodeagent.diagnose.baseline import capture
from nodeagent.laptop.deploy.releases import releases
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm import protobuf
from nodeagent.machine.swarm.raft_store import SwarmStore
from nodeagent.machine.swarm.services import JOB_LABEL, ONE_OFF_LABEL, SwarmService
from nodeagent.shared import jobs
from nodeagent.shared.backups import holds
from nodeagent.shared.backups.backup_volumes import last_repositories
from nodeagent.shared.records.job_records import JobLog, JobResult
from nodeagent.shared.records.volume_records import (
    RepositoryRecord,
    VolumeRestore,
    VolumeState,
    WantedVolume,
)
from nodeagent.shared.service_state import states_of
from tests.unit.agent.operations.restore.history import KEYS
from tests.unit.diagnose.services.test_failing import NOW, judge, service, state_of, task
from tests.unit.machine.backup.test_file_format import sample_backup

ONCE: dict[str, Any] = {"RestartPolicy": {"Condition": "none"}}
SWARM_JOB = {"ReplicatedJob": {"TotalCompletions": 1}}
RUNNING, COMPLETE, FAILED = 512, 576, 704  # swarmkit's `TaskState`
NOT_SUCCEEDED = "it had not succeeded when the backup was taken"


def labelled(label, **keys):
    entry = service(**ONCE, **keys)
    entry["Spec"]["Labels"] = {label: "true"}
    return entry


def retired(entry, error="", logs=()):
    result = JobResult(error, wanted=1, nodes=("worker",), logs=logs)
    return {**entry, "Spec": jobs.spec_with_result(SwarmService(entry), result)}


def test_a_retired_job_does_not_bring_back_the_copy_from_before_a_move():
    mounts = [{"Type": "volume", "Source": "data", "Target": "/data"}]
    entry = labelled(JOB_LABEL)
    entry["Spec"]["TaskTemplate"]["ContainerSpec"] = {"Image": "job", "Mounts": mounts}
    repositories = [
        RepositoryRecord(
            name, name[:3], volumes=(VolumeState("data", (), found_at=0, taken_at=at),)
        )
        for name, at in (("old-1", NOW - 60), ("new-1", NOW))
    ]
    job = SwarmService(retired(entry))
    assert last_repositories(job, repositories, ["old-1", "new-1"]) == ["new-1"]


# -- Holds


def updated_specs(*objects):
    """Return the specs that the servers send while the volume of `web` is restored."""
    restore = VolumeRestore("1", NOW, (WantedVolume("data", {}),), ("web",), state="exchanging")
    entries = {KEYS.volume_restore("1"): Entry(json_records.dump(restore), 1)}
    records, swarm = ClusterRecords(KEYS, entries, {}), state_of(*objects).swarm
    changes = restore_coordinator._constrain_services(records, swarm, NOW)
    return [SwarmService.with_spec(vars(change)["spec"]) for change in changes]


@pytest.mark.parametrize(
    ("entry", "state", "is_held"),
    [
        pytest.param(service(**ONCE), "complete", False, id="it has run once"),
        pytest.param(service(**ONCE), "failed", False, id="its one run has failed"),
        pytest.param(service(**ONCE, ports=True), "complete", False, id="it has a port"),
        pytest.param(labelled(JOB_LABEL), "running", False, id="a job"),
        pytest.param(labelled(ONE_OFF_LABEL), "running", False, id="a one-off command"),
        pytest.param(service(**ONCE), "running", True, id="it is still running"),
        pytest.param(service(**ONCE, ports=True), "failed", True, id="a server has failed"),
    ],
)
def test_a_restore_holds_no_service_that_would_run_again(entry, state, is_held):
    assert list(map(holds.is_held, updated_specs(entry, task(state)))) == [True] * is_held


def test_a_service_that_its_hold_has_stopped_is_still_part_of_the_restore():
    swarm = state_of(service(holds.constraint("web"), **ONCE), task("rejected")).swarm
    assert not jobs.is_left_alone(swarm, swarm.services[0])


def test_a_service_that_was_retired_with_its_hold_loses_the_hold():
    [sent] = updated_specs(retired(service(holds.constraint("web"), **ONCE)))
    assert (sent.is_retired, holds.is_held(sent)) == (True, False)


@pytest.mark.parametrize(
    ("age_s", "source", "is_awaited"),
    [(600, "", False), (10, "", True), (10, "other", True), (10, "worker", False)],
)
def test_a_failed_run_counts_only_after_a_restore_or_a_move(age_s, source, is_awaited):
    swarm = state_of(service(**ONCE), task("failed", age_s)).swarm
    restore = VolumeRestore("1", NOW - 60, (WantedVolume("data", {}),), ("web",))
    restore = replace(restore, source=source, is_move=bool(source))
    assert waiting._is_awaited(swarm, swarm.services[0], [restore]) == is_awaited


def test_a_drain_does_not_move_a_running_job():
    swarm = state_of(labelled(JOB_LABEL), task("running")).swarm
    assert not Workload(swarm.services[0], tuple(swarm.tasks)).wanted_tasks


# -- Removed services


def created_from(entry, *states, is_deployed=True):
    """Return the service that is created from a backup in which it had tasks in these states."""
    store_tasks = [
        protobuf.message(
            (1, f"t{second}".encode()),
            (2, protobuf.message((2, protobuf.message((1, second))))),
            (4, b"web"),
            (5, 1),
            (9, protobuf.message((2, state))),
        )
        for second, state in enumerate(states, 1)
    ]
    store = SwarmStore.parse(1, 1, protobuf.message(*((4, each) for each in store_tasks[::-1])))
    counts = {"RunningTasks": states.count(RUNNING), "CompletedTasks": states[-1:].count(COMPLETE)}
    content = releases.Content({"web": releases.StoredService({})})
    stored = releases.History("shop", ()).additions([(content, releases.UP)] * is_deployed)
    listed = {
        "service": [{**entry, "ServiceStatus": counts}],
        "config": [{"Spec": each.body} for each in stored],
    }
    tools = Mock(BackupTools)
    tools.swarm_contents.return_value = {"service": []}
    backup = replace(sample_backup(), store=store, listed=listed)
    create_from_backup("service", "web", backup, tools, print, is_held=True)
    return SwarmService.with_spec(tools.swarm_create.call_args.args[1])


@pytest.mark.parametrize(
    ("entry", "states", "error"),
    [
        pytest.param(retired(labelled(JOB_LABEL), "exit (3)"), (), "exit (3)", id="retired"),
        pytest.param(labelled(JOB_LABEL), (FAILED, COMPLETE), "", id="not retired yet"),
        pytest.param(labelled(JOB_LABEL), (RUNNING,), NOT_SUCCEEDED, id="running"),
        pytest.param(service(mode=SWARM_JOB), (COMPLETE,), "", id="a job of 0.6.0"),
        pytest.param(service(mode=SWARM_JOB), (COMPLETE, FAILED), NOT_SUCCEEDED, id="failed"),
        pytest.param(service(mode={"GlobalJob": {}}), (COMPLETE,), "", id="a global job"),
        pytest.param(service(**ONCE), (COMPLETE,), "", id="a finished service"),
    ],
)
def test_what_runs_once_comes_back_retired(entry, states, error):
    created = created_from(entry, *states)
    result = JobResult.of(created)
    assert (result.error, holds.is_held(created)) == (error, False)


def test_a_job_from_dockers_client_keeps_its_mode_and_does_not_run():
    created = created_from(service(mode=SWARM_JOB), COMPLETE, is_deployed=False)
    assert (created.is_swarm_job, created.replicas) == (True, 0)


@pytest.mark.parametrize(
    ("entry", "states"), [(service(**ONCE), (COMPLETE, RUNNING)), (service(), (COMPLETE,))]
)
def test_a_service_that_had_not_finished_is_started(entry, states):
    created = created_from(entry, *states)
    assert (created.replicas, holds.is_held(created)) == (1, True)


# -- Reports


def test_a_failed_job_is_reported_with_its_stored_error_and_log():
    log = JobLog("web.1.t1", "worker", "2027-01-01T00:00:00Z no such table")
    entry = retired(labelled(JOB_LABEL), "task: non-zero exit (3)", (log,))
    [failure] = judge(entry)
    assert (failure.severity, failure.log_lines) == ("warn", ("no such table",))
    assert failure.explanation.cause == "its last run on worker has failed: task: non-zero exit (3)"
    assert not failure.explanation.fix
    assert tasks.is_suspect(SwarmService(entry))
    assert not looks_healthy(state_of(entry), SwarmService(entry))


@pytest.mark.parametrize(
    "objects",
    [
        pytest.param([retired(labelled(JOB_LABEL))], id="retired"),
        pytest.param([labelled(JOB_LABEL), task("complete")], id="not retired yet"),
        pytest.param([labelled(ONE_OFF_LABEL), task("failed")], id="a one-off command"),
    ],
)
def test_nothing_else_raises_an_alarm(objects):
    state, listed = state_of(*objects), SwarmService(objects[0])
    assert not judge(*objects)
    assert not states_of(state.swarm, NOW)
    assert not tasks.is_suspect(listed) or looks_healthy(state, listed)


@pytest.mark.parametrize("state", ["shutdown", "failed"])
def test_no_fix_runs_a_job_again_and_no_advice_needs_its_tasks(state):
    status = {"State": state, "Message": "started", "Err": "task: non-zero exit (3)"}
    [failure] = judge(labelled(JOB_LABEL), task(state, Status=status))
    why = failure.explanation
    assert not why.fix
    assert why.evidence[-1] == "the next `nodeagent deploy` of its stack runs it again"
    assert not [each for each in (*why.evidence, *why.look) if "docker " in str(each)]


@pytest.mark.parametrize("entry", [labelled(JOB_LABEL), service(**ONCE), service(mode=SWARM_JOB)])
def test_neither_a_retirement_nor_a_one_off_command_is_a_change(entry, monkeypatch):
    def captured(*entries):
        monkeypatch.setattr(capture, "query_engine", lambda _context, _path: entries)
        return capture._capture_services(Mock())

    assert captured(retired(entry), labelled(ONE_OFF_LABEL, name="web-exec")) == captured(entry)

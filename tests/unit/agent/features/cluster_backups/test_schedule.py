"""Which backups stay, and when the agent has something done for them."""

from __future__ import annotations

import calendar
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.converge import pause
from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.cluster_backups import listing, retention, schedule
from nodeagent.agent.features.cluster_backups.backup_job import BackupJob
from nodeagent.agent.features.cluster_backups.schedule import FIRST_BACKUP_DELAY_S, BackupTimer
from nodeagent.core import json_records, paths
from nodeagent.machine.backup.tools import BackupTools
from nodeagent.machine.model import Op
from nodeagent.shared.backups import backup_names, status_message
from nodeagent.shared.records import backup_records
from nodeagent.shared.records.backup_records import (
    BackupFailure,
    BackupIndex,
    BackupSummary,
    StoredBackup,
    is_backup_overdue,
)
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.spec.keys import Backups, Volumes
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import Machine

NOW = calendar.timegm((2026, 12, 26, 12, 0, 0))  # a Saturday
HOUR = 3600
SHA256 = "ab" * 32


def name(hours_ago: float, now: float = NOW) -> str:
    return backup_names.file_name("demo", now - hours_ago * HOUR, SHA256)


def after_a_year(max_bytes: int) -> list[str]:
    """Return the times of what is left of hourly backups of one byte each."""
    here: set[str] = set()
    for hours_ago in [*range(400 * 24, 48, -12), *range(48, -1, -1)]:
        here = retention.retained(dict.fromkeys([*here, name(hours_ago)], 1), max_bytes)
    return [each[9:16] for each in sorted(here, reverse=True)]


def test_the_last_backups_and_those_of_days_weeks_and_months_stay() -> None:
    assert after_a_year(100) == [
        *("1226T12", "1226T11", "1226T10", "1226T09", "1226T08", "1226T07"),
        *("1225T23", "1224T23", "1223T12", "1222T12", "1221T12", "1220T12"),
        *("1213T12", "1206T12"),
        *("1130T12", "1031T12", "0930T12", "0831T12", "0731T12", "0630T12"),
        *("0531T12", "0430T12", "0331T12", "0228T12", "0131T12"),
    ]


def test_within_a_size_the_days_count_first_and_the_newest_always() -> None:
    assert after_a_year(3) == ["1226T12", "1225T23", "1224T23"]
    assert after_a_year(0) == ["1226T12"]


@pytest.mark.parametrize("is_upgraded_too", [False, True])
def test_a_smaller_size_is_announced_for_a_week_before_it_deletes(is_upgraded_too: bool) -> None:
    server = ready_cluster().machines["server11"]
    now = server.clock.now()
    stored = tuple(StoredBackup(name(24 * days, now), SHA256, 300 << 20) for days in range(7)[::-1])
    for backup in stored:
        server.files.write(paths.BACKUPS / backup.name, "", 0o600)
    tools = Mock(BackupTools)
    tools.size.return_value = 300 << 20

    def left_with(size: str, *, after_days: int) -> tuple[int, str]:
        server.clock.wait(after_days * 24 * HOUR)
        starts(server, BackupIndex(stored, now), 1, size=size, every="never")
        job = BackupJob(replace(server.spec, backups=Backups(size=size)), server.host, tools)
        job.replicate()
        warning = listing.read_stored_backups(job).message.partition("; ")[2]
        return len(server.files.names(paths.BACKUPS)), warning.partition(",")[0]

    if not is_upgraded_too:
        assert left_with("20g", after_days=0) == (7, "")
    assert left_with("20m", after_days=0)[0] == 7
    assert left_with("20g", after_days=6) == (7, "")
    assert left_with("20m", after_days=9)[0] == 7, "raising it has ended the first delay"
    count, warning = left_with("20m", after_days=6)
    assert (count, warning) == (7, "the smaller backups.size deletes 6 backups in 23 h")
    assert left_with("20m", after_days=1) == (1, "")


def test_other_files_are_no_backups() -> None:
    others = [".download", "notes.backup", name(0).replace("1226", "1326"), f"../{name(0)}"]
    assert backup_names.backup_names([*others, name(0), name(1)]) == [name(1), name(0)]


def test_a_former_replica_holder_removes_its_copies_only_for_a_newer_one() -> None:
    here = [name(1)]
    assert (
        schedule.obsolete_copies(BackupIndex(taken_at=NOW, replica_holders=("other",)), here)
        == here
    )
    assert (
        schedule.obsolete_copies(
            BackupIndex(taken_at=NOW - 2 * HOUR, replica_holders=("other",)), here
        )
        == []
    )
    assert schedule.obsolete_copies(BackupIndex(), here) == []


def starts(machine: Machine, index: BackupIndex, minutes: int, **keys: Any) -> list[int]:
    """Return in which minutes the agent starts the unit, if that never gets anything done."""
    node_spec = replace(machine.spec, backups=Backups(**keys))
    key = KvKeys(node_spec.key_prefix).backup_index
    ready_cluster_server = machine.world.machines["server11"]
    ready_cluster_server.host.consul.transact(Op("set", key, json_records.dump(index)))
    backups = BackupTimer(machine.host)
    started = []
    for minute in range(minutes):
        machine.systemd.executed.clear()
        backups.after_round(node_spec, Cycle((), pause.describe(machine.files)))
        if machine.systemd.executed:
            started.append(minute)
        machine.host.clock.wait(60)
    return started


def test_a_backup_is_taken_when_it_is_due() -> None:
    def of_server(minutes: int, age_s: float | None = None, **keys: str) -> list[int]:
        server = ready_cluster().machines["server12"]
        taken_at = 0.0 if age_s is None else server.host.clock.now() - age_s
        return starts(server, BackupIndex(taken_at=taken_at), minutes, **keys)

    assert of_server(16) == [FIRST_BACKUP_DELAY_S // 60, FIRST_BACKUP_DELAY_S // 60 + 5]
    assert of_server(12, age_s=50 * 60) == [10]
    assert of_server(1, age_s=-2 * HOUR) == [0], "by a clock that was wrong"
    assert of_server(70, every="never") == []
    assert starts(ready_cluster().machines["worker21"], BackupIndex(), 70) == []


def test_restarts_of_the_agent_neither_postpone_the_first_backup_nor_hide_its_lack() -> None:
    server = ready_cluster().machines["server12"]
    started, overdue = [], []
    for minute in range(0, 40, 4):
        if starts(server, BackupIndex(), 4):  # each call is a new agent
            started.append(minute)
        summary = BackupSummary.parse(server.files.read(paths.BACKUP_SUMMARY))
        server.files.remove(paths.BACKUP_SUMMARY)  # as a reboot does
        assert summary is not None
        if is_backup_overdue(summary, server.clock.now()):
            overdue.append(minute)
    assert (started[:1], overdue[:1]) == ([8], [28])


def test_a_server_that_has_failed_lets_the_others_try_first() -> None:
    for node, expected in (("server11", [5]), ("server12", [0, 5])):
        machine = ready_cluster().machines[node]
        failures = {"server11": BackupFailure(machine.host.clock.now(), "disk full")}
        assert starts(machine, BackupIndex(taken_at=1, failures=failures), 6) == expected


@pytest.mark.parametrize(
    ("replica_holders", "has_it", "is_paused", "expected"),
    [
        pytest.param(("worker21",), False, False, [0], id="a replica holder lacks it"),
        pytest.param(("worker21",), True, False, [], id="a replica holder has it"),
        pytest.param(("worker21",), False, True, [], id="paused"),
        pytest.param(("worker22",), False, False, [], id="no replica holder"),
    ],
)
def test_a_backup_is_copied_when_it_is_due(
    replica_holders: tuple[str, ...], has_it: bool, is_paused: bool, expected: list[int]
) -> None:
    worker = ready_cluster().machines["worker21"]
    now = worker.host.clock.now()
    stored = StoredBackup(name(0, now), SHA256, 1000)
    for path, is_there in ((paths.BACKUPS / stored.name, has_it), (paths.PAUSED, is_paused)):
        if is_there:
            worker.files.write(path, "", 0o600)
    assert (
        starts(worker, BackupIndex((stored,), now, replica_holders=replica_holders), 3) == expected
    )
    summary = worker.files.read(paths.BACKUP_SUMMARY) or ""
    assert BackupSummary.parse(summary) == BackupSummary(HOUR, now, now, tried_at=now)


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", '{"backups": [1], "keepers": [], "failures": {}}']
)
def test_a_garbled_record_is_none(text: str) -> None:
    assert BackupIndex.parse(text) == BackupIndex()
    assert backup_records.RestoreRecord.parse(text) is None


@pytest.mark.parametrize(
    ("summary", "expected"),
    [
        (BackupSummary(HOUR), "none yet"),
        (
            BackupSummary(HOUR, 0, NOW),
            "the last is 0 s old, and is only in the cluster, because "
            "backups.volumes.repository is not set",
        ),
        (BackupSummary(0), "none, because backups.every is never"),
        (
            BackupSummary(HOUR, 0, NOW - 600, NOW - 600),
            "the last is 10 min old, and was copied off-site",
        ),
        (
            BackupSummary(
                HOUR, 0, NOW, NOW - 5 * HOUR, has_command=True, error="backups.send has failed"
            ),
            "the last is 0 s old, and was not copied off-site; the newest copy there is 5 h old; "
            "backups.send has failed: sudo nodeagent backup",
        ),
        (
            BackupSummary(HOUR, 0, NOW, NOW, unassigned="worker2 (disk=fast)"),
            "the last is 0 s old, and was copied off-site; restored, and no new machine has the "
            "labels of worker2 (disk=fast) yet",
        ),
    ],
)
def test_the_status_message_follows_from_the_backup_summary(
    summary: BackupSummary, expected: str
) -> None:
    assert status_message.message(summary, NOW) == expected


def test_a_worker_with_storage_does_not_say_that_none_is_set() -> None:
    spec = ready_cluster().machines["worker21"].spec
    spec = replace(spec, backups=Backups(volumes=Volumes(repository="/mnt/away")))
    summary = schedule.summarise(
        spec, BackupIndex(taken_at=NOW), None, schedule.BackupState(0, 0, 0)
    )
    assert status_message.message(summary, NOW).endswith("was not copied off-site")

"""A repository is created once, read a part each day, and keeps the backups of two days.

The errors are those of the real restic, which the campaign `volume_failures` runs.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import IO

import pytest

from nodeagent.agent.features.volumes.backup import repositories
from nodeagent.core import paths
from nodeagent.core.errors import HostError, Secret
from nodeagent.core.quantities import HOUR_S
from nodeagent.machine.model import FileStatus
from nodeagent.machine.protocols import Host
from nodeagent.machine.volumes.restic import NoRepository, Restic
from nodeagent.machine.volumes.restic_process import Call, ResticOutcome
from nodeagent.shared.backups.storage import ClusterBackup
from nodeagent.shared.records.volume_records import RepositoryMaintenance, VolumeBackup
from tests.unit.clusters.native import ready_cluster

NOT_THERE = "Fatal: unable to open config file: Stat: stat /r/config: no such file or directory"
REFUSED = "Fatal: unable to open config file: unexpected HTTP response (403): 403 Forbidden"
DIRECTORY = FileStatus(mode=0o40755, uid=0, gid=0, used_space_percent=1, used_inodes_percent=1)


@dataclass
class Program:
    """A stand-in for restic, whose commands fail with these errors."""

    errors: dict[str, str] = field(default_factory=dict)
    commands: list[list[str]] = field(default_factory=list)

    def __call__(self, call: Call, _output: IO[bytes]) -> ResticOutcome:
        self.commands.append(call.command[2:])
        error = self.errors.get(call.command[2], "")
        return ResticOutcome(int(bool(error)), error)

    @property
    def restic(self) -> Restic:
        return Restic("/r", Secret("word"), run_process=self)


@pytest.fixture
def host() -> Host:
    return ready_cluster().machines["worker21"].host


def test_a_repository_is_created_once_and_only_if_it_is_not_there(host: Host) -> None:
    program = Program({"list": REFUSED})
    with pytest.raises(HostError, match="403"):
        repositories.prepare(host, program.restic)
    program.errors["list"] = NOT_THERE
    repositories.prepare(host, program.restic)
    with pytest.raises(HostError, match="it is gone from the storage"):
        repositories.prepare(host, program.restic)
    assert [command[0] for command in program.commands] == ["list", "list", "init", "list"]


def test_a_busy_node_may_take_minutes_to_create_a_repository(host: Host) -> None:
    def slow_restic(call: Call, _output: IO[bytes]) -> ResticOutcome:
        if call.command[2] != "init":
            return ResticOutcome(1, NOT_THERE)
        return ResticOutcome(0 if call.timeout_s > 120 else None, "")

    repositories.prepare(host, Restic("/r", Secret("word"), run_process=slow_restic))
    assert host.files.names(paths.KNOWN_REPOSITORIES)


@pytest.mark.parametrize(
    ("answer", "is_missing"),
    [
        ("The specified key does not exist.", True),
        ("The specified bucket does not exist", True),
        ("The AWS Access Key Id you provided does not exist in our records.", False),
    ],
)
def test_a_wrong_s3_key_is_not_a_missing_repository(answer: str, is_missing: bool) -> None:
    """Recorded with restic 0.11 and 0.14."""
    errors = (
        f"Fatal: unable to open config file: Stat: {answer}\n"
        "Is there a repository at the following location?\ns3:http://127.0.0.1:9000/bucket/demo\n"
    )
    with pytest.raises(HostError, match=answer) as raised:
        Program({"list": errors}).restic.snapshots()
    assert isinstance(raised.value, NoRepository) == is_missing


def test_a_rehearsal_cannot_write(host: Host) -> None:
    program = Program({"list": NOT_THERE})
    with pytest.raises(HostError, match="a rehearsal writes nothing"):
        repositories.prepare(host, replace(program.restic, is_read_only=True))
    assert program.commands == [["list", "locks", "--no-lock"]]


def test_all_is_read_in_a_month_and_a_damaged_part_again(host: Host) -> None:
    program, last = Program({"forget": "Fatal: 403 Forbidden"}), RepositoryMaintenance()
    for day in range(31):
        program.errors["check"] = "Fatal: repository contains errors" * (day == 7)
        last = repositories.maintain(host, program.restic, last, lambda: ["expired"])
        assert (bool(last.damage), "are not removed" in last.error) == (day == 7, True)
    parts = [command[-1].partition("=")[2] for command in program.commands if "check" in command]
    assert parts == [f"{part}/30" for part in (*range(1, 9), *range(8, 31))]


RETRY = "returned error, retrying after 552.330144ms"
HAS_ERRORS = "Fatal: repository contains errors"
# Recorded with restic 0.14, without the repeated lines and with shorter ids.
CHECKS = {
    "outage-of-data": (
        f"Load(<data/82f1668353>, 249, 498) {RETRY}: Service Unavailable",
        "pack 82f16683 failed to download: StreamPack: Service Unavailable",
        HAS_ERRORS,
    ),
    "outage-of-index": (
        f"Load(<index/ea03e0f789>, 0, 0) {RETRY}: Service Unavailable",
        "error: error loading index ea03e0f7: Service Unavailable",
        "Fatal: LoadIndex returned errors",
    ),
    "flipped-bit": ("Pack ID does not match, want dbe1ae8d, got 7ba6f1ed", HAS_ERRORS),
    "truncated-pack": (
        "pack dbe1ae8d: unexpected file size: got 100021, expected 100121",
        f"Load(<data/dbe1ae8d01>, 100121, 0) {RETRY}: ReadFull: unexpected EOF",
        HAS_ERRORS,
    ),
    "damaged-index": (
        "error: error loading index 7ca67264: load <index/7ca6726478>: invalid data returned",
        "Fatal: LoadIndex returned errors",
    ),
}


@pytest.mark.parametrize("case", CHECKS)
def test_an_outage_during_the_check_is_not_damage(host: Host, case: str) -> None:
    program = Program({"check": "\n".join(CHECKS[case])})
    done = repositories.maintain(host, program.restic, RepositoryMaintenance(), list)
    is_outage = case.startswith("outage")
    assert (bool(done.damage), "Service Unavailable" in done.error) == (not is_outage, is_outage)
    assert done.parts_read == 0


NOW = 1_800_000_000.0
HOURS = range(72, 0, -1)  # the ages of hourly backups


def test_no_backup_of_the_last_two_days_expires() -> None:
    backups = [
        VolumeBackup("db", "w-1", str(age), NOW - age * HOUR_S, 1, "consistent", 100 - age, "1")
        for age in HOURS
    ]
    assert min(map(int, repositories.expired_of_volumes(backups, 3600, NOW))) > 48


def test_no_backup_of_a_deleted_volume_expires() -> None:
    backups = [
        VolumeBackup("db", "w-1", str(age), NOW - age * HOUR_S, 1, "consistent", 100 - age, created)
        for age in HOURS
        for created in ["1" if age > 70 else "2"]
    ]
    assert max(map(int, repositories.expired_of_volumes(backups, 3600, NOW))) > 70
    assert max(map(int, repositories.expired_of_volumes(backups, 3600, NOW, {"db": "1"}))) <= 70


def test_a_cluster_removes_no_backup_of_another() -> None:
    backups = [
        ClusterBackup("", f"{lineage} {age}", NOW - age * HOUR_S, 1, "s", lineage)
        for lineage in ("first", "restored")
        for age in HOURS
    ]
    expired = repositories.expired_of_cluster(backups, "restored", 3600, NOW)
    assert {each.split()[0] for each in expired} == {"restored"}


@pytest.mark.parametrize(
    ("address", "is_refused"),
    [
        ("/root/backups/not/yet", True),
        ("local:/root/backups", True),
        ("backups", True),
        ("/var/lib/docker/backups", True),
        ("/run/backups", True),
        ("/mnt/shared/demo", False),
        ("sftp:backup:/root/backups", False),
    ],
)
def test_a_directory_on_the_node_itself_is_refused(host, monkeypatch, address, is_refused):
    mounts = {"/": "ext4", "/var/lib/docker": "xfs", "/run": "tmpfs", "/mnt/shared": "nfs"}
    found = {
        path: replace(DIRECTORY, device=device, file_system=kind)
        for device, (path, kind) in enumerate(mounts.items())
    }
    monkeypatch.setattr(host.files, "status", lambda path: found.get(str(path)))
    with pytest.raises(HostError, match="should protect") if is_refused else nullcontext():
        repositories.require_other_disk(host, address)

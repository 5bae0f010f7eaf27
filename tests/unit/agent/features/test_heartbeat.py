"""The heartbeat is called from one server, and only while all is well."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from nodeagent.agent.features import heartbeat
from nodeagent.agent.features.service_failures.records import (
    FailureReason,
    FailureRecord,
    ListedFailure,
)
from nodeagent.agent.features.volumes.backup import backup_command
from nodeagent.agent.status import HealthReports
from nodeagent.core import json_records, paths
from nodeagent.core.errors import HostError
from nodeagent.machine.model import Op
from nodeagent.machine.network.http_download import call_secret_url
from nodeagent.shared.records.backup_records import BackupSummary
from nodeagent.shared.records.heartbeat_records import OVERDUE_S, HeartbeatRecord
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.records.volume_records import VolumeReport, VolumeState
from nodeagent.shared.reports import backup_list
from tests.unit.agent.features.volumes.test_volumes import with_repository
from tests.unit.clusters.native import cycle, ready_cluster, run_until_idle
from tests.unit.fakes import Machine, World, make_spec

URL = "https://hc.example/secret-uuid"
KEYS = KvKeys(make_spec().key_prefix)


def summarise(server: Machine, age_s: float = 0, error: str = "") -> None:
    summary = BackupSummary(every_s=3600, taken_at=server.clock.now() - age_s, error=error)
    server.files.write(paths.BACKUP_SUMMARY, json_records.dump(summary), 0o644)


def cluster_with_heartbeat() -> tuple[World, Machine]:
    world = ready_cluster()
    server = world.machines["server11"]
    for machine in world.machines.values():
        HealthReports(machine.host).update_consul(cycle(machine))
    server.host.consul.transact(Op("set", KEYS.heartbeat_url, URL))
    summarise(server)
    return world, server


def check(server: Machine) -> tuple[list[str], str]:
    """Run the job; return what it has called, and what `status` then says."""
    called: list[str] = []
    heartbeat.run_job(server.spec, server.host, called.append)
    [entry] = server.host.consul.get(KEYS.heartbeat_record).values()
    return called, HeartbeatRecord.parse(entry.value).message(server.clock.now())


def fail_service(_world: World, server: Machine) -> None:
    failure = ListedFailure(service="web", reason=FailureReason(kind="exit-code"))
    text = FailureRecord(written_at=server.clock.now(), failures=(failure,)).dump()
    server.host.consul.transact(Op("set", KEYS.service_failures, text))


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (lambda world, _: world.machines["worker21"].lose_power(), "worker21 is not ready"),
        (fail_service, "service web is failing"),
        (lambda _, server: summarise(server, age_s=4 * 3600), "backup is overdue"),
        (lambda _, server: summarise(server, error="backups.send has failed"), "send has failed"),
    ],
)
def test_a_fault_ends_the_calls(fault: Callable[[World, Machine], None], reason: str) -> None:
    world, server = cluster_with_heartbeat()
    assert check(server) == ([URL], "last called 0 s ago, by server11")
    fault(world, server)
    called, message = check(server)
    assert called == []
    assert message.startswith("stopped, because")
    assert message.endswith("; last called 0 s ago")
    assert reason in message


@pytest.mark.parametrize(
    ("remark", "dump_error", "is_active"),
    [
        pytest.param("it is not consistent, because of hunter22", "", True, id="not-consistent"),
        pytest.param("", "no password hunter22", True, id="failed-dump"),
        pytest.param("it is not consistent, because of hunter22", "", False, id="removed-volume"),
    ],
)
def test_a_failed_volume_backup_ends_the_calls_and_is_a_failure_in_the_list(
    remark: str, dump_error: str, is_active: bool
) -> None:
    world, server = cluster_with_heartbeat()
    with_repository(world, "/mnt/away")
    now = server.clock.now()
    volume = VolumeState("data", ("db",), now, is_active, now, remark=remark, dump_error=dump_error)
    report = json_records.dump(VolumeReport((volume,), started_at=now))
    worker = world.machines["worker21"]
    worker.engine.volume_entries = ({"Name": "data", "Driver": "local"},) if is_active else ()
    worker.files.write(paths.VOLUMES_REPORT, report, 0o600)
    run_until_idle(world)
    summarise(server)

    called, message = check(server)
    assert called == ([] if is_active else [URL])
    assert ("volume data on worker21" in message, "hunter22" in message) == (is_active, False)
    listing = backup_list.BackupListing("", [], [], {})
    listing = backup_command.add_to(listing, server.spec, server.host)
    assert list(listing.failures) == (["data on worker21"] if is_active else [])
    assert "".join(backup_list.lines(listing, now)).count("hunter22") == int(is_active)


@pytest.mark.parametrize("is_rehearsal", [False, True])
def test_one_server_starts_the_job_but_not_in_a_rehearsal(is_rehearsal: bool) -> None:
    world, _ = cluster_with_heartbeat()
    for machine in world.machines.values():
        spec = replace(machine.spec, rehearsal=is_rehearsal)
        heartbeat.HeartbeatTimer(machine.host).after_round(spec, cycle(machine))
    started = [
        name
        for name, machine in world.machines.items()
        if any("heartbeat-here" in command for command in machine.systemd.executed)
    ]
    assert started == ([] if is_rehearsal else ["server11"])


def test_an_old_record_is_not_taken_for_the_present() -> None:
    record = HeartbeatRecord(checked_at=1.0, server="server11", called_at=1.0)
    assert "because no server is ready to call it" in record.message(OVERDUE_S + 2)


@pytest.mark.parametrize(("status", "body"), [(404, b"no /secret-uuid"), (200, b"OK (not found)")])
def test_a_refused_call_is_an_error_without_the_address(status: int, body: bytes) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}/secret-uuid"
        threading.Thread(target=server.handle_request).start()
        with pytest.raises(HostError, match="it answers") as refused:
            call_secret_url(url)
    with pytest.raises(HostError, match="ConnectionError") as unreachable:
        call_secret_url(url)
    assert "secret" not in f"{refused.value} {unreachable.value}"

"""Output that piles up is told from output that is only plentiful."""

from __future__ import annotations

import json

import pytest

from tests.unit.diagnose.limits.test_limits import FOLDER, container, machine
from tests.unit.diagnose.read_source import read

ROW = "   1: 0100007F:9C40 0100007F:5EA0 01 {:08X}:00000000 {}:000016A8 00000000     0\n"


@pytest.mark.parametrize(
    ("unread", "copied_each", "timer", "sent_each", "expected"),
    [
        (0, 0, "00", 0, []),
        (65536, 0, "00", 0, [(65536, 0)]),
        (65536, 8192, "00", 0, []),
        (0, 0, "04", 0, [(0, 9000)]),
        (0, 0, "04", 10, []),
        (0, 0, "01", 0, []),
    ],
    ids=["idle", "blocked", "busy", "server does not read", "slow server", "in flight"],
)
def test_only_a_backlog_that_does_not_move_is_reported(
    unread: int,
    copied_each: int,
    timer: str,
    sent_each: int,
    expected: list[tuple[int, int]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    host = json.loads(container()[f"{FOLDER}/hostconfig.json"]) | {"LogConfig": {"Type": "fluentd"}}
    probes = machine(
        {f"{FOLDER}/hostconfig.json": json.dumps(host), "/proc/900/status": "PPid: 80"}
    )
    probes.pipes["/proc/900/fd/2"] = unread
    samples = iter(range(99))

    def advance(_seconds: float) -> None:
        sample = next(samples)
        probes.files["/proc/80/task/81/io"] = f"rchar: {sample * copied_each}\n"
        probes.files["/proc/net/tcp"] = ROW.format(9000 - sample * sent_each, timer)

    advance(0)
    monkeypatch.setattr(probes, "wait", advance)
    found = read("try.stalled_logs", probes)
    assert [(each["unread_bytes"], each["unsent_bytes"]) for each in found] == expected


@pytest.mark.parametrize(
    ("unit", "expected"), [("fluentd.service", "fluentd.service"), ("docker.service", "")]
)
def test_the_engine_is_not_taken_for_the_server_behind_its_proxy(unit: str, expected: str) -> None:
    host = json.loads(container()[f"{FOLDER}/hostconfig.json"]) | {"LogConfig": {"Type": "fluentd"}}
    probes = machine(
        {
            f"{FOLDER}/hostconfig.json": json.dumps(host),
            "/proc/net/tcp": ROW.format(9000, "04"),
            "/proc/70/cgroup": f"0::/system.slice/{unit}\n",
        }
    )
    probes.listening_ports = [{"protocol": "tcp", "port": 24224, "pid": 70}]
    assert [each["server_unit"] for each in read("try.stalled_logs", probes)] == [expected]

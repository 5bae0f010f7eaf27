"""The probes of `diagnose`: the same tests on the real ones and on the fake."""

from __future__ import annotations

import contextlib
import os
import socket
import socketserver
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.machine.probes.local_probes import MAX_RESPONSE_BYTES, LocalProbes
from nodeagent.machine.probes.protocol import (
    Probes,
    timeout_factor_for_own_wait,
    timeout_factor_for_pressure,
)
from tests.contract.surroundings import needs_root, own_network
from tests.lab.rig.host import run
from tests.unit.diagnose.probes import FakeProbes


@dataclass
class Setting:
    """A machine with one file, `there`, one closed port and one that takes connections."""

    probes: Probes
    there: str
    closed: int
    open: int


@pytest.fixture(params=["local", "fake"])
def setting(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Setting]:
    there = tmp_path / "there"
    there.write_text("one\ntwo\n")
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        closed, opened = unused.getsockname()[1], server.getsockname()[1]
        probes: Probes = LocalProbes()
        if request.param == "fake":
            probes = FakeProbes(
                files={str(there): "one\ntwo\n"}, connections={("127.0.0.1", opened): "connected"}
            )
        yield Setting(probes, str(there), closed, opened)


def test_a_files_text_and_status_are_read(setting: Setting) -> None:
    probes, there = setting.probes, setting.there
    assert probes.read(there) == "one\ntwo\n"
    assert probes.read(there, 3) == "one"
    assert probes.tail(there, 4) == "two\n"
    assert there in probes.glob(there.replace("there", "the*"))
    found = probes.stat(there)
    assert (found.size_bytes, found.is_directory, found.link) == (8, False, "")


@pytest.mark.parametrize("path", ["absent", "there/below"])
def test_an_absent_file_is_no_error(setting: Setting, path: str) -> None:
    probes, absent = setting.probes, setting.there.replace("there", path)
    assert probes.read(absent) is None
    assert not probes.tail(absent)
    assert probes.stat(absent) is None
    assert probes.space(absent) is None
    assert probes.glob(f"{absent}*") == ()


def test_a_program_that_is_not_there_is_an_error(setting: Setting) -> None:
    with pytest.raises(HostError, match="No such file"):
        setting.probes.run("/no/such/program")


def test_connect_succeeds_or_says_that_it_was_refused(setting: Setting) -> None:
    probes = setting.probes
    assert probes.connect("127.0.0.1", setting.open) == "connected"
    assert probes.connect("127.0.0.1", setting.closed) == "refused"
    with pytest.raises(HostError, match="refused"):
        probes.get(f"http://127.0.0.1:{setting.closed}/")
    with pytest.raises(HostError, match="refused"):
        probes.served_certificate("127.0.0.1", setting.closed)


def test_clock_hostname_and_other_probes_have_the_expected_types(setting: Setting) -> None:
    assert set(setting.probes.clock()) == {"now", "uptime_s", "up_s", "is_synced"}
    assert isinstance(setting.probes.hostname(), str)
    assert isinstance(setting.probes.is_root(), bool)


def test_systemds_times_leave_out_a_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    """A unit that gave a sign of life a second before it has not been silent for a day."""
    real = time.clock_gettime
    suspended_s = {time.CLOCK_BOOTTIME: 86400.0}
    monkeypatch.setattr(time, "clock_gettime", lambda at: real(at) + suspended_s.get(at, 0.0))
    clock = LocalProbes().clock()
    assert clock["uptime_s"] == pytest.approx(real(time.CLOCK_MONOTONIC), abs=60)
    assert clock["up_s"] >= 86400


def test_a_server_that_accepts_a_call_and_says_nothing_is_late(setting: Setting) -> None:
    if isinstance(setting.probes, FakeProbes):
        pytest.skip("a table is never late")
    for call in (
        lambda: setting.probes.get(f"http://127.0.0.1:{setting.open}/", timeout_s=0.05),
        lambda: setting.probes.served_certificate("127.0.0.1", setting.open, 0.05),
    ):
        with pytest.raises(HostError, match="timeout"):
            call()
    with pytest.raises(HostError, match="timeout"):
        setting.probes.run("sleep", "60", timeout_s=0.05)


def test_a_program_that_fails_is_quoted() -> None:
    with pytest.raises(HostError, match="cannot access"):
        LocalProbes().run("ls", "/no/such/place")


def test_a_socket_that_is_not_there_is_absent(tmp_path: Path) -> None:
    with pytest.raises(HostError, match="absent"):
        LocalProbes().get(f"unix:{tmp_path}/none:/info")


@pytest.mark.parametrize(("kind", "is_whole"), [("application/json", True), ("text/plain", False)])
def test_only_the_engines_lists_have_no_size_limit(kind: str, is_whole: bool) -> None:
    text = "x" * (MAX_RESPONSE_BYTES + 1)

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            while self.rfile.readline().strip():
                pass
            with contextlib.suppress(ConnectionError):
                self.wfile.write(
                    f'HTTP/1.0 200 OK\r\nContent-Type: {kind}\r\n\r\n"{text}"'.encode()
                )

    with (
        tempfile.TemporaryDirectory(dir="/tmp") as directory,
        socketserver.UnixStreamServer(f"{directory}/engine", Handler) as server,
    ):
        threading.Thread(target=server.handle_request, daemon=True).start()
        body = LocalProbes().get(f"unix:{directory}/engine:/tasks", timeout_s=30).body
    assert len(body) == (len(text) if is_whole else MAX_RESPONSE_BYTES)


@needs_root
def test_a_route_that_prohibits_is_no_lack_of_rights() -> None:
    """The metadata block is one, on a machine that has lost its default route."""
    with own_network():
        run("ip", "route", "add", "prohibit", "192.0.2.1")
        with pytest.raises(HostError, match="Permission denied"):
            LocalProbes().get("http://192.0.2.1/")


def test_the_bytes_in_a_pipe_are_counted_and_stay_there(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    with open(reader, "rb", 0) as out, open(writer, "wb", 0) as into:
        into.write(b"hello")
        assert LocalProbes().unread_bytes(f"/proc/self/fd/{writer}") == 5
        assert out.read(9) == b"hello"
    with open(tmp_path / "file", "w+b", 0) as file:
        file.write(b"hello")
        assert LocalProbes().unread_bytes(f"/proc/self/fd/{file.fileno()}") == 0
    assert LocalProbes().unread_bytes("/proc/self/fd/999999") == 0


def test_a_link_says_where_it_leads(tmp_path: Path) -> None:
    (tmp_path / "target").write_text("")
    os.symlink(tmp_path / "target", tmp_path / "link")
    found = LocalProbes().stat(str(tmp_path / "link"))
    assert found.link == str(tmp_path / "target")


@pytest.mark.parametrize(
    ("pressure", "times"),
    [
        ("some avg10=0.12 avg60=70.00 avg300=1.00 total=5\nfull avg10=0.00\n", 1),
        ("some avg10=95.34 avg60=95.18 avg300=91.08 total=1189919147\n", 3),
        ("", 1),
    ],
    ids=["idle", "busy", "a-kernel-that-does-not-say"],
)
def test_a_busy_machine_is_given_more_time(pressure: str, times: float) -> None:
    assert timeout_factor_for_pressure(pressure) == times


@pytest.mark.parametrize(
    ("schedstat", "times"),
    [("400000000 250000000 31\n", 1), ("400000000 900000000 220\n", 3), ("0 0 0\n", 1), ("", 1)],
    ids=["one-cpu", "busy", "not-counted", "a-kernel-that-does-not-say"],
)
def test_a_load_that_has_just_begun_counts_too(schedstat: str, times: float) -> None:
    assert timeout_factor_for_own_wait(schedstat) == times


def test_a_journal_without_such_a_line_differs_from_no_journal() -> None:
    context = Context(LocalProbes())
    assert context.journal("-k", "-g", "a line that no kernel writes", lines=4) == []
    with pytest.raises(HostError, match="Failed to open"):
        context.journal("--directory=/absent", "-g", "a line", lines=4)

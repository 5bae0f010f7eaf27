"""Adapters in a process of their own answer as in this one, and leave nothing here."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodeagent.errors import HostError, Secret
from nodeagent.machine.adapters import helper_process
from nodeagent.machine.adapters.helper_process import OutOfProcess
from nodeagent.machine.adapters.pki import LocalPki
from tests.lab.host import wait_until

SEED = Secret("AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=")


class Sample:
    """What runs over there, from this very module."""

    asked = 0

    def __init__(self) -> None:
        self.before = 0

    def count(self) -> int:
        self.before += 1
        return self.before

    def refuse(self, why: str) -> None:
        raise HostError("do", "it", why, "try again")

    def has_loaded(self, module: str) -> bool:
        return module in sys.modules

    def crash(self) -> None:
        raise SystemExit(3)

    def take(self, seconds: float) -> float:
        time.sleep(seconds)
        return seconds


def sample(*remembers: str) -> OutOfProcess:
    return OutOfProcess(__name__, "Sample", remembers)


def test_certificates_are_the_same_as_in_this_process() -> None:
    pki = OutOfProcess("nodeagent.machine.adapters.pki", "LocalPki")
    assert pki.authority(SEED, 1e9) == LocalPki().authority(SEED, 1e9)
    with pytest.raises(HostError, match="could not read a certificate: it is not one in PEM form"):
        pki.certificates("nonsense")


def test_it_stays_the_same_process_while_it_is_asked() -> None:
    adapter = sample()
    assert [adapter.count() for _ in range(3)] == [1, 2, 3]


def test_what_follows_from_the_arguments_is_asked_once() -> None:
    adapter = sample("count")
    assert [adapter.count() for _ in range(3)] == [1, 1, 1]


def test_two_can_share_a_process() -> None:
    shared = helper_process.Process()
    adapters = [OutOfProcess(__name__, "Sample", process=shared) for _ in range(2)]
    assert [adapter.count() for adapter in adapters] == [1, 2], "each kind is there once"
    pki: Any = OutOfProcess("nodeagent.machine.adapters.pki", "LocalPki", process=shared)
    process = shared.running
    assert pki.seed() != pki.seed()
    assert shared.running is process


def test_it_can_begin_before_it_is_asked() -> None:
    """The agent's own start and that of its process with keys then take no longer than one."""
    process = helper_process.Process("wave")
    process.start()
    begun = process.running
    assert begun is not None
    process.start()
    assert OutOfProcess(__name__, "Sample", process=process).has_loaded("wave")
    assert process.running is begun
    assert not sample().has_loaded("wave")


def test_an_error_comes_over_whole() -> None:
    with pytest.raises(HostError) as caught:
        sample().refuse("no reason")
    assert str(caught.value) == "could not do it: no reason (try again)"


def test_it_is_started_again_where_it_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helper_process, "IDLE_S", 0.2)
    adapter = sample()
    assert adapter.count() == 1
    process = adapter._process.running
    assert process is not None
    process.kill()
    assert adapter.count() == 1
    with pytest.raises(HostError, match="its process has ended"):
        adapter.crash()
    assert adapter.count() == 1


def test_it_ends_when_it_has_nothing_to_do() -> None:
    adapter = sample()
    adapter.count()
    process = adapter._process.running
    assert process is not None
    wait_until(lambda: process.returncode == 0, 10 * helper_process.IDLE_S, "the process to end")


@pytest.mark.parametrize(("start_s", "idle_s"), [(0.1, 5.0), (2.0, 40.0), (60.0, 120.0)])
def test_what_was_slow_to_start_stays_longer(
    start_s: float, idle_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = []
    clock = SimpleNamespace(monotonic=iter((0.0, start_s)).__next__)
    monkeypatch.setattr(helper_process, "time", clock)
    monkeypatch.setattr(helper_process, "_is_readable", lambda _, within_s: waits.append(within_s))
    helper_process.serve("json")
    assert waits == [idle_s]


def test_who_waits_is_alive() -> None:
    beats: list[None] = []
    sample().call("take", 2.5 * helper_process.ALIVE_S, alive=lambda: beats.append(None))
    assert len(beats) >= 2


def test_the_agent_loads_none_of_these_libraries(tmp_path: Path) -> None:
    """Each of them would stay in its memory for as long as it runs."""
    archive = tmp_path / "archive"
    archive.write_text("x")
    script = f"""
import contextlib, sys
from nodeagent.machine.adapters import openssl
openssl.leave_out()
from nodeagent.agent import main_loop
from nodeagent.errors import HostError
from nodeagent.machine.adapters import resolver
from nodeagent.machine.adapters.local_host import local_host
host = local_host()
host.pki.seed()
host.web.digest({str(archive)!r})
host.consul.self()
host.engine.info()
resolver.CONSUL = resolver.CONSUL_IN_PUBLIC = ("127.0.0.1", 1)  # nobody is there
with contextlib.suppress(HostError):
    host.resolver.consul_servers("consul")
large = {{"cryptography", "requests", "urllib3", "docker", "ssl", "_hashlib", "dns.resolver"}}
print(large & set(sys.modules))
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (ran.stdout, ran.stderr) == ("set()\n", "")

"""Adapters in a helper process return the same as in this one, and load nothing here."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.process import helper_process, helper_process_main
from nodeagent.machine.process.helper_process import OutOfProcess
from tests.lab.rig.host import wait_until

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


def sample(*cached_methods: str) -> OutOfProcess:
    return OutOfProcess(__name__, "Sample", cached_methods)


def test_certificates_are_the_same_as_in_this_process() -> None:
    pki = OutOfProcess("nodeagent.machine.pki.local_pki", "LocalPki")
    assert pki.authority(SEED, 1e9) == LocalPki().authority(SEED, 1e9)
    with pytest.raises(HostError, match="could not read a certificate: it is not one in PEM form"):
        pki.certificates("nonsense")


def test_the_helper_stays_the_same_process_while_it_is_asked() -> None:
    adapter = sample()
    assert [adapter.count() for _ in range(3)] == [1, 2, 3]


def test_a_cached_method_is_asked_once_for_the_same_arguments() -> None:
    adapter = sample("count")
    assert [adapter.count() for _ in range(3)] == [1, 1, 1]


def test_two_adapters_can_share_a_process() -> None:
    shared = helper_process.HelperProcess()
    adapters = [OutOfProcess(__name__, "Sample", process=shared) for _ in range(2)]
    assert [adapter.count() for adapter in adapters] == [1, 2], "each kind is there once"
    pki: Any = OutOfProcess("nodeagent.machine.pki.local_pki", "LocalPki", process=shared)
    process = shared.running
    assert pki.seed() != pki.seed()
    assert shared.running is process


def test_the_helper_can_start_before_it_is_asked() -> None:
    """The agent's own start and that of its helper process then take no longer than one."""
    process = helper_process.HelperProcess("wave")
    process.start()
    begun = process.running
    assert begun is not None
    process.start()
    assert OutOfProcess(__name__, "Sample", process=process).has_loaded("wave")
    assert process.running is begun
    assert not sample().has_loaded("wave")


@pytest.mark.parametrize(
    ("adapter", "unneeded"),
    [("seeds", "cryptography.x509"), ("local_pki", "nodeagent.machine.model")],
)
def test_the_helper_imports_only_what_an_adapter_needs(adapter: str, unneeded: str) -> None:
    script = (
        "import sys, nodeagent.machine.process.helper_process_main\n"
        f"import nodeagent.machine.pki.{adapter}\n"
        f"print({unneeded!r} in sys.modules)"
    )
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert ran.stdout == "False\n"


def test_an_error_in_the_helper_is_raised_unchanged_in_the_caller() -> None:
    with pytest.raises(HostError) as caught:
        sample().refuse("no reason")
    assert str(caught.value) == "could not do it: no reason (try again)"


def test_the_helper_is_started_again_after_it_has_ended() -> None:
    adapter = sample()
    assert adapter.count() == 1
    process = adapter._process.running
    process.kill()
    assert adapter.count() == 1
    with pytest.raises(HostError, match="its process has ended"):
        adapter.crash()
    assert adapter.count() == 1


def test_the_helper_ends_when_it_has_nothing_to_do() -> None:
    adapter = OutOfProcess("collections", "Counter")  # quick to import, so it does not stay long
    adapter.total()
    process = adapter._process.running
    wait_until(
        lambda: process.returncode == 0, 10 * helper_process_main.IDLE_S, "the process to end"
    )


@pytest.mark.parametrize(("start_s", "idle_s"), [(0.1, 5.0), (2.0, 40.0), (60.0, 120.0)])
def test_a_helper_that_was_slow_to_start_stays_longer(
    start_s: float, idle_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = []
    clock = SimpleNamespace(monotonic=iter((0.0, start_s)).__next__)
    monkeypatch.setattr(helper_process_main, "time", clock)
    monkeypatch.setattr(helper_process_main, "gc", Mock())
    monkeypatch.setattr(
        helper_process_main, "is_readable", lambda _, within_s: waits.append(within_s)
    )
    helper_process_main.serve("json")
    assert waits == [idle_s]


def test_a_caller_that_waits_for_the_helper_still_shows_that_it_is_alive() -> None:
    beats: list[None] = []
    sample().call("take", 2.5 * helper_process.ALIVE_INTERVAL_S, alive=lambda: beats.append(None))
    assert len(beats) >= 2


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield unused.getsockname()[1]


def test_the_agent_loads_only_the_clients_and_each_at_its_first_request(
    tmp_path: Path, closed_port: int
) -> None:
    """A library stays in its memory for as long as it runs."""
    archive = tmp_path / "archive"
    archive.write_text("x")
    script = f"""
import contextlib, pathlib, sys
from nodeagent.core import paths, port_numbers
port_numbers.CONSUL_HTTP_PORT = {closed_port}
paths.CONSUL_TOKENS = paths.ENGINE_SOCKET = pathlib.Path({str(tmp_path / "absent")!r})
from nodeagent.agent import loop
from nodeagent.core.errors import HostError
from nodeagent.machine.network import resolver
from nodeagent.machine.local_host import local_host
def clients():
    return sorted({{"consul", "docker", "requests"}} & set(sys.modules))
host = local_host()
host.pki.seed()
host.web.digest({str(archive)!r})
print(clients())
assert host.consul.self() is None
print(clients())
assert host.engine.info() is None
print(clients())
resolver.CONSUL = resolver.CONSUL_LINK_LOCAL = ("127.0.0.1", {closed_port})
with contextlib.suppress(HostError):
    host.resolver.consul_servers("consul")
unneeded = {{"cryptography", "nacl", "dns.resolver", "nodeagent.machine.consul.tls_handshake"}}
print(unneeded & set(sys.modules))
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert ran.stderr == ""
    assert ran.stdout.splitlines() == [
        "[]",
        "['consul', 'requests']",
        "['consul', 'docker', 'requests']",
        "set()",
    ]

"""Fixtures for tests that run a command: its spec, its machine, and logging that is restored."""

from __future__ import annotations

import gc
import logging
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodeagent.agent.steps import consul_config
from nodeagent.machine import local_host
from nodeagent.machine.linux.files import LocalFiles
from nodeagent.machine.pki.local_pki import LocalPki
from nodeagent.machine.protocols import Host
from nodeagent.spec import cluster_secrets
from tests.unit.cached_functions import cache_results
from tests.unit.fakes import SPEC, Machine, World, make_spec


def pytest_configure() -> None:
    """Collect garbage less often: by default, that takes a fifth of the time to load the tests."""
    gc.set_threshold(50_000)


@pytest.fixture(scope="session", autouse=True)
def _freeze_collected_tests() -> None:
    """Keep the garbage collector off what pytest has loaded, which lives to the end anyway.

    Each full collection would walk it, and after a fork would copy all its pages.
    """
    gc.freeze()


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo what `main` does to logging, which would last for all tests of this process."""
    log = logging.getLogger("nodeagent")
    handlers = log.handlers[:]
    level = log.level
    propagate = log.propagate
    yield
    log.handlers[:] = handlers
    log.level = level
    log.propagate = propagate


@pytest.fixture(autouse=True)
def _cache_files_of_each_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every round of every simulated agent parses its secrets and renders Consul's files."""
    cache_results(monkeypatch, cluster_secrets, "parse")
    cache_results(monkeypatch, consul_config, "as_json")


@pytest.fixture
def spec(tmp_path: Path) -> Path:
    """The file node.yaml of a cluster's only server."""
    path = tmp_path / "node.yaml"
    path.write_text(SPEC)
    return path


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    path = tmp_path / "secrets.json"
    LocalFiles().write(
        path, cluster_secrets.dump(cluster_secrets.new(LocalPki(), time.time())).reveal(), 0o600
    )
    return path


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    """The simulated machine on which commands run during the test, as root."""
    only_server = make_spec(servers=1, join="[]", security="off")
    machine = World().machine(only_server, "10.10.0.11")

    def this_machine() -> Host:
        return machine.host

    monkeypatch.setattr(local_host, "local_host", this_machine)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return machine

"""Overlay networks carry large answers, and get back the forwarding entries that they lose."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from nodeagent.agent.features.overlay_fdb import REPAIR_FDB
from nodeagent.spec.daemon_json import DRIVER_MTU
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import backups, overlay_fdb
from tests.lab.scenarios.mtu import SIZE, carrying, fetched


def test_a_large_answer_crosses_a_network_with_a_small_mtu(
    lab: Lab, server: Machine, worker: Machine
) -> None:
    """The sender's interface has more: where it has not, Linux tells the container by ICMP."""
    with carrying(lab, 1450):
        assert fetched(server, worker, "first") == SIZE
        as_before = f"-o {DRIVER_MTU}=1500"
        assert fetched(server, worker, "control", as_before, timeout_s=3) < SIZE / 100
    backups.wait_said(server, "docker network rm -f first control && echo removed", "removed")


@pytest.fixture
def connected(server: Machine, worker: Machine) -> Iterator[overlay_fdb.Pair]:
    yield overlay_fdb.connect(server, worker)
    server.sh(f"systemctl stop client {REPAIR_FDB.unit}; docker stack rm shop", check=False)
    worker.sh("systemctl stop echo", check=False)


def test_forwarding_entries_that_were_deleted_come_back(connected: overlay_fdb.Pair) -> None:
    connected.ensure_repair_runs()
    entries = connected.entries()
    assert len(entries) == 3, "the worker's db, web and load balancer"
    for mac in entries:
        connected.delete(mac)
    connected.wait_entries(entries, 30)

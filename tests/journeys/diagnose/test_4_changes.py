"""`diagnose` compares a node with its baseline, and names the change that has broken it."""

from __future__ import annotations

import json

import pytest

from nodeagent.core import paths
from tests.lab.faults.breaking_changes import (
    BREAKING_CHANGES,
    IN_THE_GATE,
    assert_named_and_undo,
    furnish,
)
from tests.lab.observers.diagnosis import record_baseline, wait_healthy
from tests.lab.rig.lab import Machine


@pytest.fixture(scope="module", autouse=True)
def furnished(pair: list[Machine], tmp_path_factory: pytest.TempPathFactory) -> None:
    furnish(pair, tmp_path_factory.mktemp("source"))


@pytest.mark.parametrize("name", IN_THE_GATE)
def test_the_change_that_broke_the_node_is_named(worker: Machine, name: str) -> None:
    [change] = [each for each in BREAKING_CHANGES if each.name == name]
    assert_named_and_undo(worker, change)


def test_changes_are_listed_here_and_on_a_server(pair: list[Machine]) -> None:
    server, worker = pair
    record_baseline(worker)
    assert f"{worker.name}: no changes since it was last seen healthy" in worker.sh(
        "nodeagent changes"
    )
    worker.sh("echo password=canary-4711 >/etc/apt/mine; echo canary-0815 >/etc/mine")
    worker.sh("iptables -A INPUT -p tcp --dport 999 -j DROP")
    expected = {
        "/etc/apt/mine is new",
        "/etc/mine is new",
        "firewall: iptables -t filter -A INPUT -p tcp -m tcp --dport 999 -j DROP is new",
    }

    def listed(machine: Machine, options: str = "") -> set[str]:
        nodes = json.loads(machine.sh(f"nodeagent changes --json {options}"))["nodes"]
        [node] = [node for node in nodes if node["node"] == worker.name]
        return {change["sentence"] for change in node["changes"]}

    assert listed(worker) == expected
    wait_healthy(worker, 150)  # none of it does any harm
    worker.sh("nodeagent record-baseline", timeout_s=120)
    assert listed(worker) == set()
    assert listed(worker, "--since 1h") > expected
    assert listed(server, "--cluster") >= expected
    assert "canary" not in worker.read(str(paths.SNAPSHOTS))
    assert worker.sh(f"stat -c %a {paths.SNAPSHOTS}") == "600"
    print(worker.sh("nodeagent changes --since 1h"), server.sh("nodeagent changes --cluster"))

"""`diagnose SERVICE --wait`, from the Swarm's listing to the exit code."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from nodeagent.cli import main
from nodeagent.core.errors import Exit
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services.tasks import SERVICES
from tests.unit.diagnose.services.test_connections import Node, timestamp
from tests.unit.diagnose.services.test_tasks import diagnose, facts_with
from tests.unit.fakes import FakeClock
from tests.unit.laptop.answering_machines import Machines, machines, printed

__all__ = ["machines"]


def listing(update: str, running_s: int) -> dict[str, Any]:
    """Return a manager's facts about `web`, whose only task has been running for so long."""
    node = Node()
    node.add_service("web")
    for each in node.api["/nodes"]:
        each["Status"]["State"] = "ready"
    [service], [task] = node.api["/services"], node.api["/tasks"]
    service["Spec"]["Mode"] = {"Replicated": {"Replicas": 1}}
    service["UpdateStatus"] = {"State": update, "CompletedAt": timestamp(running_s)}
    task["UpdatedAt"] = timestamp(running_s)
    if update == "paused":
        task["Spec"] = {"ContainerSpec": {"Image": "old"}}
    return {SERVICES.name: SERVICES.read(Context(node))}


@pytest.mark.parametrize("place", ["node", "cluster", "cluster --node"])
@pytest.mark.parametrize(
    ("listings", "exit_code", "words"),
    [
        ([("updating", 60), ("completed", 60)], Exit.OK, "its update has not ended"),
        ([("completed", 2), ("completed", 12)], Exit.OK, "its tasks have only just started"),
        ([("updating", 60), ("rollback_completed", 60)], Exit.WARNINGS, "was rolled back"),
        ([("updating", 60), ("paused", 60)], Exit.WARNINGS, "has a paused update"),
    ],
    ids=["updates", "settles", "is-rolled-back", "is-paused"],
)
def test_the_wait_ends_with_the_last_listing(
    listings: list[tuple[str, int]],
    exit_code: Exit,
    words: str,
    place: str,
    machines: Machines,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(Context, "is_active", lambda *_: True)
    left = [listing(*each) for each in listings]
    current: dict[str, Any] = {}

    def advance() -> None:
        current.update(left.pop(0))  # which fails if the command waits for too long
        if place != "node":
            diagnose(current, tmp_path, "--json")
            machines.answers["diagnose --json"] = printed(json.loads(capfd.readouterr().out))
            diagnose(current, tmp_path, "web", "--json")
            machines.answers["diagnose web --json"] = printed(json.loads(capfd.readouterr().out))

    clock = machines.clock
    if place == "node":
        clock = FakeClock()
        monkeypatch.setattr("nodeagent.machine.clock.SystemClock", lambda: clock)
        monkeypatch.setattr("nodeagent.machine.probes.container.ContainerProbe", lambda: None)
        for module in ("command_line", "diagnose"):
            monkeypatch.setattr(f"nodeagent.commands.{module}.is_node", lambda: True)
        monkeypatch.setattr("nodeagent.commands.diagnose._with_task_nodes", lambda _, own, __: own)
        collect = "nodeagent.diagnose.diagnose.collect_facts"
        monkeypatch.setattr(collect, lambda *_, **__: facts_with(current))
    advance()
    said: list[str] = []

    def on_wait() -> None:
        said.extend(capfd.readouterr())
        advance()

    clock.on_wait = on_wait
    before = {"node": [], "cluster": ["demo"], "cluster --node": ["demo", "--node=server1"]}
    assert main(["diagnose", *before[place], "web", "--wait"]) == exit_code
    assert not left
    assert words in " ".join("".join([*said, *capfd.readouterr()]).split())

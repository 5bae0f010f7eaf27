"""A fault shows in the exit code, and no option for the output changes that code."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.volumes.location import bind_mounts, locations
from nodeagent.cli import main
from nodeagent.core.errors import Exit
from nodeagent.core.json_records import from_json
from nodeagent.shared.findings import Verdict
from nodeagent.shared.reports import cluster_status, node_status
from nodeagent.shared.reports.backup_list import BackupListing
from nodeagent.shared.volumes.problems import DataProblem
from tests.unit.expect import GOLDEN
from tests.unit.fakes import make_spec
from tests.unit.laptop.answering_machines import STATUS, Machines, machines, printed
from tests.unit.laptop.test_commands_over_ssh import backup_list, golden

__all__ = ["machines"]
FAULT = {"kind": "lost", "service": "db", "volumes": ["data"], "sentence": "data is lost"}


def answers(*, has_fault: bool) -> dict[str, Any]:
    """Return what the commands on a server print. All nodes are ready."""
    cluster = json.loads(golden("cluster.ready.json").output)
    cluster["data_faults"] = [FAULT] if has_fault else []
    node = json.loads(golden("status.blocked.json").output) | {"state": "ready", "step": ""}
    code = "data-fault" if has_fault else ""
    node["steps"] = {"locations": node["steps"]["identity"] | {"code": code}}
    backups = json.loads(backup_list().output)
    backups["failures"] = {"backups.send": "exit status 1"} if has_fault else {}
    return {STATUS: cluster, "status --json": node, "backup --json": backups}


@pytest.mark.parametrize("output", ["", "--json", "--verbose"])
@pytest.mark.parametrize("has_fault", [False, True], ids=["healthy", "fault"])
@pytest.mark.parametrize(
    ("command", "code_of_fault"),
    [
        ("status demo", Exit.BLOCKED),
        ("status demo --wait", Exit.BLOCKED),
        ("status demo --watch --timeout 1", Exit.BLOCKED),
        ("status demo --node server1", Exit.BLOCKED),
        ("status demo --node server1 --steps", Exit.BLOCKED),
        ("status --cluster", Exit.BLOCKED),
        ("status --cluster --wait", Exit.BLOCKED),
        ("status", Exit.BLOCKED),
        ("status --wait", Exit.OK),  # nodeagent-wait.service
        ("backup demo", Exit.WARNINGS),
        ("backup", Exit.WARNINGS),
    ],
)
def test_the_exit_code_shows_a_fault_with_any_output(
    command: str,
    code_of_fault: Exit,
    output: str,
    machines: Machines,
    monkeypatch: pytest.MonkeyPatch,
    *,
    has_fault: bool,
) -> None:
    on_server = answers(has_fault=has_fault)
    on_server[STATUS]["nodes"] = json.loads(machines.run_nodeagent("server1", [STATUS]).output)[
        "nodes"
    ]
    for node in on_server[STATUS]["nodes"]:
        node |= {"build": "", "engine_version": "", "availability": "", "tasks": None}
    machines.answers |= {words: printed(answer) for words, answer in on_server.items()}
    monkeypatch.setattr("nodeagent.core.paths.STATUS", Path("demo"))  # it has to exist
    monkeypatch.setattr(cluster_status, "read", lambda _probes: on_server[STATUS])
    monkeypatch.setattr(node_status, "read_status", lambda _files: on_server["status --json"])
    monkeypatch.setattr("nodeagent.commands.backup.local_backup_job", lambda: None)
    monkeypatch.setattr(
        "nodeagent.agent.features.cluster_backups.listing.read_stored_backups",
        lambda _job: from_json(BackupListing, on_server["backup --json"]),
    )
    assert main(f"{command} {output}".split()) == (code_of_fault if has_fault else Exit.OK)


@pytest.mark.parametrize(("kind", "code"), [("two-writers", "data-fault"), ("stray", "")])
def test_a_server_marks_only_a_fault_in_its_own_status(
    kind: Any, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    problem = DataProblem(kind, "db", ("data",), "something is wrong")
    monkeypatch.setattr(locations, "find_problems", lambda *_: [problem])
    monkeypatch.setattr(locations._Recorder, "changes", lambda _self: ())
    monkeypatch.setattr(locations, "_ask_for_reports", lambda *_: ())
    monkeypatch.setattr(bind_mounts, "tell_nodes", lambda *_: ())
    plan = locations._plan_records(make_spec(), Mock(), Mock())
    assert (plan.code, problem.message in plan.notice) == (code, True)


@pytest.mark.parametrize("output", ["", "--json", "--all", "--bundle -", "--bundle saved.json"])
@pytest.mark.parametrize(
    ("options", "exit_code"), [("", Exit.WARNINGS), ("--fail-on warn", Exit.BLOCKED)]
)
def test_a_warning_of_diagnose_has_one_exit_code_with_any_output(
    options: str, exit_code: Exit, output: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Verdict, "outcome", "warn")
    facts = str(GOLDEN / "facts.server.json")
    assert main(["diagnose", "--facts", facts, *f"{options} {output}".split()]) == exit_code

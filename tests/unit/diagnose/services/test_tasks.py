"""What a node knows about services, and `diagnose SERVICE`."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.cli import main
from nodeagent.commands.diagnose import explain_service
from nodeagent.core.errors import Exit
from nodeagent.diagnose import diagnose as diagnose_checks
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services import tasks
from nodeagent.laptop import diagnose as laptop_diagnose
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.status import ClusterStatus
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.cases.functional import container, failed, failing
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.fakes import FakeClock, make_spec

GOLDEN = Path(__file__).parents[3] / "golden" / "facts.server.json"
NOW = FakeProbes().clock()["now"]
ELSEWHERE = failing("worker1", is_elsewhere=True)
ON_A_WORKER = {"meant.services": tasks.NO_SERVICES}
NO_LOGS = {"meant.logs": "log driver fluentd: refused"}


def facts_with(changes: dict[str, Any]) -> Facts:
    return Facts(json.loads(GOLDEN.read_text("utf-8"))["sources"] | changes, {})


def diagnose(changes: dict[str, Any], directory: Path, *words: str) -> int:
    path = directory / "facts.json"
    path.write_text(json.dumps(facts_with(changes).dump()))
    return main(["diagnose", *words, "--facts", str(path)])


@pytest.mark.parametrize(
    ("changes", "word", "exit_code", "start"),
    [
        (ELSEWHERE, "web", Exit.BLOCKED, "BROKEN use.tasks: service web runs 0 of 2 tasks"),
        (ELSEWHERE | NO_LOGS, "web", Exit.BLOCKED, "BROKEN use.tasks"),
        (failing("server1") | NO_LOGS, "web", Exit.BLOCKED, "BROKEN use.logs"),
        (ELSEWHERE | NO_LOGS, "shop_db", Exit.OK, "OK service shop_db runs 2 of 2 tasks"),
        (ELSEWHERE, "shop", Exit.OK, "OK service shop_db runs 2 of 2 tasks"),
        (ELSEWHERE, "db", Exit.USAGE, "nodeagent: there is no service or stack 'db' (did you"),
        (ON_A_WORKER, "web", Exit.INCOMPLETE, "INCOMPLETE no failure of a service web"),
    ],
    ids=["fails", "not-by-this-node", "by-this-node", "healthy", "stack", "unknown", "worker"],
)
def test_diagnose_with_a_name_judges_only_that_service_or_stack(
    changes: dict[str, Any],
    word: str,
    exit_code: int,
    start: str,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    assert diagnose(changes, tmp_path, word) == exit_code
    assert "".join(capfd.readouterr()).startswith(start)


def test_a_failure_elsewhere_neither_is_nor_hides_a_fault_of_this_node() -> None:
    own_facts = diagnose_checks.without_failures_elsewhere(facts_with(ELSEWHERE))
    assert diagnose_checks.diagnose(own_facts).outcome == "ok"
    closed = {"try.ports": failed("port 8080 of container web", "refused")} | container()
    results = diagnose_checks.diagnose(facts_with(ELSEWHERE | closed)).results
    assert [each.check.id for each in results if each.is_fault] == ["use.tasks", "use.ports"]


def test_a_service_that_is_starting_is_waited_for_and_keeps_no_baseline_back() -> None:
    starting = failing("server1")
    starting["meant.services"]["failures"][0]["failure"] |= {
        "severity": "info",
        "is_transient": True,
    }
    facts = facts_with(starting)
    assert diagnose_checks.diagnose(facts).waits_for == "service web to start its tasks"
    assert (
        diagnose_checks.diagnose(diagnose_checks.without_failures_elsewhere(facts)).outcome == "ok"
    )


@pytest.mark.parametrize(("node", "is_advised"), [("server-d1", False), ("worker1", True)])
def test_diagnose_does_not_advise_itself(node: str, *, is_advised: bool) -> None:
    changes = failing(node)
    explanation = changes["meant.services"]["failures"][0]["failure"]["explanation"]
    explanation["look"] = [f"nodeagent diagnose  # on {node}"]
    cause = diagnose_checks.diagnose(facts_with(changes)).root_cause
    assert bool(cause.finding.look) == is_advised


@pytest.mark.parametrize(
    ("worker", "word", "start"),
    [
        (failing("worker1"), "", "BROKEN worker1: use.tasks: service web"),
        (failing("worker1") | NO_LOGS, "web", "BROKEN worker1: use.logs"),
        (failing("worker1") | NO_LOGS, "shop", "OK service shop_db runs 2 of 2 tasks"),
    ],
    ids=["once", "follows-from-its-node", "healthy"],
)
def test_a_clusters_verdict_names_a_failing_service_once(
    worker: dict[str, Any],
    word: str,
    start: str,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    by_machine: dict[Target, Any] = {}
    for name, changes in (("server1", ELSEWHERE), ("worker1", worker)):
        diagnose(changes, tmp_path, "--json")
        machine = Target(name=name, ssh=name, address="", role="server")
        by_machine[machine] = laptop_diagnose._parse_report(json.loads(capfd.readouterr().out))
    reports = laptop_diagnose.ClusterReports(by_machine, ClusterStatus(""))
    verdict = laptop_diagnose.judge_cluster(reports, with_notes=False)
    if word:
        verdict = laptop_diagnose.judge_cluster_service(reports, word)
    assert laptop_diagnose.headline(verdict).startswith(start)
    assert len(verdict.findings) == (verdict.outcome != "ok")


@pytest.mark.parametrize(("word", "expected"), [("web", "BROKEN"), ("shop", "")])
def test_a_failed_deployment_is_explained_without_waiting(
    word: str,
    expected: str,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    diagnose(ELSEWHERE, tmp_path, "--json")
    report = json.loads(capfd.readouterr().out)
    [row] = [each for each in report["checks"] if each["status"] == "fail"]
    row["status"] = report["verdict"]["outcome"] = "converging"
    row |= {"fix": ["nodeagent rollback demo shop  # on your computer"], "commands": []}
    report["checks"].append(row | {"id": "use.releases", "cause": "stack shop is mixed"})
    server = Target(name="server1", ssh="server1", address="", role="server")
    by_machine: dict[Target, Any] = {server: laptop_diagnose.parse_report_of(server, report)}
    reports = laptop_diagnose.ClusterReports(by_machine, ClusterStatus(""))
    monkeypatch.setattr(laptop_diagnose, "diagnose_all", Mock(return_value=reports))
    explain_service(Mock(clock=FakeClock()), word)
    said = capfd.readouterr().out
    assert said.partition(" ")[0] == expected
    assert [each for each in ("WAITING", "nodeagent rollback", "mixed") if each in said] == []


FAILURE = failing("worker2")["meant.services"]["failures"][0]["failure"]


@pytest.mark.parametrize(
    ("record", "named"),
    [
        ({"written_at": NOW - 9, "failures": [FAILURE]}, ["web"]),
        ({"written_at": NOW - 999, "failures": [FAILURE]}, ["x4k1"]),
        ({"written_at": NOW}, []),
        ({"failures": 1}, ["x4k1"]),
    ],
    ids=["reported", "expired", "just-ended", "damaged"],
)
def test_a_worker_uses_its_journal_unless_the_servers_record_is_valid(
    record: object, named: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(NOW - 1))
    line = f'time="{at}" msg="fatal task error" error="No such image" module=a service.id=x4k1\n'
    monkeypatch.setattr(tasks, "read_consul_key", lambda *_: json.dumps(record))
    context = Context(FakeProbes(commands={("journalctl",): line * 2}))
    context.__dict__["spec"] = make_spec()
    reported = [each["failure"] for each in tasks.SERVICES.read(context)["failures"]]
    unreported = tasks.MISSING_TASKS.read(context)
    assert [each["service"] for each in reported] + [
        each["service"] for each in unreported
    ] == named


def test_a_workers_fix_for_a_service_reaches_the_laptop_through_a_server(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    diagnose(ELSEWHERE, tmp_path, "--json")
    plain = json.loads(capfd.readouterr().out)
    fix = ["docker service update --detach --limit-pids 200 shop_db  # on a server"]
    found = {"status": "fail", "cause": "a limit", "service": "shop_db", "fix": fix}
    row = next(each for each in plain["checks"] if each["id"] == "use.limits") | found
    server = Target(name="server1", ssh="server1", address="", role="server")
    worker = Target(name="worker1", ssh="worker1", address="", role="worker")
    by_machine: dict[Target, Any] = {
        server: laptop_diagnose.parse_report_of(server, plain),
        worker: laptop_diagnose.parse_report_of(worker, plain | {"checks": [row]}),
    }
    passed_on = plain | {"checks": [row | {"nodes": ["worker1"]}]}
    answer = Mock(return_value=laptop_diagnose.parse_report_of(server, passed_on))
    monkeypatch.setattr(laptop_diagnose, "diagnose_node", answer)
    reports = laptop_diagnose.ClusterReports(by_machine, ClusterStatus(""))
    reports = laptop_diagnose.with_servers_advice(Mock(), reports, "shop_db")
    [finding] = laptop_diagnose.judge_cluster_service(reports, "shop_db").findings
    assert (finding.names, [*map(str, finding.finding.fix)]) == (["worker1"], fix)
    assert diagnose(ELSEWHERE, tmp_path, "--json", *answer.call_args.kwargs["options"]) == Exit.OK

"""A server asks the worker that runs the task of `web`, and passes on what may be believed."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest

from nodeagent.agent.features.service_failures import answers
from nodeagent.core import json_records
from nodeagent.core.errors import HostError
from nodeagent.diagnose.checks import CHECKS
from nodeagent.diagnose.services import task_nodes
from nodeagent.machine.model import JsonObject, Op
from nodeagent.machine.process import subprocesses
from nodeagent.shared.findings import Verdict
from nodeagent.shared.records.kv_keys import KvKeys
from nodeagent.shared.reports.diagnose_report import ServiceVerdict
from tests.unit.clusters.native import ready_cluster

UPDATE = "docker service update --detach {}  # on a server"
FULL = {"id": "use.limits", "status": "fail", "reason": "", "cause": "/dev/shm is full"}


def ask(monkeypatch: pytest.MonkeyPatch, finding: JsonObject | None) -> ServiceVerdict:
    """Return the server's verdict; without a finding, the worker's agent never answers."""
    machines = ready_cluster(workers=1).machines
    server, worker = machines["server11"], machines["worker21"]
    keys = KvKeys(server.spec.key_prefix)
    monkeypatch.setattr(task_nodes, "_services_by_node", lambda *_: {"worker21": {"web"}})
    if finding is not None:
        row = {**FULL, "confidence": "proved", "evidence": [], "fix": [], **finding}
        report = json.dumps({"verdict": {"checks": [row]}})
        monkeypatch.setattr(subprocesses, "run", Mock(return_value=report))
        monkeypatch.setattr(
            server.host.clock,
            "wait",
            lambda _: answers.answer_diagnosis_request(worker.host, keys, "worker21"),
        )
    own = ServiceVerdict(Verdict(()), frozenset({"web"}), "runs", is_from_manager=True)
    checks = {check.id: check for check in CHECKS}
    return task_nodes.with_task_nodes(own, checks, server.host, keys)


@pytest.mark.parametrize(
    ("words", "is_passed_on"),
    [
        ("--mount-add type=tmpfs,target=/dev/shm,tmpfs-size=134217728 web", True),
        ("--limit-memory 1 db", False),
        ("--mount-add type=bind,source=/,target=/host web", False),
        ("--force web; reboot", False),
    ],
)
def test_a_workers_finding_is_the_answer_and_only_a_known_fix_is_passed_on(
    words: str, is_passed_on: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    verdict = ask(monkeypatch, {"service": "web", "fix": [UPDATE.format(words)]})
    assert verdict.headline == "BROKEN use.limits: /dev/shm is full"
    finding = verdict.verdict.results[0].finding
    assert bool(finding.fix) == is_passed_on


def test_a_clients_finding_is_shown_for_its_peer_but_without_a_fix(monkeypatch):
    verdict = ask(
        monkeypatch, {"service": "db", "peer": "web", "fix": [UPDATE.format("--force db")]}
    )
    finding = verdict.verdict.results[0].finding
    assert (verdict.outcome, finding.fix) == ("fail", ())


@pytest.mark.parametrize(
    ("finding", "outcome"),
    [({"service": "db"}, "ok"), ({"service": "", "status": "skipped", "cause": ""}, "incomplete")],
    ids=["about-another-service", "could-not-check"],
)
def test_other_answers_do_not_blame_the_service(
    finding: JsonObject, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert ask(monkeypatch, finding).outcome == outcome


def test_a_diagnosis_that_fails_is_answered_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answers, "_diagnose", Mock(side_effect=HostError("run", "it", "killed")))
    machines = ready_cluster(workers=1).machines
    server, worker = machines["server11"], machines["worker21"]
    keys = KvKeys(worker.spec.key_prefix)
    monkeypatch.setattr(
        server.host.clock,
        "wait",
        lambda _: answers.answer_diagnosis_request(worker.host, keys, "worker21"),
    )
    [found] = task_nodes.ask(server.host, keys, ["worker21"]).values()
    assert (found.is_done, found.findings[0].is_unchecked) == (True, True)


def test_an_agent_that_has_died_is_not_waited_for_again() -> None:
    server = ready_cluster(workers=1).machines["server11"]
    keys = KvKeys(server.spec.key_prefix)
    begun = json_records.dump(answers.NodeDiagnosis(request_index=1))
    server.host.consul.transact(Op("set", keys.diagnosis("worker21"), begun))
    assert task_nodes.ask(server.host, keys, ["worker21"]) == {}


def test_ok_names_the_node_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    assert ask(monkeypatch, None).scope[1].startswith("not looked at: its containers on worker21")

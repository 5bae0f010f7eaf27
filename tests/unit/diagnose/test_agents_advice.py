"""A new address ranks above its effects, and the advice in `status` is also in `diagnose`."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.shared.findings import Finding
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.problems import label_command
from tests.unit.diagnose.cases.consul import alter
from tests.unit.diagnose.cases.functional import out_of_service
from tests.unit.diagnose.cases.swarm import certificate, state
from tests.unit.diagnose.cases.units import step, with_
from tests.unit.diagnose.test_diagnose import verdict_with


def finding_of(changes: dict[str, Any], check: str) -> Finding:
    [finding] = [each.finding for each in verdict_with(changes).results if each.check.id == check]
    assert finding is not None
    return finding


@pytest.mark.parametrize("code", ["recovery-advised", ""])
def test_recover_is_advised_for_a_swarm_without_managers_only_if_the_agent_does(code):
    changes = {**state("pending", "context deadline exceeded"), "status": with_(code=code)}
    assert bool(finding_of(changes, "swarm.state").look) == bool(code)


def test_a_new_address_comes_before_the_split_that_it_causes() -> None:
    outside_raft = {"consul.agent": alter(peers=lambda _: ["10.9.9.9:8300"])}
    assert "--rejoin" not in str(finding_of(outside_raft, "consul.split"))
    verdict = verdict_with({**outside_raft, "swarm.files": with_(address="10.9.9.9")})
    [cause] = [each for each in verdict.results if each.is_open]
    assert [str(fix) for fix in cause.finding.fix] == ["nodeagent recover demo  # on your computer"]


@pytest.mark.parametrize(
    ("changes", "check"),
    [
        (state("inactive"), "swarm.state"),
        (state("error", "manager stopped"), "swarm.state"),
        (certificate(subject="O=other,OU=swarm-manager,CN=x"), "swarm.split"),
    ],
)
def test_a_finding_passes_on_the_fix_of_the_step_that_it_explains(
    changes: dict[str, Any], check: str
) -> None:
    blocked = {**step("swarm", "blocked", "it cannot go on"), "fix": "do this"}
    finding = finding_of({**changes, "steps": [blocked]}, check)
    assert [fix.command for fix in finding.fix] == ["do this"]


def test_each_blocked_step_is_reported_with_its_fix() -> None:
    steps = [{**step(name, "blocked", "stuck"), "fix": name} for name in ("ports", "updates")]
    findings = [each.finding for each in verdict_with({"steps": steps}).results if each.is_open]
    assert [each.fix[0].command for each in findings if each] == ["ports", "updates"]


def test_a_notice_without_a_check_of_its_own_is_a_note() -> None:
    labels = {**step("labels", "done", ""), "notice": "this removes it: docker node update"}
    assert finding_of({"steps": [labels]}, "ag.status").cause == labels["notice"]


def test_a_server_reports_a_worker_that_was_promoted() -> None:
    changes = {
        "swarm.nodes": lambda nodes: [{**nodes[0], "role": "manager", "id": "id2"}, nodes[1]]
    }
    results = verdict_with(changes).results
    fixes = [str(fix) for each in results if each.finding for fix in each.finding.fix]
    assert fixes == ["docker node demote id2  # on a server"]


def test_a_promoted_worker_is_a_fault_even_while_the_server_is_coming_up() -> None:
    changes = {
        "swarm.nodes": lambda nodes: [{**nodes[0], "role": "manager"}, nodes[1]],
        "progress": {"is_coming_up": True, "waits_for": "the agent"},
    }
    assert [each.check.id for each in verdict_with(changes).results if each.is_open] == [
        "swarm.nodes"
    ]


def test_a_node_with_a_former_entry_is_named_by_its_id() -> None:
    def with_former_entry(nodes: list[dict[str, str]]) -> list[dict[str, str]]:
        worker = {**nodes[1], "name": "worker1"}
        return [nodes[0], {**worker, "id": "old", "state": "down"}, {**worker, "id": "new"}]

    drained = out_of_service("node", "worker1", "drain", is_new=False)
    finding = finding_of({**drained, "swarm.nodes": with_former_entry}, "use.aside")
    assert finding.fix[0].command == "docker node update --availability active new"

    entries = (("old", "worker1", "down"), ("new", "worker1", "ready"), ("id", "worker2", "ready"))
    listed = [SwarmNode(node_id, name, "worker", status) for node_id, name, status in entries]
    commands = [label_command("add", ["db"], each) for each in SwarmListing((), (), listed).nodes]
    assert [command.split()[-1] for command in commands] == ["old", "new", "worker2"]

"""A check that could test nothing says so, and never passes."""

from __future__ import annotations

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET, query_engine_if_up
from nodeagent.diagnose.judge import judge
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.shared.findings import Check, Fact, Facts, note, warning
from nodeagent.shared.reports import diagnose_report
from tests.unit.diagnose.cases import GONE
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read
from tests.unit.diagnose.test_diagnose import verdict_with

ENGINE_RUNS: dict[tuple[str, ...], str] = {
    ("systemctl", "show"): "Id=docker.service\nActiveState=active"
}


def statuses(check_id, changes):
    return [each.status for each in verdict_with(changes).results if each.check.id == check_id]


def short_report(changes):
    paint = diagnose_report.Paint(is_on=False)
    return diagnose_report.as_text(verdict_with(changes), 200, 1.0, is_all=False, paint=paint)


def without(key):
    return lambda value: {name: each for name, each in value.items() if name != key}


@pytest.mark.parametrize(
    ("unknown", "findings", "expected"),
    [
        pytest.param({"subject": "timeout"}, [], ["unknown"], id="unreadable"),
        pytest.param({"subject": "timeout"}, [note(cause="")], ["info", "unknown"], id="a-note"),
        pytest.param({"subject": "timeout"}, [warning(cause="")], ["warn"], id="a-fault-anyway"),
        pytest.param({"other": "timeout"}, [], ["ok"], id="another-source"),
        pytest.param({}, [], ["ok"], id="a-bundle-from-before-the-source"),
    ],
)
@pytest.mark.parametrize("ask", [Facts.known, Facts.known_object])
def test_a_default_for_an_unreadable_source_is_not_a_pass(ask, unknown, findings, expected):
    def run(facts):
        ask(facts, Fact("subject"))
        return findings

    checks = [Check("a", "host", "", run), Check("b", "host", "", lambda _: ())]
    results = judge(checks, Facts({}, unknown)).results
    assert [each.status for each in results] == [*expected, "ok"]


@pytest.mark.parametrize(
    ("check_id", "changes"),
    [
        ("use.spread", {"meant.spread": GONE}),
        ("use.limits", {"limits.volumes": GONE}),
        ("consul.containers", {"containers": GONE}),
        ("consul.elections", {"consul.log": GONE}),
        ("swarm.postponed", {"steps": GONE}),
        ("consul.services", {"consul.led": GONE}),
        ("consul.services", {"consul.led": without("services")}),
        ("consul.autopilot", {"consul.led": without("autopilot")}),
    ],
)
def test_a_check_without_its_subject_is_unknown(check_id, changes):
    assert statuses(check_id, changes) == ["unknown"]
    assert verdict_with(changes).outcome == "incomplete"


def test_logs_that_only_explain_faults_are_not_missed():
    assert verdict_with({"engine.log": GONE, "units.logs": GONE}).outcome == "ok"


def test_a_check_that_cannot_run_on_this_machine_is_in_the_short_report():
    assert "swarm.overlay: not checked: whether" in short_report({"swarm.overlay": {}})
    assert "host.net.firewall: not checked" in short_report({"net.dropped": {"error": "ipset"}})


def test_containerds_image_store_is_not_checked_and_adds_nothing_to_the_short_report():
    changes = {"engine.info": lambda info: {**info, "driver": "overlayfs"}}
    assert statuses("use.images", changes) == ["info"]
    assert short_report(changes) == short_report({})


@pytest.mark.parametrize(
    "source",
    ["try.container", "try.listeners", "engine.layers", "meant.mounts", "meant.hidden_files"],
)
def test_what_only_root_can_see_is_not_taken_for_absent(source):
    with pytest.raises(PermissionError):
        read(source, FakeProbes(commands=ENGINE_RUNS, runs_as_root=False))


@pytest.mark.parametrize(("path", "simplest"), [("/networks", "/version"), ("/tasks", "/nodes")])
def test_a_failed_query_counts_unless_the_engine_answers_nothing(path, simplest):
    probes = FakeProbes(commands=ENGINE_RUNS, answers={SOCKET + path: "timeout"})
    assert query_engine_if_up(Context(probes), path) is None
    probes.answers[SOCKET + simplest] = HttpResponse(200, {}, [])
    with pytest.raises(HostError, match="timeout"):
        query_engine_if_up(Context(probes), path)

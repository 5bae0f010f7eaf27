"""What is read of a unit that does not start, and what is advised."""

from __future__ import annotations

import pytest

from nodeagent.diagnose import diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.units.facts import UNIT_DETAILS, parse_settings
from nodeagent.shared.findings import Finding
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.units import CASES, DROP_IN, NOT_STARTING
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import facts_of, judged


def finding_of(name: str) -> Finding:
    facts = facts_of(Case("", "", "", NOT_STARTING[name][1]))
    return diagnose.diagnose(facts, only=["unit.docker"]).root_cause.finding


@pytest.mark.parametrize(
    "name",
    [
        "second-command",
        "user",
        "flag-after-an-earlier-fault",
        "missing-dependency",
        "cycle",
        "condition",
    ],
)
def test_a_wrong_line_of_the_owners_is_shown_and_left_to_the_owner(name: str) -> None:
    finding = finding_of(name)
    assert f"{DROP_IN}:" in finding.cause
    advice = finding.fix[0].command if finding.fix else finding.look[0]
    is_mistake = name not in ("missing-dependency", "cycle", "condition")
    assert advice == (f"sudoedit {DROP_IN}" if is_mistake else "systemctl cat docker.service")
    assert finding.is_persistent


@pytest.mark.parametrize("name", ["missing-mount", "disk-behind-a-mount"])
def test_no_advice_starts_the_engine_without_its_disk(name: str) -> None:
    assert finding_of(name).fix == ()


def test_a_consul_that_keeps_restarting_is_a_failure() -> None:
    [case] = [each for each in CASES if each.name == "thirty-restarts-while-coming-up"]
    assert judged(case)[1].outcome == "fail"


def test_values_of_a_units_environment_variables_are_left_out() -> None:
    settings = parse_settings("/a", 'Environment="PROXY=http://me:pass-word@b" "OPTS=-H tcp://c"')
    assert [(each["value"], each["text"]) for each in settings] == [("-H", "Environment")]


def engine_probes(state: str) -> FakeProbes:
    shown = (
        f"Id=docker.service\nLoadState=loaded\nActiveState={state}\nDropInPaths={DROP_IN}\n"
        "ExecStartPre={ path=/bin/a ; ignore_errors=yes ; pid=7 ; code=exited ; status=1 }\n"
        "ExecStartPre={ path=/bin/b ; ignore_errors=no ; pid=8 ; code=exited ; status=3 }\n"
    )
    return FakeProbes(commands={("systemctl", "show"): shown}, files={DROP_IN: "#\nUser=nob"})


def test_nothing_is_read_of_a_unit_that_runs() -> None:
    assert UNIT_DETAILS.read(Context(engine_probes("active"))) == {}


def test_the_files_and_commands_of_a_failed_unit_are_read_without_a_journal() -> None:
    details = UNIT_DETAILS.read(Context(engine_probes("failed")))["docker.service"]
    assert details["commands"] == [{"name": "ExecStartPre", "position": 1, "state": "failed"}]
    assert [(each["line"], each["name"]) for each in details["settings"]] == [(2, "User")]

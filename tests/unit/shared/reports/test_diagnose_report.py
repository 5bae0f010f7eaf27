"""The exit code for each mix of results, and the report as people read it."""

from __future__ import annotations

import json

import pytest

from nodeagent.commands import diagnose
from nodeagent.core import paths
from nodeagent.diagnose import diagnose as diagnose_checks
from nodeagent.diagnose import judge
from nodeagent.diagnose.collect import Context
from nodeagent.shared.findings import Check, Finding, Result, Status, Verdict
from nodeagent.shared.fixes import A_SERVER, restarts
from nodeagent.shared.reports import diagnose_report
from tests.unit.diagnose.cases import GONE, Case
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import facts_of

CHECK = Check("use.tasks", "use", "", lambda _: ())


@pytest.mark.parametrize(
    ("statuses", "is_coming_up", "exit_code"),
    [
        (("converging",), False, 0),
        (("converging", "warn"), False, 0),
        (("converging", "unknown"), True, 0),
        (("converging", "unknown"), False, 5),
        (("converging", "unknown", "warn"), True, 0),
        (("converging", "unknown", "warn"), False, 4),
        (("unknown", "warn"), False, 4),
        (("unknown",), True, 5),
        (("converging", "unknown", "fail"), True, 3),
    ],
)
def test_checks_that_could_not_be_made_give_0_only_on_a_node_that_is_starting(
    statuses: tuple[Status, ...], is_coming_up: bool, exit_code: int
) -> None:
    results = tuple(Result(CHECK, status) for status in statuses)
    assert diagnose.EXIT_CODES[Verdict(results, is_coming_up=is_coming_up).outcome] == exit_code


@pytest.mark.parametrize(
    ("state", "outcome"), [("", "converging"), ("starting", "converging"), ("ready", "incomplete")]
)
def test_a_ready_node_is_not_coming_up_because_systemd_answers_late(
    state: str, outcome: str
) -> None:
    probes = FakeProbes()  # no command answers
    probes.times["up_s"] = 90.0
    if state:
        began = probes.times["now"] - 80
        status = {"state": state, "began": began, "ready_s": 9 if state == "ready" else None}
        probes.files[str(paths.STATUS)] = json.dumps(status)
    changes = {"progress": judge.PROGRESS.read(Context(probes)), "units": GONE}
    assert diagnose_checks.diagnose(facts_of(Case("", "", "", changes))).outcome == outcome


def text_of(*results: Result) -> str:
    return diagnose_report.as_text(
        Verdict(results), 80, 0.1, is_all=False, paint=diagnose_report.Paint(is_on=False)
    )


FINDING = Finding(
    cause="service web runs 0 of 2 tasks: on worker1 its program ends with exit status 1 at once",
    evidence=(f"its last lines:\nreading the settings\nerror: {'no database, ' * 5}giving up",),
    fix=(restarts("docker service rollback web", place=A_SERVER),),
    look=("docker service logs web  # on a server",),
)


def test_the_report_of_a_single_finding() -> None:
    unknown = Result(Check("host.mem", "host", "", lambda _: ()), "unknown", reason="no answer")
    expected = """\
BROKEN use.tasks: service web runs 0 of 2 tasks: on worker1 its program ends
  with exit status 1 at once
      seen: its last lines:
            | reading the settings
            | error: no database, no database, no database, no database, no
              database, giving up
      fix:  docker service rollback web  # on a server
            (this restarts something)
      look: docker service logs web  # on a server
      more: nodeagent diagnose --explain use.tasks

2 checks in 0.1 s, of which 1 could not be run
"""
    assert text_of(unknown, Result(CHECK, "fail", FINDING)) == expected


def test_each_of_several_findings_has_one_heading() -> None:
    text = text_of(Result(CHECK, "fail", FINDING), Result(CHECK, "warn", Finding(cause="slow")))
    assert text.startswith("BROKEN use.tasks: service web")
    assert text.count("use.tasks: service web") == 1
    assert "\nWARN  use.tasks: slow" in text


def test_a_node_that_is_coming_up_names_the_fault_that_it_waits_for() -> None:
    text = text_of(Result(CHECK, "converging", Finding(cause="/dev/shm is full")))
    assert text.startswith("WAITING for a fault that may be temporary: /dev/shm is full\n")

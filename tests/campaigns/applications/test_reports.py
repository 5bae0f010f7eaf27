"""What people have reported in public is made again, and `diagnose` has to name its cause first."""

from __future__ import annotations

import pytest

from tests.campaigns.applications.reports import first, fourth, second, third
from tests.lab.faults.trials import Pair, Trial, assert_named
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import GATEWAY, Lab

TIMEOUT_S = 45  # from the symptom on; an owner would not ask for longer
#: The reports whose cause `diagnose` does not name, and what it says instead.
MISSED = {
    "no-restart-policy": "it says OK on both nodes",
    "client-sends-no-password": "it says OK for the client; the server warns about vote_db's log",
    "volume-keeps-the-first-password": "it says OK on both nodes and for the service",
    "proxy-sees-only-its-own-node": "it says OK on both nodes and for the service",
    "old-unit-hides-the-packages": "it shows the unit, but its fix only starts the Engine again",
}


def assert_named_on_healthy_machines(pair: Pair, report: Trial) -> None:
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 120)
    assert_named(pair, report, TIMEOUT_S)


@pytest.mark.parametrize("report", first.REPORTS, ids=lambda report: report.name)
def test_diagnose_names_the_cause_in_each_of_the_first_thirty_reports(
    pair: Pair, report: Trial
) -> None:
    assert_named_on_healthy_machines(pair, report)


@pytest.mark.parametrize("report", second.REPORTS, ids=lambda report: report.name)
def test_diagnose_names_the_cause_in_each_of_fifteen_more_reports(
    pair: Pair, report: Trial
) -> None:
    assert_named_on_healthy_machines(pair, report)


@pytest.mark.parametrize(
    "report",
    [
        *(pytest.param(report, id=f"third-{report.name}") for report in third.REPORTS),
        *(pytest.param(report, id=f"fourth-{report.name}") for report in fourth.REPORTS),
    ],
)
def test_diagnose_names_the_cause_and_does_no_harm_in_each_of_the_later_reports(
    lab: Lab, pair: Pair, report: Trial, request: pytest.FixtureRequest
) -> None:
    if report.name in MISSED:  # the wait ends with a LabError; a harmful fix still fails the test
        reason = MISSED[report.name]
        request.applymarker(pytest.mark.xfail(strict=True, raises=LabError, reason=reason))
    lab.dns(a={third.OUTSIDE_NAME: [GATEWAY]})
    assert_named_on_healthy_machines(pair, report)

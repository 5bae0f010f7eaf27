"""What people have reported in public is made again, and `diagnose` has to name its cause first."""

from __future__ import annotations

import pytest

from tests.campaigns.applications.reports import first, second
from tests.lab.faults.trials import Pair, Trial, assert_named
from tests.lab.observers.diagnosis import wait_healthy

TIMEOUT_S = 45  # from the symptom on; an owner would not ask for longer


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

"""The third and the fourth set of public reports, which run beside the first two."""

from __future__ import annotations

import pytest

from tests.campaigns.applications.reports import fourth, third
from tests.campaigns.applications.test_reports import assert_named_on_healthy_machines
from tests.lab.faults.trials import Pair, Trial
from tests.lab.rig.host import LabError
from tests.lab.rig.lab import GATEWAY, Lab

#: The reports whose cause `diagnose` does not name, and what it says instead.
MISSED = {
    "no-restart-policy": "it says OK on both nodes",
    "client-sends-no-password": "it says OK for the client; the server warns about vote_db's log",
    "volume-keeps-the-first-password": "it says OK on both nodes and for the service",
    "proxy-sees-only-its-own-node": "it says OK on both nodes and for the service",
}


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

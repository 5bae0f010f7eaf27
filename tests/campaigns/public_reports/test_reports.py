"""What `diagnose` has to answer for each report.

All reports share a server and a worker. The reports that damage an Engine come last.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.campaigns.public_reports import (
    exiting_tasks,
    pending_tasks,
    stopped_engines,
    unreachable_services,
    volumes_and_secrets,
)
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
}


def cases(reports: Iterable[Trial]) -> list[object]:
    """Return the parameters for pytest. A harmful fix fails the test even for a known miss."""
    parameters: list[object] = []
    for report in reports:
        marks = []
        if report.name in MISSED:
            marks.append(
                pytest.mark.xfail(strict=True, raises=LabError, reason=MISSED[report.name])
            )
        parameters.append(pytest.param(report, id=report.name, marks=marks))
    return parameters


def assert_cause_named(pair: Pair, report: Trial) -> None:
    for machine in (pair.server, pair.worker):
        wait_healthy(machine, 120)
    assert_named(pair, report, TIMEOUT_S)


@pytest.mark.parametrize("report", cases(exiting_tasks.REPORTS))
def test_diagnose_names_why_a_task_exits(pair: Pair, report: Trial) -> None:
    assert_cause_named(pair, report)


@pytest.mark.parametrize("report", cases(pending_tasks.REPORTS))
def test_diagnose_names_why_a_task_does_not_start(pair: Pair, report: Trial) -> None:
    assert_cause_named(pair, report)


@pytest.mark.parametrize("report", cases(unreachable_services.REPORTS))
def test_diagnose_names_why_a_service_is_unreachable(lab: Lab, pair: Pair, report: Trial) -> None:
    lab.dns(a={unreachable_services.OUTSIDE_NAME: [GATEWAY]})
    assert_cause_named(pair, report)


@pytest.mark.parametrize("report", cases(volumes_and_secrets.REPORTS))
def test_diagnose_names_why_data_or_a_secret_is_wrong(pair: Pair, report: Trial) -> None:
    assert_cause_named(pair, report)


@pytest.mark.parametrize("report", cases(stopped_engines.REPORTS))
def test_diagnose_names_why_an_engine_or_a_container_is_down(pair: Pair, report: Trial) -> None:
    assert_cause_named(pair, report)

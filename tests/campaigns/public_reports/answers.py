"""What `diagnose` has to answer for each report."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.lab.faults.trials import Pair, Trial, assert_named
from tests.lab.observers.diagnosis import wait_healthy
from tests.lab.rig.host import LabError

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

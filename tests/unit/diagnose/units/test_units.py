"""Which faults of units are reported even while a node is coming up."""

from __future__ import annotations

from typing import Any

import pytest

from nodeagent.core import paths
from nodeagent.diagnose import diagnose
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.units import FAILED, STOPPED, needs, other, step, unit
from tests.unit.diagnose.test_diagnose import facts_of

COMING_UP = {"is_coming_up": True, "waits_for": "the agent"}
SOCKET_FAILED = needs("docker.socket", other(FAILED, "Failed to resolve group docker"))
RETRIED = {"ActiveState": "activating", "Result": "exit-code"}
ENGINE_DUE = {"steps": [step("engine", "due", "start docker.service")]}


def failed(name: str) -> dict[str, Any]:
    return {"units": unit(name, **FAILED), "units.logs": {name: ["no space"]}}


STORIES = {
    "its socket has failed": (SOCKET_FAILED | ENGINE_DUE, "fail"),
    "while apt installs": (
        SOCKET_FAILED | {"progress": COMING_UP | {"is_installing": True}},
        "converging",
    ),
    "a requirement fails often": (needs("vpn.service", other(RETRIED, NRestarts="4")), "fail"),
    "a requirement failed once": (needs("vpn.service", other(RETRIED)), "converging"),
    "a requirement is masked": (needs("vpn.service", other(STOPPED, LoadState="masked")), "fail"),
    "containerd has failed": (failed(paths.CONTAINERD_UNIT) | ENGINE_DUE, "fail"),
    "the Engine has failed": (failed(paths.ENGINE_UNIT), "fail"),
    "its options are rolled back": (failed(paths.ENGINE_UNIT) | ENGINE_DUE, "converging"),
}


@pytest.mark.parametrize(("changes", "outcome"), STORIES.values(), ids=STORIES)
def test_a_unit_that_has_failed_is_not_waited_for(changes: dict[str, Any], outcome: str) -> None:
    facts = facts_of(Case("", "", "", {"progress": COMING_UP, **changes}))
    assert diagnose.diagnose(facts).outcome == outcome

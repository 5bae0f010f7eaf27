"""Which command `diagnose` recommends for a drained node."""

from __future__ import annotations

import base64

import pytest

from nodeagent.core import paths
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.consul.facts import HTTP
from nodeagent.diagnose.use import aside
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.shared.records.drain_records import MANUAL, DrainRequest
from nodeagent.shared.records.kv_keys import keys_of
from tests.unit.diagnose.cases import Case
from tests.unit.diagnose.cases.functional import failing
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.test_diagnose import judged
from tests.unit.fakes import make_spec

KEYS = keys_of("demo")
REBOOT = "nodeagent reboot demo worker1"
LOCK = {"Value": base64.b64encode(b"worker1 reboot ann").decode(), "ModifyIndex": 7}


@pytest.mark.parametrize(
    ("asked_on", "session", "has_marker", "fix"),
    [
        pytest.param("server1", "1", False, REBOOT, id="the-lock-is-held"),
        pytest.param("worker1", "", True, REBOOT, id="the-node-outlasts-the-lock"),
        pytest.param("server1", "", False, "nodeagent drain --back worker1", id="the-lock-is-free"),
    ],
)
def test_every_finding_about_the_node_has_the_same_fix(
    asked_on: str, session: str, has_marker: bool, fix: str
) -> None:
    bodies = {
        f"{KEYS.restart_lock}?stale": [LOCK | {"Session": session}],
        f"{KEYS.drained_nodes}?raw&stale": '{"worker1": ["drain", 1]}',
        f"{KEYS.drain_request('worker1')}?raw&stale": DrainRequest("1", MANUAL).dump(),
    }
    probes = FakeProbes(machine_name=asked_on)
    probes.files = {str(paths.PUSH_DRAINED): "reboot\n"} if has_marker else {}
    probes.answers = {f"{HTTP}/v1/kv/{key}": HttpResponse(200, {}, bodies[key]) for key in bodies}
    context = Context(probes)
    context.has_seen_consul = True
    context.__dict__["spec"] = make_spec(asked_on[:-1])
    changes = failing("worker1")
    changes["meant.aside"] = aside.OUT_OF_SERVICE.read(context)
    changes["meant.services"]["failures"][0]["failure"]["explanation"]["kind"] = "node-drained"
    _, verdict = judged(Case("", "", "", changes))
    findings = [each.finding for each in verdict.results if each.finding and each.finding.fix]
    assert [each.fix[0].command for each in findings] == [fix] * (2 if fix == REBOOT else 1)

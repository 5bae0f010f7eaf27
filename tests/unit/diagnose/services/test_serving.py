"""Which entries of the servers' record `use.serving` confirms, and where it finds their logs."""

from __future__ import annotations

import json

import pytest

from nodeagent.core.errors import HostError
from nodeagent.diagnose import bundle, diagnose
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.services import serving
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.shared.findings import Facts
from tests.unit.diagnose.cases.active_probes import silent
from tests.unit.diagnose.use.test_listeners import with_container
from tests.unit.diagnose.use.test_start import ROOT
from tests.unit.fakes import make_spec

LOG = "logs?stdout=1&stderr=1&tail=5"


def read(monkeypatch, *, socket="", task_state="", error="", **task):
    """The node `server1` runs container 4f. With `task_state` it is a manager."""
    probes = with_container(socket)
    path = f"{ROOT}/containers/4f/config.v2.json"
    file = json.loads(probes.files[path])
    file["Config"]["Labels"] = {"com.docker.swarm.service.name": "web"}
    probes.files[path] = json.dumps(file)
    answers: dict[str, object] = {f"containers/4f/{LOG}": "from here\n"}
    answers[f"tasks/t1/{LOG}"] = "from there\n"
    if task_state:
        listed = {"ID": "t1", "DesiredState": "running", "Status": {"State": task_state}}
        answers |= {"services?status=true": [{"ID": "s1"}], "tasks": [listed]}
    if task_state == "no answer":
        del answers["tasks"]
    for url, body in answers.items():
        probes.answers[f"{SOCKET}/{url}"] = HttpResponse(200, {}, body)
    service = silent()["meant.serving"][0]["service"]
    service["tasks"][0] |= task
    text = None if error else json.dumps({"services": [service]})
    monkeypatch.setattr(serving, "query_consul", lambda *_, **__: (text, error))
    monkeypatch.setattr(Context, "spec", make_spec())
    return serving.SILENCES.read(Context(probes))


@pytest.mark.parametrize(
    ("options", "logs"),
    [
        pytest.param({}, ["from here"], id="own-task"),
        pytest.param({"socket": "0100007F:0050"}, ["from here"], id="listens-on-loopback"),
        pytest.param({"socket": "00000000:0050"}, [], id="listens-by-now"),
        pytest.param({"due_at": 2**31}, [], id="may-still-be-starting"),
        pytest.param({"container_id": "5e"}, [], id="worker-without-that-task"),
        pytest.param({"container_id": "5e", "task_state": "running"}, ["from there"], id="manager"),
        pytest.param({"container_id": "5e", "task_state": "shutdown"}, [], id="replaced-by-now"),
        pytest.param({"error": "404 "}, [], id="no-record"),
    ],
)
def test_a_listed_task_is_confirmed(monkeypatch, options, logs):
    assert [line for each in read(monkeypatch, **options) for line in each["log_lines"]] == logs


def test_without_an_answer_from_consul_the_check_does_not_pass(monkeypatch):
    with pytest.raises(HostError, match="timeout"):
        read(monkeypatch, error="timeout")


def test_without_the_swarms_tasks_the_check_does_not_pass(monkeypatch):
    with pytest.raises(HostError):
        read(monkeypatch, container_id="5e", task_state="no answer")


def test_a_bundle_has_the_log_only_on_request():
    facts = Facts(silent(), {})
    assert "ENOTFOUND" in json.dumps(facts.dump())
    assert "ENOTFOUND" not in json.dumps(bundle.without_application_logs(facts).dump())


def test_a_silent_task_elsewhere_does_not_count_against_this_nodes_health():
    assert diagnose.without_failures_elsewhere(Facts(silent(), {}))[serving.SILENCES] == []

"""The finding for vanished services, from the answers of the Engine and of Consul."""

from __future__ import annotations

import json

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import HostError
from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.engine.facts import SOCKET
from nodeagent.diagnose.swarm import vanished
from nodeagent.machine.probes.protocol import HttpResponse
from nodeagent.machine.swarm.services import STACK_LABEL
from tests.unit.diagnose.swarm.test_nodes import manager_with
from tests.unit.diagnose.test_diagnose import verdict_with
from tests.unit.fakes import make_spec

STACKS = {"shop_db": "shop", "shop_web": "shop", "blog_db": "blog", "blog_web": "blog", "proxy": ""}


def read(monkeypatch, consul):
    probes = manager_with()
    probes.files[str(paths.SWARM_MODE)] = "native\n"
    present = [{"Spec": {"Name": "blog_db", "Labels": {STACK_LABEL: "blog"}}}]
    probes.answers[f"{SOCKET}/services?status=true"] = HttpResponse(200, {}, present)
    monkeypatch.setattr(vanished, "query_consul", lambda *_, **__: consul)
    context = Context(probes)
    context.spec = make_spec("server")
    return vanished.VANISHED.read(context)


def test_the_fix_restores_no_service_that_still_runs(monkeypatch):
    """A restore of the stack `blog` would replace the volume of its running database."""
    found = read(monkeypatch, (json.dumps({"by_backup": {"demo-1.backup": STACKS}}), ""))
    cause = verdict_with({"swarm.vanished": found}).root_cause
    assert cause.finding.evidence[0] == "they are in the backup demo-1.backup"
    assert [fix.command.removeprefix("nodeagent restore ") for fix in cause.finding.fix] == [
        "service/blog_web",
        "service/proxy",
        "stack/shop",
    ]


def test_without_a_record_nothing_has_vanished_and_without_consul_it_is_not_known(monkeypatch):
    assert read(monkeypatch, (None, "404 ")) == []
    with pytest.raises(HostError):
        read(monkeypatch, (None, "timeout"))

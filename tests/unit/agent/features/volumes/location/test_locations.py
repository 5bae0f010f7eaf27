"""When a server wakes the nodes for new reports on their volumes."""

from __future__ import annotations

import pytest

from nodeagent.agent.features.volumes.location import locations
from nodeagent.agent.steps.acting_server import MembersState
from nodeagent.machine.model import Entry
from tests.unit.expect import plan_lines
from tests.unit.fakes import make_spec
from tests.unit.shared.volumes.cluster import cluster, service

ASK = "do ask the nodes for new reports on their volumes"


@pytest.fixture(autouse=True)
def _labels_are_recorded(monkeypatch):
    monkeypatch.setattr(locations._Recorder, "changes", lambda _self: ())


def plan(found, entries=None):
    server = MembersState("alder", "alder", entries=entries or {})
    return locations._plan_records(make_spec(), server, found)


def test_a_single_writer_wakes_no_node():
    assert plan_lines(plan(cluster(service("shop_db")))) == [f"done {locations.SUMMARY}"]


def test_a_container_that_may_have_stopped_meanwhile_is_asked_about_once():
    found = cluster(service("shop_db"), plain=("data",))
    first = plan(found)
    assert plan_lines(first) == [ASK]
    [asked] = first.changes
    assert plan(found, {asked.key: Entry(asked.value, 1)}).code == "data-fault"

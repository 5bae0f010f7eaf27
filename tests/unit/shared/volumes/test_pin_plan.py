"""Which services `adopt` and `recover` pin, and to which nodes."""

from __future__ import annotations

import pytest

from nodeagent.machine.swarm.services import SwarmService, with_constraints
from nodeagent.shared.records.volume_records import AnonymousVolume, location_constraint
from nodeagent.shared.volumes.mounts import DISPOSABLE_LABEL, NOTHING_SHARED, SharedStorage
from nodeagent.shared.volumes.pin_plan import missing_pins, plan_pins
from tests.unit.shared.volumes.cluster import PIN, cluster, service


def plan(*services, home="", shared=NOTHING_SHARED, anonymous=None):
    return plan_pins(cluster(*services, home=home).swarm, shared, anonymous or {})


def changed(listed, **entry):
    return SwarmService(listed[0].data | entry), listed[1]


def constrained(listed, constraint):
    return changed(listed, Spec=with_constraints(listed[0], [constraint]))


@pytest.mark.parametrize(
    ("listed", "home", "expected"),
    [
        (service("db"), "", (PIN, 1, ("alder",))),
        (service("db"), "alder", (PIN, 1, ())),
        (service("db", on=[]), "birch", (PIN, 1, ())),
        (constrained(service("db"), "node.role==worker"), "", (PIN, 1, ("alder",))),
        (service("db", Type="bind", Source="/a"), "", (location_constraint("/a"), 1, ("alder",))),
        (service("db", Source="data-{{.Task.Slot}}"), "", ("node.hostname==alder", 1, ())),
        (
            service("db", on=["alder", "birch"]),
            "",
            ("node.labels.db.data==true", 1, ("alder", "birch")),
        ),
    ],
)
def test_a_service_is_pinned_where_its_data_is(listed, home, expected):
    [pin] = plan(listed, home=home).pins
    assert (pin.constraint, pin.limit, pin.unlabelled_ids) == expected
    assert missing_pins(cluster(listed, home=home).swarm, [pin]) == [pin]


def test_services_with_a_volume_of_the_same_name_stay_on_their_own_nodes():
    found = plan(service("one"), service("two", on=["birch"])).pins
    assert [pin.constraint for pin in found] == ["node.hostname==alder", "node.hostname==birch"]


@pytest.mark.parametrize(
    "listed",
    [
        constrained(service("db"), PIN),
        constrained(service("db"), "node.hostname==alder"),
        service("db", labels={DISPOSABLE_LABEL: "true"}),
        service("db", Type="bind", Source="/var/run/docker.sock"),
        service("db", Source="on-nfs"),
    ],
)
def test_other_services_are_left_alone(listed):
    found = plan(listed, home="alder", shared=SharedStorage(("on-nfs",)))
    assert (found.pins, found.lines) == ((), ())


@pytest.mark.parametrize(
    ("listed", "home", "words"),
    [
        (service("db", on=["alder", "alder", "birch"]), "", "different numbers of its tasks"),
        (service("db", replicas=2), "", "not all of its tasks are running"),
        (service("db", on=[]), "", "no running task"),
        (service("db"), "birch", "it runs away from data, which is on birch"),
        (changed(service("db"), UpdateStatus={"State": "paused"}), "", "its last update"),
        (service("db", Source=""), "", "has data in an anonymous volume at /data on alder"),
    ],
)
def test_the_plan_names_what_cannot_be_pinned(listed, home, words):
    is_anonymous = listed[0].template.mounts[0].is_anonymous
    anonymous = {"alder": [AnonymousVolume("db", "db.1", "a" * 64, "/data")] * is_anonymous}
    found = plan(listed, home=home, anonymous=anonymous)
    [line] = found.lines
    assert (found.pins, words in line, "nodeagent diagnose" in line) == ((), True, True)

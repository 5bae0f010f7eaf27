"""Which data keeps a node that is gone from being removed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.core.json_records import dump
from nodeagent.machine.model import Entry
from nodeagent.shared.records.volume_records import AnonymousVolume, LocalVolumes, location_label
from nodeagent.shared.volumes.mounts import DISPOSABLE_LABEL
from nodeagent.shared.volumes.only_copies import only_copies
from tests.unit.shared.volumes.cluster import KEYS, cluster, service

DISPOSABLE = {DISPOSABLE_LABEL: "true"}
BIND = {"Type": "bind", "Source": "/srv/db"}
SPREAD = ("alder", "birch")


def on_alder(locations, *, label="", anonymous=None, is_disposable=False):
    """Return what alder has the only copy of, once it is down."""
    alder, *others = locations.swarm.nodes
    labels = {**alder.labels, **({location_label(label): "true"} if label else {})}
    swarm = replace(locations.swarm, nodes=[replace(alder, state="down", labels=labels), *others])
    entries = dict(locations.entries)
    if anonymous:
        entries[KEYS.local_volumes("alder")] = Entry(dump(LocalVolumes((), anonymous=anonymous)), 1)
    down = replace(locations, swarm=swarm, entries=entries)
    return only_copies(down, "alder", is_disposable=is_disposable)


@pytest.mark.parametrize(
    ("locations", "expected"),
    [
        pytest.param(cluster(service("db")), ("data",), id="recorded"),
        pytest.param(cluster(), ("data",), id="of a removed stack"),
        pytest.param(cluster(service("db"), home=""), ("data",), id="not recorded"),
        pytest.param(cluster(home=""), ("data",), id="neither recorded nor used"),
        pytest.param(cluster(service("db", labels=DISPOSABLE)), (), id="disposable"),
        pytest.param(cluster(service("db", on=["birch"]), home="birch"), (), id="a stray copy"),
        pytest.param(cluster(service("db", **BIND), home="", copies=()), ("/srv/db",), id="a path"),
        pytest.param(cluster(home="", copies=()), (), id="nothing"),
    ],
)
@pytest.mark.parametrize("is_disposable", [False, True])
def test_a_node_is_kept_for_its_data(locations, expected, is_disposable):
    assert on_alder(locations, is_disposable=is_disposable) == expected


def test_a_recorded_path_counts_even_without_a_service():
    assert on_alder(cluster(home="", copies=()), label="/srv/db")


def test_a_replicas_own_copy_does_not_keep_a_disposable_worker():
    locations = cluster(service("db", on=SPREAD), home="", copies=SPREAD)
    assert (on_alder(locations), on_alder(locations, is_disposable=True)) == (("data",), ())


@pytest.mark.parametrize(("labels", "count"), [({}, 1), (DISPOSABLE, 0)])
def test_an_anonymous_volume_counts_as_it_was_last_reported(labels, count):
    locations = cluster(service("db", Source="", labels=labels), home="", copies=())
    anonymous = (AnonymousVolume("db", "db.1", "a" * 64, "/data"),)
    assert len(on_alder(locations, anonymous=anonymous)) == count

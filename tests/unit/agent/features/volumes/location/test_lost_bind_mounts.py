"""A restored cluster has a service's volume, but not its bind mount that had no backup."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.features.volumes.cluster_records import ClusterRecords
from nodeagent.agent.features.volumes.transfer import restore_coordinator
from nodeagent.core.json_records import dump
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.backups import holds
from nodeagent.shared.records.volume_records import (
    Location,
    LocationHistory,
    VolumeRestore,
    WantedVolume,
    location_constraint,
)
from nodeagent.shared.volumes.problems import find_problems
from tests.unit.shared.volumes.cluster import KEYS, PIN, cluster, service
from tests.unit.shared.volumes.test_splits import FILES, placed

LOST = {"/srv/files": Location("gone", "gone")}


def restored(records, *constraints):
    locations = cluster(placed(service("shop_db"), PIN, *constraints, mounts=[FILES]))
    history = LocationHistory({**locations.history.volumes, **records}, ())
    entries = {**locations.entries, KEYS.volume_locations: Entry(dump(history), 1)}
    return replace(locations, entries=entries)


@pytest.mark.parametrize("records", [LOST, {}], ids=["recorded", "from an earlier release"])
def test_the_service_waits_for_a_bind_mount_whose_node_was_recorded(records):
    locations = restored(records, holds.constraint("shop_db"))
    restore = VolumeRestore("1", 1, (WantedVolume("data", {}),), ("shop_db",), is_automatic=True)
    entries = {**locations.entries, KEYS.volume_restore("1"): Entry(dump(restore), 1)}
    [held] = locations.swarm.services
    spec = restore_coordinator._due_pin(held, ClusterRecords(KEYS, entries, {}), locations.swarm, 1)
    constraints = SwarmService.with_spec(spec).template.constraints
    assert (location_constraint("/srv/files") in constraints) == bool(records)


def test_the_loss_is_reported_with_the_command_that_ends_the_wait():
    [problem] = find_problems(restored(LOST), "demo")
    assert (problem.kind, problem.volumes) == ("lost", ("/srv/files",))
    assert problem.notes[-1].endswith("nodeagent restore demo shop_db --empty")

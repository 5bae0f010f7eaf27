"""What a restore says about names and about the rest of a stack, and what `backup` lists."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.agent.features.volumes import local_volumes, volumes
from nodeagent.agent.features.volumes.backup import backup_command
from nodeagent.agent.features.volumes.cluster_records import ClusterRecords, LiveNode
from nodeagent.agent.operations.restore import waiting
from nodeagent.core import json_records
from nodeagent.core.errors import RefusedError
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import STACK_LABEL, SwarmService
from nodeagent.machine.volumes.listings import Volume
from nodeagent.shared import jobs
from nodeagent.shared.backups.backup_names import repository_name
from nodeagent.shared.records.job_records import JobResult
from nodeagent.shared.records.volume_records import (
    RepositoryRecord,
    VolumeReport,
    VolumeState,
    location_label,
)
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from nodeagent.shared.volumes.mounts import NOTHING_SHARED
from tests.unit.agent.operations.restore import history, restored_cluster
from tests.unit.agent.operations.restore.history import KEYS
from tests.unit.expect import Said


@pytest.mark.parametrize(
    ("stack", "lifetimes_s", "is_warned"),
    [("shop", {"web": 3}, True), ("shop", {}, False), ("blog", {"web": 3}, False)],
)
def test_a_restore_says_if_the_rest_of_its_stack_is_not_up(stack, lifetimes_s, is_warned):
    services = [restored_cluster.database(), restored_cluster.service("web")]
    for service, name in zip(services, ("shop", stack), strict=True):
        service.data["Spec"]["Labels"] = {STACK_LABEL: name}
    _, host = restored_cluster.RestoredCluster(services, lifetimes_s).start()
    said = Said()
    waiting.say_if_stacks_are_down(host, ["db"], "demo", said.append)
    assert ("Warning: the rest of the stack is not up:" in said) == is_warned
    assert ("  nodeagent diagnose demo web" in said) == is_warned


@pytest.mark.parametrize("options", ["", " --as copy"])
def test_a_volume_without_its_stacks_name_is_suggested_with_it(cluster, options):
    cluster.others["shop_db"] = history.service("shop_db", "shop_db")
    with pytest.raises(RefusedError) as refusal:
        cluster.type(f"nodeagent restore demo volume/db{options}")
    assert str(refusal.value).splitlines() == [
        "there is no volume db. Did you mean:",
        f"  nodeagent restore demo volume/shop_db{options}",
    ]


@pytest.mark.parametrize(("secret", "is_lost"), [("same", False), ("another", True)])
def test_the_volumes_of_a_renamed_node_are_not_lost(secret, is_lost):
    states = (VolumeState("tables", ("db",), 1, taken_at=2),)
    old = RepositoryRecord(repository_name("old", "same"), "old", states)
    entries = {KEYS.repository(old.name): Entry(json_records.dump(old), 1)}
    node = LiveNode("id", repository_name("new", secret), VolumeReport(volumes=states))
    assert bool(list(ClusterRecords(KEYS, entries, {"new": node}).lost_volumes())) == is_lost


@pytest.mark.parametrize(("name", "services"), [("tables", ("db",)), ("old", ())])
def test_a_volume_is_listed_only_with_the_services_that_would_restore_it(name, services):
    locations = Locations(SwarmListing([history.service("db", "tables")], (), ()), KEYS, {})
    state = VolumeState(name, ("db", "removed"), 1)
    listed = backup_command._listed(RepositoryRecord("r", "a", ()), state, is_lost=True)
    assert backup_command._with_users(listed, locations).services == services


def test_the_volume_of_a_retired_job_is_backed_up_without_a_container():
    spec = jobs.spec_with_result(history.service("report", "reports"), JobResult())
    home = SwarmNode("a", "a", "worker", "ready", labels={location_label("reports"): "true"})
    nodes = [home, replace(home, id="b", name="b", labels={})]
    locations = Locations(SwarmListing([SwarmService.with_spec(spec)], (), nodes), KEYS, {})
    assert not volumes._volumes_without_container("b", locations)
    granted = volumes._volumes_without_container("a", locations)
    present = {"reports": Volume({"Name": "reports"})}
    [state] = local_volumes.select((), (), present, {}, NOTHING_SHARED, 1, (), granted)
    assert (state.name, state.services, state.is_active) == ("reports", ("report",), True)


def test_a_volume_whose_service_was_removed_before_its_first_backup_is_backed_up():
    home = SwarmNode("a", "a", "worker", "ready", labels={location_label("old"): "true"})
    granted = volumes._volumes_without_container(
        "a", Locations(SwarmListing([], (), [home]), KEYS, {})
    )
    present = {"old": Volume({"Name": "old"})}
    [state] = local_volumes.select((), (), present, {}, NOTHING_SHARED, 1, (), granted)
    assert (state.name, state.is_active) == ("old", True)

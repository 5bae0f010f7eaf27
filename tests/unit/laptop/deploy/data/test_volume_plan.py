"""On which node a stack's volumes are recorded, and when a deployment is refused."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodeagent.core.json_records import dump
from nodeagent.laptop.deploy.data.volume_plan import StackVolumePlanner
from nodeagent.laptop.directory.directory import ClusterDirectory
from nodeagent.machine.model import Entry
from nodeagent.machine.swarm.nodes import SwarmNode
from nodeagent.machine.swarm.services import SwarmService, SwarmTask
from nodeagent.shared.backups import holds
from nodeagent.shared.records.kv_keys import keys_of
from nodeagent.shared.records.volume_records import LocalVolumes, Location, LocationHistory
from nodeagent.shared.swarm_listing import SwarmListing
from nodeagent.shared.volumes.locations import Locations
from tests.unit.laptop.deploy.stacks import stack_of

KEYS = keys_of("demo")
ROLES = {"alder": "manager", "birch": "worker", "cedar": "worker"}
PIN = "node.labels.nodeagent.data.site_data==true"


def entry(*volumes, on="", **deploy):
    mounts = [
        {"type": "volume", "source": name, "target": f"/{name}"} for name in volumes or ["data"]
    ]
    placement = {"constraints": [f"node.hostname=={on}"] * bool(on)}
    return {"image": "db", "volumes": mounts, "deploy": {"placement": placement, **deploy}}


def planner(services, *, label="", copies=(), runs_on="", history=None, drained="", held=False):
    """`label`, `copies` and `history` concern the volume site_data, and `runs_on` its service."""
    wanted = [each.service for each in stack_of("site", {"services": services}).services]
    nodes = [SwarmNode(name, name, role, "ready") for name, role in ROLES.items()]
    nodes = [
        replace(
            node,
            labels={"nodeagent.data.site_data": "true"} if node.name == label else {},
            availability="drain" if node.name == drained else "active",
        )
        for node in nodes
    ]
    reports = {name: LocalVolumes(("site_data",) * (name in copies)) for name in ROLES}
    entries = {KEYS.local_volumes(name): Entry(dump(reports[name]), 1) for name in ROLES}
    if history:
        entries[KEYS.volume_locations] = Entry(dump(LocationHistory({"site_data": history}, ())), 1)
    present, tasks = [], []
    if runs_on:
        template: Any = {"ContainerSpec": {"Mounts": [{"Type": "volume", "Source": "site_data"}]}}
        template["Placement"] = {"Constraints": [holds.constraint("site_db")] * held}
        spec = {"Name": "site_db", "Mode": {"Replicated": {"Replicas": 1}}}
        present = [SwarmService({"ID": "db", "Spec": spec | {"TaskTemplate": template}})]
        task = {"ServiceID": "db", "NodeID": runs_on, "DesiredState": "running", "Spec": template}
        tasks = [SwarmTask(task | {"Status": {"State": "running"}})]
    locations = Locations(SwarmListing(present, tasks, nodes), KEYS, entries)
    directory = ClusterDirectory(Path("demo"), Mock())
    return StackVolumePlanner("site", wanted, locations, directory, ["deploy"])


def plan(services, **cluster):
    return planner(services, **cluster).plan()


DB = {"db": entry()}
RECORDS: dict[str, Any] = {
    "is new": (DB, {}, "birch"),
    "is new, beside a drained node": (DB, {"drained": "birch"}, "cedar"),
    "is new, and shared with a constrained service": (DB | {"z": entry(on="alder")}, {}, "alder"),
    "has a record": (DB, {"label": "alder", "copies": ["alder", "birch"]}, None),
    "is used by a stack of Docker's client": (DB, {"runs_on": "alder"}, "alder"),
    "is left from a removed stack": (DB, {"copies": ["cedar"]}, "cedar"),
    "has two copies and a constraint": (
        {"db": entry(on="cedar")},
        {"copies": ["birch", "cedar"]},
        "cedar",
    ),
    "was lost with its node": (DB, {"history": Location("daisy", "daisy")}, None),
    "was never created": ({"db": entry(on="alder")}, {"label": "birch"}, "alder"),
}


@pytest.mark.parametrize("case", RECORDS)
def test_the_service_is_pinned_to_a_volume_that(case):
    services, cluster, node = RECORDS[case]
    made = plan(services, **cluster)
    assert made.refusals == []
    assert [each.name for each in made.records.values()] == ([node] if node else [])
    added = [(each.pins, each.has_limit) for each in made.additions.values()]
    assert added == [([PIN], True)] * len(services)


def test_the_plan_says_on_which_node_an_existing_volume_stays():
    assert list(plan(DB, runs_on="alder").describe()) == ["The volume site_data stays on alder."]


def test_new_volumes_join_the_stacks_data():
    services = {"a": entry("one"), "b": entry("one", "data"), "c": entry("two"), "d": entry("3")}
    records = plan(services, label="alder", copies=["alder"]).records
    assert {volume: node.name for volume, node in records.items()} == (
        {"site_one": "alder", "site_two": "alder", "site_3": "alder"}
    )


@pytest.mark.parametrize(
    "deploy",
    [
        {"mode": "global"},
        {"replicas": 2, "placement": {"max_replicas_per_node": 1}},
        {"labels": {"nodeagent.disposable": "true"}},
    ],
)
def test_other_services_are_not_pinned(deploy):
    made = plan({"db": entry(**deploy)})
    added = made.additions["site_db"]
    assert (made.records, made.refusals, added.pins, added.has_limit) == ({}, [], [], False)


ON_ALDER = {"label": "alder", "copies": ["alder"], "runs_on": "alder"}
REFUSALS: dict[str, Any] = {
    "birch and cedar each have a copy": (DB, {"copies": ["birch", "cedar"]}),
    "alder and birch each have a copy": (DB, {"copies": ["alder", "birch"], "runs_on": "alder"}),
    "nodeagent move demo site_db birch": ({"db": entry(on="birch")}, ON_ALDER),
    "is on cedar, which the constraint": ({"db": entry(on="birch")}, {"copies": ["cedar"]}),
    "uses a stray copy": (DB, ON_ALDER | {"runs_on": "birch"}),
    "has not finished": (DB, ON_ALDER | {"held": True}),
    "no ready, active node": ({"db": entry(on="daisy")}, {}),
}


@pytest.mark.parametrize("words", REFUSALS)
def test_a_deployment_that_could_lose_data_is_refused(words):
    services, cluster = REFUSALS[words]
    [refusal] = plan(services, **cluster).refusals
    assert words in str(refusal)

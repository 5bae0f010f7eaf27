"""Services that share files: which are reported as split, and which change nodes together."""

from __future__ import annotations

import pytest

from nodeagent.machine.swarm.services import SwarmService
from nodeagent.shared.volumes.companions import with_companions
from nodeagent.shared.volumes.mounts import CONCURRENT_LABEL
from nodeagent.shared.volumes.problems import find_problems
from nodeagent.shared.volumes.splits import find_splits
from tests.unit.shared.volumes.cluster import PIN, cluster, service

SOCKET = {"Type": "bind", "Source": "/run/app"}
FILES = {"Type": "bind", "Source": "/srv/files"}
LOGS = {"Type": "bind", "Source": "/var/log/app"}
SPREAD = {"on": ["alder", "birch"], "labels": {CONCURRENT_LABEL: "true"}}


def placed(listed, *constraints, limit=0, mode=None, mounts=()):
    spec = listed[0].data["Spec"]
    spec["TaskTemplate"]["Placement"] = {"Constraints": list(constraints), "MaxReplicas": limit}
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] += mounts
    return SwarmService(
        {**listed[0].data, "Spec": spec | ({"Mode": mode} if mode else {})}
    ), listed[1]


def apart(first="shop_a", second="shop_b", **mount):
    return [service(first, **mount), service(second, on=["birch"], **mount)]


def constrained(**mount):
    first, second = apart(**mount)
    return [
        placed(first, "node.hostname!=birch", "node.id!=cedar"),
        placed(second, "node.id==birch"),
    ]


SPLITS = {
    "concurrent replicas": ([service("shop_web", **SPREAD)], ["data"]),
    "a socket": (apart(**SOCKET), ["/run/app"]),
    "a path": (apart(**FILES), ["/srv/files"]),
    "replicas on one node": ([service("shop_web", **SPREAD | {"on": ["alder"] * 2})], []),
    "one replica on each node": ([placed(service("shop_web", **SPREAD), limit=1)], []),
    "a global service": ([placed(service("shop_web", **SPREAD), mode={"Global": {}})], []),
    "a volume for each slot": ([service("shop_web", Source="d{{.Task.Slot}}", **SPREAD)], []),
    "one node": ([service("shop_a", **SOCKET), service("shop_b", **SOCKET)], []),
    "two stacks": (apart(second="blog_b", **FILES), []),
    "logs": (apart(**LOGS), []),
    "constraints": (constrained(**FILES), []),
}


@pytest.mark.parametrize(("services", "sources"), SPLITS.values(), ids=SPLITS)
def test_what_is_reported_as_split(services, sources):
    assert [each.volumes[0] for each in find_splits(cluster(*services, home=""))] == sources


def test_services_that_are_kept_apart_may_use_the_same_path():
    assert find_problems(cluster(*constrained(**FILES), home=""), "demo") == []


def test_what_changes_nodes_with_a_service():
    database = placed(service("shop_db"), PIN, mounts=[SOCKET])
    locations = cluster(
        database,
        service("shop_app", **SOCKET),
        placed(service("shop_agent", **LOGS), PIN, mode={"Global": {}}),
        service("shop_elsewhere", on=["birch"], **SOCKET),
        placed(service("shop_everywhere", **SOCKET), mode={"Global": {}}),
        service("shop_unrelated", **FILES),
    )
    for subject in ("shop_db", "shop_agent"):
        found = with_companions(locations, [locations.swarm.by_name[subject]])
        assert [each.name for each in found] == ["shop_agent", "shop_app", "shop_db"]

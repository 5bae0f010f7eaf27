"""The record of a volume has the images that have used it, which `deploy` keeps."""

from __future__ import annotations

from nodeagent.agent.features.volumes.location.locations import read_locations
from nodeagent.machine.swarm.services import SwarmService
from tests.unit.agent.operations.restore.history import NAMES, service
from tests.unit.agent.operations.restore.moving_cluster import KEYS
from tests.unit.agent.operations.restore.test_moves import MOVE


def recorded(cluster):
    cluster.rounds()
    spec, host = cluster.server.spec, cluster.server.host
    location = read_locations(spec, host, host.consul.get(KEYS.prefix)).history.volumes[NAMES[0]]
    return location.node, location.images


def use(cluster, name, image):
    made = service(name, NAMES[0], mode={"Replicated": {"Replicas": 0}})
    made.spec["TaskTemplate"]["ContainerSpec"]["Image"] = image
    cluster.others[name] = SwarmService({"ID": name, "Spec": made.spec})


def test_the_last_image_of_each_repository_outlasts_its_service_and_a_move(cluster):
    use(cluster, "one", "db:1@sha256:old")
    use(cluster, "two", "localhost:5000/tool")
    assert recorded(cluster) == ("worker21", ("db:1@sha256:old", "localhost:5000/tool"))
    use(cluster, "one", "docker.io/library/db:2@sha256:new")
    expected = ("docker.io/library/db:2@sha256:new", "localhost:5000/tool")
    assert recorded(cluster) == ("worker21", expected)
    cluster.others.clear()
    cluster.type(MOVE)
    assert recorded(cluster) == ("worker22", expected)

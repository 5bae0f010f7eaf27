"""A server is drained, and a client on the worker loses no request."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.clusters.owners_machines import Site
from tests.lab.observers import traffic
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios.drains import Serving, no_request_lost


@pytest.fixture(scope="module")
def serving(site: Site) -> Iterator[Serving]:
    made = Serving(site, {"one": 1, "four": 4}, client_name="worker1")
    made.begin()
    yield made
    made.client.sh("systemctl stop client; docker rm --force client")
    made.server().sh("docker service rm one four; docker node update --availability=active worker1")


def test_a_drain_moves_only_that_nodes_tasks_and_leaves_the_service_as_it_was(
    serving: Serving,
) -> None:
    server = serving.server()
    server.sh("docker service update -q --env-add V=2 --update-order=start-first one", timeout_s=90)
    before = {name: traffic.inspect(server, name) for name in serving.replicas}
    [node] = traffic.tasks(server, "one").values()
    staying = {id_ for id_, where in traffic.tasks(server, "four").items() if where != node}
    with no_request_lost(serving):
        serving.site[node].sh("nodeagent drain", timeout_s=180)
        assert serving.availabilities()[node] == "Drain"
        assert not serving.site[node].sh("docker ps -q")
        server.sh(f"nodeagent drain --back {node}", timeout_s=60)
    assert staying <= traffic.tasks(server, "four").keys()
    for name in serving.replicas:
        spec = traffic.inspect(server, name)["Spec"]
        assert traffic.written(spec) == traffic.written(before[name]["Spec"])
    assert traffic.inspect(server, "four")["Version"] == before["four"]["Version"]

    def is_rolled_back() -> bool | Waiting:
        service = traffic.inspect(server, "one")
        is_former = traffic.written(service["Spec"]) == traffic.written(
            before["one"]["PreviousSpec"]
        )
        state = service.get("UpdateStatus", {}).get("State")
        return (is_former and state == "completed") or Waiting(service)

    server.sh("docker service rollback --detach one")
    wait_until(is_rolled_back, 110, "the version before the owner's update to run")
    serving.settle()

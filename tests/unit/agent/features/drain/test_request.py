"""What the client of a drain tells the user about a node."""

from __future__ import annotations

from dataclasses import replace

from nodeagent.agent.features.drain.request import DrainClient
from tests.unit.clusters.native import ready_cluster


def test_a_node_is_named_so_that_docker_accepts_it(monkeypatch):
    machines = ready_cluster().machines
    server, worker = machines["server11"], machines["worker21"]
    nodes = server.engine.swarm_nodes()
    [node] = [each for each in nodes if each.name == "worker21"]

    def reference_on(machine):
        return DrainClient(machine.spec, machine.host, "worker21").swarm_reference()

    assert (reference_on(server), reference_on(worker)) == ("worker21", node.id)
    former = replace(node, id="former", state="down")
    monkeypatch.setattr(server.engine, "swarm_nodes", lambda: (former, *nodes))
    assert reference_on(server) == node.id

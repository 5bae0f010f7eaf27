"""Nodes are drained, rebooted and updated, and the client loses no request."""

from __future__ import annotations

from nodeagent.core import paths
from tests.lab.clusters import cluster
from tests.lab.observers import traffic
from tests.lab.observers.updates import wait_due, wait_updated
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab
from tests.lab.scenarios import backups
from tests.lab.scenarios.drains import Serving, no_request_lost
from tests.lab.standins import repositories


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


def test_a_reboot_of_the_leader_loses_no_request(serving: Serving) -> None:
    leader = serving.leader()
    serving.bring_tasks_to(leader)
    node_id = cluster.swarm(leader)["NodeID"]
    leader.sh("systemctl daemon-reload")  # as many packages do; it reads transient units anew, too
    with no_request_lost(serving):
        leader.reboot(timeout_s=150)
    assert cluster.swarm(leader)["NodeID"] == node_id


def test_a_worker_is_rebooted_for_a_new_kernel(lab: Lab, serving: Serving) -> None:
    """The lab's kernel is a stand-in: an empty package with such a name."""
    worker = serving.site["worker1"]
    serving.bring_tasks_to(worker)
    repositories.publish(lab, serving.site.directory, repositories.SECURITY, "2")
    wait_due(serving.server(), [worker], repositories.KERNEL)
    boot = worker.read(str(paths.BOOT_ID))
    with no_request_lost(serving):
        worker.run("nodeagent", "update", "--now", timeout_s=120)
        wait_updated([worker], "2")
    assert worker.read(str(paths.BOOT_ID)) != boot


def test_with_balance_an_empty_node_gets_a_task(serving: Serving) -> None:
    server, worker = serving.server(), serving.site["worker1"]
    server.sh("nodeagent drain worker1; nodeagent drain --back worker1", timeout_s=180)
    spec = traffic.inspect(server, "four")["Spec"]

    def has_a_task() -> bool | Waiting:
        nodes = traffic.tasks(server, "four").values()
        state = traffic.inspect(server, "four").get("UpdateStatus", {}).get("State")
        return (worker.name in nodes and state == "completed") or Waiting([nodes, state])

    waits = {
        "agent.features.drain.moves.NODE_CHANGE_DELAY_S": 2,
        "agent.features.drain.moves.MIN_MOVE_INTERVAL_S": 2,
    }
    with cluster.shorter_waits([server], waits), no_request_lost(serving):
        cluster.edit_spec(server, balance=True)
        wait_until(has_a_task, 180, "the tasks to be spread")
        cluster.edit_spec(server, balance=None)
    assert traffic.written(traffic.inspect(server, "four")["Spec"]) == traffic.written(spec)


def test_a_worker_gets_those_of_its_labels_that_the_servers_allow(serving: Serving) -> None:
    server, worker = serving.server(), serving.site["worker1"]
    for machine in serving.site.servers:
        cluster.edit_spec(machine, worker_labels=["disk"])
    cluster.edit_spec(worker, labels={"disk": "ssd", "vault": "open"})
    backups.wait_said(worker, "nodeagent status", "vault=open is not among the servers'")
    labels = backups.labels(server)["worker1"]
    assert (labels["disk"], "vault" in labels) == ("ssd", False)
    cluster.edit_spec(worker, labels=None)

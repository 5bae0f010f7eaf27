"""Nodes are drained, shut down and taken away, and no client notices.

Three servers and a worker have the services; a fifth machine has the client, and stays.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from nodeagent.core import paths
from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers import traffic
from tests.lab.observers.updates import wait_due, wait_stopped, wait_updated
from tests.lab.rig import metadata
from tests.lab.rig.host import wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios.drains import Serving, come_back, no_request_lost
from tests.lab.standins import repositories

FOUR = {
    "server-d1": "10.10.7.11",
    "server-d2": "10.10.7.12",
    "server-d3": "10.10.7.13",
    "worker-d1": "10.10.7.21",
}
REPLICAS = {"one": 1, "five": 5}
CLIENT = {"worker-asks": "10.10.7.30"}


@pytest.fixture(scope="module")
def serving(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serving]:
    directory = tmp_path_factory.mktemp("owner")
    metadata.serve(lab)
    url = repositories.publish(lab, directory, repositories.SECURITY, "1")
    keys: dict[str, Any] = {"updates": {"window": "never"}, "backups": {"every": "never"}}
    with owners_machines.site(lab, directory, machine="disposable", **keys) as site:
        site.user_data(FOUR)
        machines = site.make(FOUR)
        for machine in machines:
            repositories.use(machine, directory, url)
            metadata.give_notice(machine, None)
        site.keys.pop("updates")
        site.keys.pop("machine")
        site.user_data(FOUR)
        site.boot([*machines, *site.make(CLIENT)])
        cluster.wait_ready(site.machines.values(), 400)
        made = Serving(site, REPLICAS)
        made.begin()
        yield made


def take_away(serving: Serving, machine: Machine) -> None:
    """A worker gets a provider's notice, and then loses its power. A server is made to leave."""
    if machine.name.startswith("server"):
        print(machine.sh("nodeagent leave", timeout_s=300))
        machine.kill()
        machine.boot()
        machine.wait_booted()
        machine.sh("systemctl enable --now --quiet nodeagent")
        return
    metadata.give_notice(machine, "terminate")
    wait_until(lambda: not machine.sh("docker ps -q"), 120, "its tasks to end within the notice")
    machine.kill()
    metadata.give_notice(machine, None)
    come_back(serving, machine)


def test_a_plain_drain_loses_requests(serving: Serving) -> None:
    server = serving.server()
    [node] = traffic.tasks(server, "one").values()
    with traffic.counting(serving.client) as answers:
        server.sh(f"docker node update --availability=drain {node}")
        wait_until(lambda: {*traffic.tasks(server, "one").values()} - {node}, 120, "a new task")
    server.sh(f"docker node update --availability=active {node}")
    serving.settle()
    print("a plain drain:", answers)
    assert any(line.startswith("one") for line in answers.failed)


def test_a_reboot_of_the_leader_loses_no_request(serving: Serving) -> None:
    leader = serving.leader()
    serving.bring_tasks_to(leader)
    node_id = cluster.swarm(leader)["NodeID"]
    leader.sh("systemctl daemon-reload")  # as many packages do; it reads transient units again, too
    with no_request_lost(serving):
        leader.reboot(timeout_s=150)
    assert cluster.swarm(leader)["NodeID"] == node_id


def test_no_request_is_lost_when_a_worker_is_shut_down(serving: Serving) -> None:
    worker = serving.site["worker-d1"]
    with no_request_lost(serving):
        serving.bring_tasks_to(worker)
        worker.power_off(timeout_s=150)
        come_back(serving, worker)
        serving.settle()


def test_no_request_is_lost_when_the_leader_and_a_worker_are_taken_away(serving: Serving) -> None:
    """A server that does not lead has less to give up."""
    with no_request_lost(serving):
        for machine in (serving.leader(), serving.site["worker-d1"]):
            serving.bring_tasks_to(machine)
            take_away(serving, machine)
            serving.settle()


def test_no_request_is_lost_when_all_nodes_get_a_new_kernel(lab: Lab, serving: Serving) -> None:
    """The lab's kernel is a stand-in: an empty package with such a name."""
    repositories.publish(lab, serving.site.directory, repositories.SECURITY, "1.2")
    wait_due(serving.server(), serving.nodes, repositories.KERNEL)
    boots = {machine.read(str(paths.BOOT_ID)) for machine in serving.nodes}
    with no_request_lost(serving):
        serving.server().run("nodeagent", "update", "--now")
        wait_updated(serving.nodes, "1.2")
    assert boots.isdisjoint(machine.read(str(paths.BOOT_ID)) for machine in serving.nodes)


def test_services_whose_new_tasks_never_get_healthy_keep_their_old_ones(
    lab: Lab, serving: Serving
) -> None:
    server, first = serving.server(), serving.site["worker-d1"]  # which is drained first
    serving.bring_tasks_to(first)
    tasks = {name: traffic.tasks(server, name) for name in REPLICAS}
    specs = {name: traffic.inspect(server, name)["Spec"] for name in REPLICAS}
    cluster.on_all(serving.nodes, "touch /srv/one /srv/five")
    repositories.publish(lab, serving.site.directory, repositories.SECURITY, "1.5")
    wait_due(server, serving.nodes, repositories.KERNEL)
    with traffic.counting(serving.client) as answers:
        server.run("nodeagent", "update", "--now")
        wait_stopped(serving.nodes, "worker-d1: ")
        serving.settle()
        message = cluster.status(server)["sentence"]
        print(message)
        assert "cannot move: its new task fails" in message
        command = message.partition("(on a server: ")[2].partition(")")[0]
        assert "unhealthy" in server.sh(command)
        # Here they are given up while they are still starting.
        said = first.run("nodeagent", "drain", "--timeout=4", check=False, timeout_s=120)
        print(said.stdout)
        assert (said.returncode, "is not running after 4 s" in said.stdout) == (3, True)
        said = first.run("nodeagent", "leave", check=False, timeout_s=120)
        print(said.stdout)
        assert (said.returncode, "nodeagent drain --force" in said.stdout) == (3, True)
        serving.settle()
    assert not answers.failed, answers.failed
    for name in REPLICAS:
        assert traffic.tasks(server, name) == tasks[name]
        assert traffic.inspect(server, name)["Spec"] == specs[name]
    assert json.loads(first.read(str(paths.UPDATES)))["due"], "it was not updated"

    print(first.sh("nodeagent drain --force", timeout_s=120))
    assert not first.sh("docker ps -q")
    cluster.on_all(serving.nodes, "rm /srv/one /srv/five")
    first.sh("nodeagent drain --back", timeout_s=60)
    serving.settle()


def test_a_task_that_may_not_run_twice_or_elsewhere_ends_with_the_drain(serving: Serving) -> None:
    server = serving.server()
    traffic.create(server, "alone", options="")
    [(task, node)] = traffic.tasks(server, "alone").items()
    traffic.create(server, "pinned", f"{traffic.START_FIRST} --constraint=node.hostname=={node}")
    version = traffic.inspect(server, "alone")["Version"]
    said = server.sh(f"nodeagent drain {node}", timeout_s=180)
    assert "pinned was not moved first: no other node suits it" in " ".join(said.split())
    traffic.wait_running(server, {"alone": 1, "pinned": 0})
    [new_task] = traffic.tasks(server, "alone")
    assert new_task != task
    assert traffic.inspect(server, "alone")["Version"] == version, "it was left to the Swarm"
    server.sh(f"nodeagent drain --back {node}", timeout_s=60)
    traffic.wait_running(server, {"pinned": 1})
    server.sh("docker service rm alone pinned")
    serving.settle()

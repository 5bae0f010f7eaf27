"""A database with a volume and no constraint stays with its data, whatever the agent does."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from nodeagent.core import paths
from nodeagent.core.errors import Exit
from tests.lab.clusters import cluster, owners_machines
from tests.lab.observers import diagnosis, traffic
from tests.lab.observers.updates import update_slot, version, wait_due, wait_slot_released
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.standins import repositories
from tests.lab.standins.repositories import LIBRARY

pytestmark = pytest.mark.in_order

STACK = f"""
version: "3.8"
services:
  db:
    image: {cluster.BOX_IMAGE}
    command: sleep 99999
    stop_grace_period: 0s
    volumes: [data:/data]
    deploy:
      endpoint_mode: dnsrr
      %s
volumes:
  data:
"""
DEPLOY = "docker stack deploy --resolve-image never -c /root/stack.yaml shop"
PIN = "node.labels.nodeagent.data.shop_data==true"
IN_DB = "docker exec $(docker ps -q --filter name=shop_db)"
ALWAYS = {"window": "00:00-00:00", "packages": ["security"], "reboot": "never"}


@pytest.fixture(scope="module")
def pair(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Machine]]:
    """A server, and a worker with the database; their sources have a security update."""
    directory = tmp_path_factory.mktemp("owner")
    url = repositories.publish(lab, directory, repositories.SECURITY, "2", name=LIBRARY)
    with owners_machines.site(lab, directory, backups={"every": "never"}) as site:
        site.user_data(cluster.PAIR)
        for machine in site.make(cluster.PAIR):
            repositories.use(machine, directory, url, name=LIBRARY)
        site.boot(site.all)
        cluster.wait_ready(site.all)
        server, worker = site.all
        server.sh(f"docker node update --availability pause {server.name}")
        deploy(server, "")
        server.sh(f"docker node update --availability active {server.name}")
        worker.sh(f"{IN_DB} sh -c 'echo rows >/data/table'")
        yield site.all


def deploy(server: Machine, placement: str) -> None:
    server.write("/root/stack.yaml", STACK % placement)
    server.sh(DEPLOY)
    traffic.wait_running(server, {"shop_db": 1})


def wait_code(machine: Machine, step: str, code: str) -> None:
    def has_it() -> bool | Waiting:
        result = cluster.status(machine)["steps"][step]
        return result["code"] == code or Waiting(result)

    wait_until(has_it, 120, f"the step {step} to have the code {code!r}")


def assert_has_its_data(server: Machine, worker: Machine) -> None:
    traffic.wait_running(server, {"shop_db": 1})
    assert worker.sh(f"{IN_DB} cat /data/table") == "rows"
    assert "shop_data" not in server.sh("docker volume ls -q")


def test_diagnose_warns_of_local_data_before_anything_has_happened(pair: list[Machine]) -> None:
    for machine in pair:
        finding = diagnosis.finding_with(machine, "swarm.data", "shop_db has data on worker1", PIN)
        assert f"{PIN} --replicas-max-per-node=1 shop_db" in finding["fix"][0]
    print(pair[0].sh("nodeagent diagnose", check=False))


@pytest.mark.parametrize("verb", ["drain", "leave"])
def test_local_data_stops_a_command_before_its_first_change(pair: list[Machine], verb: str) -> None:
    server, worker = pair
    refused = worker.run("nodeagent", verb, check=False, timeout_s=120)
    print(refused.stdout)
    assert refused.returncode == Exit.BLOCKED
    assert f"-add {PIN} --replicas-max-per-node=1 shop_db" in " ".join(refused.stdout.split())
    assert verb == "leave" or "nodeagent move demo shop_db server1" in refused.stdout
    assert "keep new tasks off" not in server.journal("nodeagent")
    assert "worker1/drain" not in server.sh(
        "nodeagent consul kv get -keys nodeagent/demo/nodes/worker1/"
    )
    assert_has_its_data(server, worker)


def test_an_update_and_a_restart_wait_until_the_advice_is_followed(pair: list[Machine]) -> None:
    server, worker = pair
    worker.sh(f"mkdir -p {paths.METRICS.parent}; systemctl restart nodeagent")
    for machine in pair:
        cluster.edit_spec(machine, updates=ALWAYS)
    wait_due(server, pair, LIBRARY)
    wait_code(worker, "updates", "local-data")
    cluster.edit_spec(worker, engine={"log": {"max_size": "50m"}})
    wait_code(worker, "restart", "local-data")
    print(worker.sh("nodeagent status; nodeagent diagnose", check=False))
    gauge = 'nodeagent_postponed{step="restart",reason="local-data"} 1'
    wait_until(lambda: gauge in worker.read(str(paths.METRICS)), 60, "the metric")
    refused = server.run("nodeagent", "update", "--now", check=False)
    print(refused.stderr)
    assert refused.returncode == Exit.BLOCKED
    assert (update_slot(server)["number"], version(worker, LIBRARY)) == (0, "1")

    command, placement, _move = re.findall(r"(?m)^  (.*)$", refused.stderr)
    server.sh(command)
    wait_slot_released(server, 0)
    cluster.wait_ready(pair)
    assert version(worker, LIBRARY) == "2"
    assert "drain worker1" in server.journal("nodeagent")
    assert_has_its_data(server, worker)
    deploy(server, placement)
    assert worker.run("nodeagent", "drain", check=False, timeout_s=120).returncode == Exit.OK
    worker.sh("nodeagent drain --back", timeout_s=120)
    assert_has_its_data(server, worker)


def test_a_forced_drain_goes_on_regardless_of_local_data(pair: list[Machine]) -> None:
    server, _ = pair
    deploy(server, "")
    refused = server.run("nodeagent", "drain", "worker1", check=False, timeout_s=120)
    server.sh(refused.stdout.rpartition("regardless: sudo ")[2], timeout_s=120)
    wait_until(lambda: "shop_data" in server.sh("docker volume ls -q"), 60, "an empty volume")

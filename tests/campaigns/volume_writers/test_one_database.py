"""What can happen to one database that a client writes to. Each step needs the last."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import shop, volumes
from tests.lab.scenarios.shop import ANY_SERVICE
from tests.lab.standins import docker_client
from tests.lab.standins.terminal import type_in_terminal

pytestmark = pytest.mark.in_order

MOUNT = "-v shop_database:/var/lib/postgresql/data"
COMPOSE = (
    "docker run --detach --name shop-db-1 --restart always --network none "
    f"--label com.docker.compose.project=shop {MOUNT} postgres:17"
)
#: Mounts the volume for writing, without harming the database.
SLEEPER = f"--stop-signal KILL --mount src=shop_database,dst=/data {cluster.BOX_IMAGE} sleep 1d"
SLOW = f"""\
services:
  job:
    image: {cluster.BOX_IMAGE}
    command: sh -c 'until test -e /host/go; do sleep 1; done'
    volumes: ["/run:/host:ro"]
    deploy: {{mode: replicated-job, endpoint_mode: dnsrr}}
"""


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    with volumes.owner(lab, tmp_path_factory.mktemp("laptop")) as made:
        docker_client.install(made.laptop.home / "bin")
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        assert "will be on worker1" in made.laptop.must(shop.write(made))
        yield made


def data_faults(owner):
    said, _, exit_code = owner.laptop.type("nodeagent status demo --json").rpartition("exit ")
    faults = json.loads(said)["data_faults"]
    assert exit_code == ("3" if faults else "0"), said
    return faults


def wait_no_fault(owner):
    wait_until(lambda: data_faults(owner) == [], 90, "no fault of the data", pause_s=1)


def reported(owner, kind):
    """Return the first finding of `diagnose`, once `status` and the heartbeat have the fault."""

    def fault():
        found = data_faults(owner)
        return found[0] if [each["kind"] for each in found or ()] == [kind] else Waiting(found)

    sentence = wait_until(fault, 90, f"status to list a fault {kind}", pause_s=1)["sentence"]
    assert advice.heartbeat_problem(owner["server1"]) == sentence
    for command in ("status", "diagnose"):
        screen = type_in_terminal(owner.laptop, f"nodeagent {command} demo", "")
        print(*screen.lines, sep="\n")
        assert sentence in " ".join(" ".join(screen.lines).split())
        assert screen.broken_lines == []
    said = owner.laptop.type("nodeagent diagnose demo --json").rpartition("exit ")[0]
    first = json.loads(said)["findings"][0]
    assert first["cause"] == sentence
    return first


def wait_stopped(node):
    wait_until(lambda: not node.sh("docker ps -qf name=shop_"), 60, "the database to stop")


def test_a1_a_rename_is_refused_and_then_takes_one_command(owner):
    screen = type_in_terminal(owner.laptop, f"{shop.write(owner, 'postgres')} --plan", "")
    print(*screen.lines, sep="\n")
    assert (screen.exit_code, screen.broken_lines) == (3, [])
    shop.rename_under_a_client(owner, owner["worker1"], "postgres")
    shop.rename_under_a_client(owner, owner["worker1"], "db")


def test_a2_a_staging_copy_does_not_start_on_productions_volume(owner):
    server, worker = owner["server1"], owner["worker1"]
    with volumes.writing([worker], ANY_SERVICE) as writes:
        for volume in ("name: shop_database", "name: shop_database, external: true"):
            said = owner.laptop.type(shop.write(owner, stack="staging", volume=volume))
            assert "give it a volume with another name" in said
            assert said.endswith("exit 3")
        assert server.sh("docker service ls -qf name=staging; docker secret ls -qf name=st") == ""
        owner.laptop.must(shop.write(owner, stack="staging", volume="name: staging_database"))
    assert writes.rows <= volumes.written_rows(worker, ANY_SERVICE)


def test_deployments_wait_for_their_own_stack_and_for_no_other(owner):
    (owner.laptop.home / "slow.yaml").write_text(SLOW)
    server, deploy = owner["server1"], "nodeagent deploy demo slow.yaml --name slow"
    with ThreadPoolExecutor() as pool:
        first = pool.submit(owner.laptop.must, deploy)
        wait_until(lambda: server.sh("docker service ls -qf name=slow"), 60, "the job")
        assert "Waiting" not in owner.laptop.must(shop.write(owner))
        said = owner.laptop.type(f"{deploy} --timeout 70")  # longer than an unrenewed lock lasts
        assert "Waiting, because `deploy slow` (" in said
        assert said.endswith("exit 6")
        cluster.on_all(list(owner.machines.values()), "touch /run/go")
        first.result()
    server.sh("docker stack rm slow")


def test_a2_a_stack_takes_over_from_a_plain_container_only_once_that_has_stopped(owner):
    worker = owner["worker1"]
    rows = volumes.written_rows(worker, ANY_SERVICE)
    owner["server1"].sh("docker stack rm shop")
    wait_stopped(worker)
    worker.sh(COMPOSE)
    insert = "docker exec shop-db-1 psql -qU app -c \"INSERT INTO written VALUES ('compose')\""
    wait_until(lambda: worker.sh(f"{insert} && echo done", check=False), 60, "a row")
    owner.refused(shop.write(owner))
    worker.sh("docker stop shop-db-1")  # `always` would start it again at the next boot
    for command in owner.refused(shop.write(owner)):
        owner.laptop.must(command)
    owner.laptop.must(shop.write(owner))
    assert volumes.written_rows(worker, ANY_SERVICE) == {*rows, "compose"}
    worker.sh("docker rm shop-db-1")


def test_a3_the_swarm_keeps_a_second_task_pending(owner):
    server, worker = owner["server1"], owner["worker1"]
    task = volumes.container(worker, "shop_db")
    with volumes.writing([worker], ANY_SERVICE) as writes:
        server.sh("docker service scale --detach shop_db=2")
        volumes.follow_fix(owner, server, advice.only_finding(server, "shop_db", "shop_database"))
        wait_until(lambda: not advice.findings(server, "shop_db"), 60, "no finding", pause_s=1)
    assert worker.sh("docker ps -qf name=shop_") == task
    assert writes.rows <= volumes.written_rows(worker, ANY_SERVICE)


@pytest.mark.parametrize("writer", ["container", "service"])
def test_a_second_writer_from_dockers_client_is_reported(owner, writer):
    server, worker = owner["server1"], owner["worker1"]
    if writer == "container":
        worker.sh(f"docker run --detach --name by-hand --network none {SLEEPER}")
    else:
        server.sh(f"{volumes.CREATE} --name by-hand --constraint node.role==worker {SLEEPER}")
    finding = reported(owner, "two-writers")
    assert "can destroy data" in owner.laptop.must(shop.write(owner))
    volumes.follow_fix(owner, server, finding)
    wait_no_fault(owner)
    assert volumes.written_rows(worker, ANY_SERVICE)
    (worker if writer == "container" else server).sh(f"docker {writer} rm by-hand")


def test_a_copy_of_dockers_data_directory_is_not_a_loss(owner):
    worker = owner["worker1"]
    owner.laptop.must("nodeagent backup demo --now")
    rows = volumes.written_rows(worker, ANY_SERVICE)
    # As in docs/settings.md, but back to the same path: the lab has no other disk for Docker.
    worker.sh(
        "nodeagent pause; systemctl stop docker.socket docker; cd /var/lib/docker; "
        "mv volumes old; cp -a old volumes; rm -r old; systemctl start docker; nodeagent resume",
        timeout_s=180,
    )
    assert volumes.written_rows(worker, ANY_SERVICE) == rows
    owner.laptop.must("nodeagent status demo --wait; nodeagent backup demo --now")
    assert data_faults(owner) == []
    owner.laptop.must("nodeagent restore demo shop_db --plan")


def delete_and_start_again(owner):
    server, worker = owner["server1"], owner["worker1"]
    server.sh("docker service scale --detach shop_db=0")
    remove = "docker container prune --force; docker volume rm shop_database"
    wait_until(lambda: "shop_database" in worker.sh(remove, check=False), 60, "its removal")
    assert len(owner.refused(shop.write(owner))) == 2
    server.sh("docker service scale --detach shop_db=1")
    assert volumes.query(worker, "SELECT to_regclass('written')", "shop_db") == ""
    wait_until(lambda: "created again" in str(data_faults(owner)), 90, "the node's next report")
    return reported(owner, "deleted")


def test_a4_a_deleted_volume_is_lost_until_it_is_restored(owner):
    worker = owner["worker1"]
    rows = volumes.written_rows(worker, ANY_SERVICE)
    finding = delete_and_start_again(owner)
    owner.laptop.must("nodeagent backup demo --now")  # of the empty database
    volumes.follow_fix(owner, owner["server1"], finding)
    assert volumes.written_rows(worker, ANY_SERVICE) == rows
    assert data_faults(owner) == []
    owner.laptop.must(shop.write(owner))


def test_a5_remove_keeps_the_volume_of_a_removed_stack(owner):
    server, worker = owner["server1"], owner["worker1"]
    rows = volumes.written_rows(worker, ANY_SERVICE)
    server.sh("docker stack rm shop")
    wait_stopped(worker)
    [move] = owner.refused("nodeagent remove demo worker1 --yes")
    owner.laptop.must(move)
    owner.laptop.must("nodeagent remove demo worker1 --plan")
    assert "new volume" not in owner.laptop.must(shop.write(owner))
    assert volumes.written_rows(server, ANY_SERVICE) == rows
    owner.laptop.must("nodeagent move demo shop_db worker1")


def test_a4_a_deleted_volume_can_be_given_up(owner):
    volumes.wait_released(owner["server1"])
    finding = delete_and_start_again(owner)
    owner.laptop.must(finding["evidence"][-1].partition(": ")[2])
    owner.laptop.must(shop.write(owner))
    assert data_faults(owner) == []


def test_removing_a_stack_with_its_volume_and_deploying_it_at_once_is_not_a_loss(owner):
    server, worker = owner["server1"], owner["worker1"]
    server.sh("docker stack rm shop")
    remove = "docker container prune --force; docker volume rm shop_database"
    wait_until(lambda: "shop_database" in worker.sh(remove, check=False), 60, "its removal")
    wait_until(lambda: not server.sh("docker network ls -qf name=shop_"), 60, "its network to go")
    owner.laptop.must(shop.write(owner))
    owner.laptop.must(shop.write(owner))
    assert data_faults(owner) == []


def test_undeploy_changes_nothing_until_a_stray_copy_is_removed(owner):
    server, undeploy = owner["server1"], "nodeagent undeploy demo shop --volumes --yes"
    server.sh("docker container prune --force; docker volume rm shop_database")  # a move blocked it
    server.sh(f"docker run --rm {MOUNT} {cluster.BOX_IMAGE} touch /var/lib/postgresql/data/row")
    [removal] = owner.refused(undeploy)
    assert server.sh("docker service ls -qf name=shop_db")
    owner.laptop.must(f"{removal} && {undeploy}")
    for machine in owner.machines.values():
        assert "shop_database" not in machine.sh("docker volume ls")

"""What `diagnose` and `status` say of data at risk, addresses, replaced tasks and a full disk."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator

import pytest

from tests.campaigns.diagnose_services.conftest import NO_BACKUPS
from tests.campaigns.volume_moves import advice
from tests.lab.clusters import cluster
from tests.lab.faults.named import follow_advice
from tests.lab.observers import traffic
from tests.lab.observers.diagnosis import (
    diagnose,
    finding_with,
    paused,
    record_baseline,
    wait_healthy,
)
from tests.lab.rig import images
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import image_disk

ADDRESSES = {"server-d1": "10.10.23.11", "worker-d1": "10.10.23.21"}
TASK = f"{cluster.BOX_IMAGE} sleep 99999"
CREATE = "docker service create -d --no-resolve-image --stop-signal KILL --endpoint-mode dnsrr"
STACK = f"""
version: "3.8"
networks: {{shared: {{external: true}}}}
services:
  db: &task
    image: {cluster.BOX_IMAGE}
    command: sleep 99999
    stop_grace_period: 0s
    networks: [shared]
    deploy: {{endpoint_mode: dnsrr}}
"""
WEB = "web:\n  <<: *task\n  environment: [DB_HOST=%s]\n"


@pytest.fixture(scope="module")
def pair(lab: Lab) -> Iterator[list[Machine]]:
    file = cluster.cluster_file(lab, servers=1, join=[ADDRESSES["server-d1"]], backups=NO_BACKUPS)
    server, worker = cluster.make(lab, file, ADDRESSES)
    image_disk.attach_disk(worker)
    with cluster.ready([server, worker]):
        for machine in (server, worker):
            machine.sh(f"curl -sSf {lab.serve(images.box_archive())} | docker load")
        yield [server, worker]


def wait_in_status(machine: Machine, words: str) -> None:
    def is_there() -> bool | Waiting:
        said = machine.sh("nodeagent status", check=False)
        return words in " ".join(said.split()) or Waiting(said)

    wait_until(is_there, 120, f"status to say {words!r}")


def test_start_first_with_a_volume(pair: list[Machine]) -> None:
    server, _ = pair
    options = "--mount source=rows,target=/data --constraint node.role==worker"
    server.sh(f"{CREATE} --name db {options} --update-order start-first {TASK}")
    traffic.wait_running(server, {"db": 1})
    warning = "two tasks of service db can write to volume rows"
    finding_with(server, "swarm.data", warning)
    wait_in_status(server, warning)
    task = server.sh("docker service ps -q db")
    follow_advice(server, "swarm.data")
    wait_healthy(server, 60)
    assert server.sh("docker service ps -q db") == task
    server.sh("docker service rm db")


def test_a_name_of_two_stacks(pair: list[Machine]) -> None:
    server, _ = pair

    def deploy(stack: str, services: str = "") -> None:
        server.write("/root/stack.yaml", STACK + textwrap.indent(services, "  "))
        server.sh(f"docker stack deploy --resolve-image never -c /root/stack.yaml {stack}")

    server.sh("docker network create --driver overlay shared")
    deploy("blog")
    deploy("shop", WEB % "db")
    finding_with(server, "swarm.data", "shop_web uses the name db of blog_db and shop_db")
    deploy("shop", WEB % "shop_db")
    wait_healthy(server, 90)
    server.sh("docker stack rm blog shop")


def test_an_address_in_another_network(pair: list[Machine]) -> None:
    server, _ = pair
    for network in ("front", "back"):
        server.sh(f"docker network create --driver overlay {network}")
    server.sh(f"{CREATE} --name api --network front --network back {cluster.BOX_IMAGE} httpd -f")
    traffic.wait_running(server, {"api": 1})
    task = json.loads(server.sh("docker inspect $(docker service ps -q api)"))[0]
    [address] = [
        each["Addresses"][0].partition("/")[0]
        for each in task["NetworksAttachments"]
        if each["Network"]["Spec"]["Name"] == "back"
    ]
    failure = f"echo dial tcp {address}:80: i/o timeout"
    loop = f"sh -c 'while sleep 1; do nc -w 1 {address} 80 || {failure}; done'"
    options = "--name proxy --network front --constraint node.role==manager"
    server.sh(f"{CREATE} {options} {cluster.BOX_IMAGE} {loop}")
    finding_with(server, "use.connections", f"{address}:80, the address of service api in back")
    server.sh("docker service update -d --network-add back proxy")
    wait_healthy(server, 150)
    server.sh("docker service rm proxy api")


def test_the_node_of_a_peer_says_what_listens_there(pair: list[Machine]) -> None:
    server, worker = pair
    server.sh("docker network create --driver overlay shop")
    on = "--network shop --constraint node.role=="
    server.sh(f"{CREATE} --name db {on}worker {cluster.BOX_IMAGE} httpd -fp 127.0.0.1:5432")
    traffic.wait_running(server, {"db": 1})
    failure = "echo dial tcp db:5432: connect: connection refused"
    loop = f"sh -c 'while sleep 1; do nc -w 1 db 5432 || {failure}; done'"
    server.sh(f"{CREATE} --name app {on}manager {cluster.BOX_IMAGE} {loop}")
    finding = finding_with(server, "use.connections", "refuses connections to port 5432")
    [look] = finding["look"]
    said = server.sh(look, check=False, timeout_s=120)
    print(said)
    assert f"{worker.name} reports that db listens on 127.0.0.1:5432" in " ".join(said.split())
    server.sh("docker service rm app db")


def test_two_replicas_on_one_volume(pair: list[Machine]) -> None:
    server, _ = pair
    options = "--mount source=queue,target=/data --constraint node.role==worker --replicas 2"
    server.sh(f"{CREATE} --name queue {options} {TASK}")
    finding_with(server, "swarm.locations", "two tasks of service queue write to queue")
    [risk] = diagnose(server, "--only=swarm.data")[1]["checks"]
    assert "can write to volume queue" in risk["cause"]
    assert "keep it to one replica" in risk["evidence"][0]
    server.sh("docker service scale -d queue=1")
    wait_healthy(server, 60)
    server.sh("docker service rm queue")


def test_a_lost_address_is_one_finding(pair: list[Machine]) -> None:
    _, worker = pair
    record_baseline(worker)
    worker.sh(f"ip address delete {worker.address}/16 dev host0")
    try:
        finding_with(worker, "host.net.address", "has lost its cluster address")
        said = worker.sh("nodeagent diagnose", check=False, timeout_s=60)
        assert len(re.findall(r"(?m)^(?:BROKEN|WARN)", said)) == 1
    finally:
        worker.sh(f"ip address replace {worker.address}/16 dev host0")


def test_the_port_of_a_removed_service_is_no_evidence_against_docker(pair: list[Machine]) -> None:
    server, _ = pair
    publish = "--publish mode=host,published=8080,target=80 --constraint node.role==manager"
    server.sh(f"{CREATE} --name old {publish} {cluster.BOX_IMAGE} httpd -f")
    traffic.wait_running(server, {"old": 1})
    record_baseline(server)
    server.sh("docker service rm old")
    volumes = "/var/lib/docker/volumes"
    with paused(server):
        server.sh(f"systemctl stop docker; mv {volumes} /root; touch {volumes}", timeout_s=90)
        server.sh("systemctl start docker", check=False, timeout_s=90)
        try:
            finding = finding_with(
                server, "unit.docker", "not a directory", "once that is corrected"
            )
        finally:
            server.sh(f"rm {volumes}; mv /root/volumes {volumes}")
        assert (finding["fix"], "8080" in str(finding["evidence"])) == ([], False)
        [start] = re.findall(r"once that is corrected: (.*)", "\n".join(finding["evidence"]))
        server.sh(start, timeout_s=90)
    wait_healthy(server, 120)


def test_a_worker_that_was_cut_off(pair: list[Machine]) -> None:
    server, worker = pair
    server.sh(f"docker node update --availability pause {server.name}")
    server.sh(f"{CREATE} --name web {TASK}")
    server.sh(f"{CREATE} --name notes --mount source=notes,target=/data {TASK}")
    traffic.wait_running(server, {"web": 1, "notes": 1})
    server.sh(f"docker node update --availability active {server.name}")
    advice.wait_recorded(server, "notes", worker.name)
    worker.cut()
    try:
        listing = "docker ps -q --filter name=^web --filter name=^notes"
        wait_until(lambda: len(server.sh(listing).split()) == 2, 120, "the tasks to move")
    finally:
        worker.heal()
    wait_in_status(server, f"stray copy of notes on {server.name}; its data is on {worker.name}")
    server.sh("docker service rm notes")
    wait_healthy(server, 120)
    wait_healthy(server, 60, "web")
    said = server.sh("nodeagent diagnose web", timeout_s=90)
    print(said)
    assert f"replaced 1 whose node was down or drained: {worker.name}" in " ".join(said.split())
    said = server.sh("nodeagent diagnose", timeout_s=90)
    assert f"1 task whose node was down or drained: {worker.name}" in " ".join(said.split())
    server.sh("docker service rm web")


def test_a_disk_that_is_full_of_unused_images(pair: list[Machine]) -> None:
    _, worker = pair
    filler = f"{image_disk.MOUNT_POINT}/filler"
    worker.sh("head -c 200m /dev/zero >/var/log/big; tar -cf - /var/log/big | docker import - old")
    free = int(worker.sh(f"df -B1 --output=avail {image_disk.MOUNT_POINT} | tail -1"))
    worker.sh(f"fallocate --length {free - 10 * image_disk.MB} {filler}")
    try:
        finding = finding_with(
            worker, "host.disk.space", "is full", "images that no container uses"
        )
        assert not any("/var/log/big" in line for line in finding["evidence"])
        wait_in_status(worker, "is full; see nodeagent diagnose")
    finally:
        worker.sh(f"rm {filler}")

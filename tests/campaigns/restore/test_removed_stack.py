"""A stack with a job, a finished service and a volume that it no longer mounts is restored."""

from __future__ import annotations

import json

import pytest

from tests.lab.clusters import cluster
from tests.lab.rig.host import Waiting, wait_until
from tests.lab.scenarios import volumes

pytestmark = pytest.mark.in_order

STACK = """\
name: shop
x-common: &common
  image: {image}
  stop_signal: SIGKILL
  deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.role==worker]}}}}
services:
  db:
    <<: *common
    command: sh -c 'echo kept >/old/note; sleep 1d'
    volumes: [{mounts}]
  migrate:
    <<: *common
    command: sh -c 'echo migrate >>/data/runs; echo done >/reports/last'
    volumes: [db:/data, reports:/reports]
  seed:
    <<: *common
    restart: "no"
    command: sh -c 'echo seed >>/data/runs'
    volumes: [db:/data]
  web:
    <<: *common
    command: sleep 1d
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
volumes: {{db: , old: , reports: }}
"""


def deploy(owner, mounts, *options):
    text = STACK.format(image=cluster.BOX_IMAGE, mounts=mounts)
    (owner.laptop.home / "shop.yaml").write_text(text)
    owner.laptop.must(" ".join(["nodeagent deploy demo shop.yaml", *options]))


def read(owner, volume, file):
    return owner["worker1"].read(f"/var/lib/docker/volumes/shop_{volume}/_data/{file}")


def result_of(owner, service):
    [entry] = json.loads(owner["server1"].sh(f"docker service inspect {service}"))
    assert not owner["server1"].sh(f"docker service ps --quiet {service}")
    return json.loads(entry["Spec"]["Labels"]["nodeagent.job-result"])


@pytest.fixture(scope="module")
def owner(owner):
    deploy(owner, "db:/data, old:/old")
    owner.laptop.must("nodeagent backup demo --now")
    deploy(owner, "db:/data", "--switch-data db")
    return owner


def test_the_printed_commands_restore_every_volume_and_run_no_job(owner):
    runs = read(owner, "db", "runs")
    users = {each["name"]: each["services"] for each in owner.listed()["volumes"]}
    assert (users["shop_old"], users["shop_reports"]) == ([], ["shop_migrate"])

    commands = volumes.commands_in(
        owner.laptop.must("nodeagent undeploy demo shop --volumes --yes")
    )
    assert commands == ["nodeagent restore demo shop", "nodeagent restore demo volume/shop_old"]
    for command in commands:
        owner.laptop.must(command)
    assert read(owner, "db", "runs") == runs
    assert read(owner, "old", "note").split() == ["kept"]
    assert read(owner, "reports", "last").split() == ["done"]
    for name in ("shop_migrate", "shop_seed"):
        assert not result_of(owner, name).get("error")


def test_what_had_finished_but_was_not_retired_does_not_run_again(owner):
    server, create = owner["server1"], "docker service create --quiet --no-resolve-image"
    server.sh(f"{volumes.CREATE} --name once --restart-condition none {cluster.BOX_IMAGE} true")
    server.sh(f"{create} --name job --mode replicated-job {cluster.BOX_IMAGE} true")
    states = "docker service ps --format {{.CurrentState}} once"
    wait_until(lambda: server.sh(states).startswith("Complete"), 60, "the service to finish")
    owner.laptop.must("nodeagent backup demo --now")
    server.sh("docker service rm once job")
    for name in ("once", "job"):
        owner.laptop.must(f"nodeagent restore demo {name}")
    assert result_of(owner, "once")["completed"] == 1
    assert not server.sh("docker service ps --quiet job")


def test_a_restore_suggests_the_full_name_and_says_that_the_rest_of_the_stack_is_down(owner):
    runs = read(owner, "db", "runs")
    owner["server1"].sh("docker service update --detach --args false shop_web")
    [command] = owner.refused("nodeagent restore demo volume/db")
    assert command == "nodeagent restore demo volume/shop_db"
    said = owner.laptop.must(command)
    assert "Warning: the rest of the stack is not up:\n  shop_web: " in said
    assert read(owner, "db", "runs") == runs


def test_no_volume_is_lost_when_its_node_gets_another_name(owner):
    owner["worker1"].sh("hostnamectl set-hostname worker9")

    def listed():
        found = json.loads(owner["server1"].sh("nodeagent backup --json || :"))["volumes"]
        return found if any(each["node"] == "worker9" for each in found) else Waiting(str(found))

    found = wait_until(listed, 240, "the node to report under its new name")
    assert not any(each["is_lost"] for each in found)

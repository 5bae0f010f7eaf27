"""The last release leaves applications, volumes, bind mounts, releases and backups."""

from __future__ import annotations

import pytest

from tests.campaigns.jobs.counting import ps, running_release
from tests.campaigns.restore import site
from tests.lab.clusters import cluster
from tests.lab.rig import releases
from tests.lab.scenarios import shop, volumes

pytestmark = pytest.mark.in_order

PAGES = f"""\
name: pages
services:
  web:
    image: {cluster.BOX_IMAGE}
    command: httpd -f -h /www
    stop_signal: KILL
    configs: [{{source: index, target: /www/index.html}}]
    deploy: {{replicas: 2, endpoint_mode: dnsrr, placement: {{max_replicas_per_node: 1}}}}
  files:
    image: {cluster.BOX_IMAGE}
    command: sh -c 'echo started >>/bound/log; echo started >>/anonymous/log; exec sleep 1d'
    stop_signal: KILL
    volumes: [/srv/files:/bound, /anonymous]
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.hostname==worker1]}}}}
configs:
  index: {{content: welcome}}
"""
DEPLOY_PAGES = "nodeagent deploy demo pages.yaml"


def query(owner, sql):
    return volumes.query(shop.node_of(owner), sql, "shop_db")


def words(owner):
    return site.rows(shop.node_of(owner), "shop_db")


def containers(owner):
    """When each container of a stack has started, by node."""
    listed = "docker ps -qf label=com.docker.stack.namespace"
    script = f"{listed} | sort | xargs docker inspect -f '{{{{.Name}}}} {{{{.State.StartedAt}}}}'"
    return {name: machine.sh(script) for name, machine in owner.machines.items()}


@pytest.fixture(scope="module")
def owner(lab, tmp_path_factory):
    home = tmp_path_factory.mktemp("laptop")
    with volumes.owner(lab, home, releases.of(releases.LAST)) as made:
        made.rent({"server1": 11, "worker1": 21})
        made.laptop.must("nodeagent bootstrap demo machines.txt --open")
        (home / "pages.yaml").write_text(PAGES)
        made.laptop.must(DEPLOY_PAGES)
        for release in (1, 2):
            made.laptop.must(shop.write(made, release=release))
        query(made, "CREATE TABLE words (word text); INSERT INTO words VALUES ('saved')")
        yield made


@pytest.fixture(scope="module")
def backup_time(owner):
    time = site.back_up(owner)
    site.insert(shop.node_of(owner), "later", "shop_db")
    return time


@pytest.mark.usefixtures("backup_time")
def test_no_service_restarts(owner):
    before, node = containers(owner), shop.node_of(owner)
    owner.upgrade_laptop()
    with volumes.writing([node], "shop_db") as writes:
        owner.laptop.must("nodeagent push demo --upgrade")
    releases.assert_runs(cluster.release(), owner.machines.values())
    assert writes.rows <= volumes.written_rows(node, "shop_db")
    owner.laptop.must("nodeagent status demo --wait")
    assert containers(owner) == before


def test_ps_lists_the_services(owner):
    listed = ps(owner) | ps(owner, "pages")
    assert {key: each["state"] for key, each in listed.items()} == dict.fromkeys(
        ("db", "web", "files"), "up"
    )


def test_deploying_the_same_files_restarts_nothing(owner):
    before = containers(owner)
    owner.laptop.must(f"{shop.write(owner, release=2)} && {DEPLOY_PAGES}")
    assert containers(owner) == before


def test_rollback_returns_to_each_stored_release_and_keeps_the_data(owner):
    for option, release in (("", 1), ("--to 2", 2), ("--to 1", 1)):
        owner.laptop.must(f"nodeagent rollback demo shop {option} --yes")
        assert (running_release(owner, "shop_db"), words(owner)) == (release, "saved later")


def test_a_volume_is_restored(owner, backup_time):
    owner.laptop.must(f"nodeagent restore demo shop_db --at {backup_time}")
    assert words(owner) == "saved"


def test_a_removed_stack_is_restored(owner, backup_time):
    owner.laptop.must("nodeagent undeploy demo pages --yes")
    owner.laptop.must(f"nodeagent restore demo pages --at {backup_time}")
    for machine in owner.machines.values():
        assert volumes.run_in(machine, "pages_web", "wget", "-qO-", "127.0.0.1") == "welcome"
    logs = volumes.run_in(owner["worker1"], "pages_files", "cat", "/bound/log", "/anonymous/log")
    assert logs.split() == ["started"] * 4, "once before the backup, and once now"


def test_a_new_release_is_deployed(owner):
    before = words(owner)
    owner.laptop.must(shop.write(owner, release=3))
    assert (running_release(owner, "shop_db"), words(owner)) == (3, before)

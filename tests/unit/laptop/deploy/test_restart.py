"""What `restart` replaces, leaves alone and refuses."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.laptop.deploy.apply.handover import TimedOut
from nodeagent.laptop.deploy.on_node import SendResult
from nodeagent.laptop.deploy.restart import Restart
from nodeagent.machine.docker.data_on_node import ImageContents
from nodeagent.shared.backups import holds
from tests.unit.expect import Said
from tests.unit.histories.operators import Directory
from tests.unit.laptop.deploy.simulated_swarm import WORKERS, SimulatedSwarm

SHOP = """
services:
  web: {image: web, depends_on: {migrate: {condition: service_completed_successfully}}}
  worker: {image: web, restart: on-failure}
  migrate: {image: web, restart: "no"}
  seed: {image: once, restart: "no"}
  nightly: {image: web, deploy: {restart_policy: {condition: any, delay: 24h}}}
  spare: {image: web, deploy: {replicas: 0}}
  db: {image: db, volumes: [data:/data]}
volumes: {data: {}}
"""
DB = "services: {db: {image: db, %s}}\nvolumes: {data: {}}"


@pytest.fixture(autouse=True)
def _without_logins(monkeypatch):
    monkeypatch.setattr("nodeagent.laptop.deploy.restart.read_logins", lambda *_: {})


@pytest.fixture
def swarm():
    return SimulatedSwarm(*WORKERS)


@pytest.fixture
def shop(swarm):
    swarm.digests = {"web:latest": "sha256:1", "db:latest": "sha256:2"}
    swarm.deploy(SHOP)
    return swarm


def restart(swarm, words, explain=None, method=Restart.run):
    swarm.changes, swarm.runs, swarm.said = [], [], Said()
    command = Restart(
        words=words.split(),
        target=swarm,
        directory=Directory(Path("demo"), Mock()),
        clock=swarm.clock,
        say=swarm.said.append,
        timeout_s=120,
        explain=explain or Mock(return_value=""),
    )
    method(command, swarm.listing)


@pytest.mark.parametrize(
    ("words", "restarted"),
    [("shop", "db web worker"), ("web", "web"), ("shop_db nightly migrate", "db nightly")],
)
def test_only_the_tasks_change_and_the_next_deployment_notices_nothing(shop, words, restarted):
    shop.files_of("shop_db", "/data")[0].add("row")
    shop.digests["web:latest"] = "sha256:newer"
    images = {each.name: each.template.image for each in shop.listing.services}
    releases = set(shop.releases.entries)
    restart(shop, words)
    assert sorted(shop.runs) == [f"shop_{name}" for name in restarted.split()]
    assert {each.name: each.template.image for each in shop.listing.services} == images
    assert shop.files_of("shop_db", "/data") == [{"row"}]
    shop.digests["web:latest"], shop.runs = "sha256:1", []
    shop.deploy(SHOP)
    assert set(shop.runs) <= {"shop_migrate", "shop_seed"}
    assert set(shop.releases.entries) == releases


def test_a_plan_changes_nothing(shop):
    restart(shop, "shop", method=Restart.preview)
    assert shop.changes == []


@pytest.mark.parametrize(
    ("words", "error", "said"),
    [
        ("prdo web", UsageError, "no stack, service or task 'prdo'"),
        ("shop web", UsageError, "both mean shop_web"),
        ("web.1", UsageError, "takes its service, shop_web"),
        ("migrate", RefusedError, "nothing to restart"),
        ("spare", RefusedError, "nothing to restart"),
    ],
)
def test_a_wrong_name_restarts_nothing(shop, words, error, said):
    with pytest.raises(error, match=said):
        restart(shop, words)
    assert shop.changes == []


def with_anonymous_rows(swarm):
    swarm.files_of("shop_db", "/data")[0].add("row")


def with_a_silent_node(swarm):
    swarm.silent.update(swarm.nodes_of("shop_db"))


def with_the_tag_in_a_registry(swarm):
    swarm.digests |= dict.fromkeys(["db", "db:latest"], "sha256:2")


def with_the_tag_rebuilt_on_its_node(swarm):
    swarm.retagged.update((node, "shop_db") for node in swarm.nodes_of("shop_db"))


def with_an_unfinished_update(swarm):
    service = swarm.services["shop_db"]
    template = {**service["Spec"]["TaskTemplate"], "ContainerSpec": {"Image": "db:2"}}
    service["Spec"] = {**service["Spec"], "TaskTemplate": template}
    service["UpdateStatus"] = {"State": "paused"}


PINNED = "volumes: [data:/data], deploy: {placement: {constraints: [node.hostname==alder%s]}%s}"


@pytest.mark.parametrize(
    ("settings", "prepare", "said"),
    [
        ("volumes: [data:/data]", None, "is not pinned"),
        (PINNED % ("", ", update_config: {order: start-first}"), None, "two tasks"),
        (PINNED % (f", {holds.constraint('shop_db')}", ""), None, "restore"),
        ("", with_anonymous_rows, "anonymous volume at /data"),
        ("", with_a_silent_node, "cannot be asked"),
        ("", with_the_tag_in_a_registry, "has no digest"),
        ("", with_the_tag_rebuilt_on_its_node, "has no digest"),
        ("", with_an_unfinished_update, "has not reached all of its tasks"),
    ],
)
def test_a_service_of_dockers_client_keeps_its_data_and_its_image(swarm, settings, prepare, said):
    swarm.contents["db"] = swarm.contents["db:latest"] = ImageContents(("/data",))
    swarm.put_with_dockers_client(DB % settings)
    if prepare:
        prepare(swarm)
    with pytest.raises(RefusedError, match=said):
        restart(swarm, "db")
    assert swarm.changes == []


def test_a_service_of_dockers_client_is_restarted_if_that_is_safe(swarm):
    swarm.put_with_dockers_client(DB % (PINNED % ("", "")))
    restart(swarm, "db")
    assert swarm.runs == ["shop_db"]


def test_nothing_is_sent_without_the_lock(shop):
    shop.has_lock = False
    with pytest.raises(RefusedError, match="lock"):
        restart(shop, "web")
    assert shop.changes == []


def test_a_service_that_does_not_come_back_is_explained(shop, monkeypatch):
    def crash(task):
        status = {"State": "failed", "Err": "exit (1)", "ContainerStatus": {"ContainerID": "c"}}
        task["Status"] = status

    monkeypatch.setattr(shop, "_advance", crash)
    explain = Mock(return_value="")
    with pytest.raises(RefusedError, match=r"has failed:\n  shop_web: exit \(1\)"):
        restart(shop, "web", explain)
    explain.assert_called_once_with("shop_web")
    assert "The last lines in the log of shop_web:" in shop.said


def test_the_old_tasks_are_not_a_success(shop, monkeypatch):
    monkeypatch.setattr(shop, "send", lambda _objects, services: SendResult(len(services), ""))
    with pytest.raises(TimedOut):
        restart(shop, "web")

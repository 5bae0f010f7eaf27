"""In which order a deployment changes the Swarm, and what it leaves alone after a failure."""

from __future__ import annotations

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.on_node import SendResult
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm

SHOP = """
services:
  web: {image: 'shop:1', depends_on: {migrate: {condition: service_completed_successfully}}}
  migrate: {image: 'shop:1', depends_on: {db: {condition: service_healthy}}}
  db: {image: 'db:1'}
  cache: {image: 'cache:1'}
"""


@pytest.fixture
def swarm():
    made = SimulatedSwarm()
    made.deploy(SHOP)
    return made


def failure(swarm, text, **options):
    with pytest.raises(RefusedError) as raised:
        swarm.deploy(text, **options)
    return str(raised.value).splitlines()


def test_a_service_waits_for_its_dependencies_and_for_no_others(swarm):
    assert swarm.changes[1:] == [["shop_cache", "shop_db"], ["shop_migrate"], ["shop_web"]]


def test_a_failed_migration_leaves_the_old_release_even_if_it_was_renamed(swarm):
    text = SHOP.replace("shop:1", "shop:broken")
    assert failure(swarm, text)[1:] == [
        "  shop_migrate: the job has failed: exit (1)",
        "Stack shop runs release 1, as before.",
    ]
    lines = failure(swarm, text.replace("web:", "app:"), prune=True)
    assert lines[2:] == ["Stack shop runs release 1, as before."]
    assert swarm.changes == [["shop_migrate"]]
    changes = swarm.deploy(SHOP.replace("web:", "app:"), prune=True)
    assert changes == [["shop_migrate"], ["service rm shop_web"], ["shop_app"]]


def test_a_first_failure_does_not_hold_up_the_services_that_do_not_depend_on_it():
    swarm = SimulatedSwarm()
    lines = failure(swarm, SHOP + "  other: {image: 'a:broken', restart: 'no'}\n")
    assert "shop_other" in lines[1]
    assert swarm.changes[-1] == ["shop_web"]


def test_a_first_deployment_lists_what_it_has_not_created():
    lines = failure(SimulatedSwarm(), SHOP.replace("shop:1", "shop:broken"))
    assert lines[2:] == ["Not created: shop_web."]


def test_a_migration_that_ran_in_a_loop_becomes_a_job():
    swarm = SimulatedSwarm()
    swarm.deploy(SHOP.replace("service_completed_successfully", "service_started"))
    assert swarm.deploy(SHOP) == [["service rm shop_migrate"], ["shop_migrate"]]


def test_a_port_is_given_up_before_it_is_taken_and_an_exchange_is_refused():
    swarm, text = (
        SimulatedSwarm(),
        "services: {a: {image: a, ports: [%s]}, b: {image: b, ports: [%s]}}",
    )
    swarm.deploy(text % ("80:80", "81:80"))
    assert swarm.deploy(text % ("81:80", "82:80")) == [["shop_b"], ["shop_a"]]
    assert "Deploy in two steps" in failure(swarm, text % ("82:80", "81:80"))[-1]
    assert swarm.changes == []


def test_only_a_refused_request_is_sent_again(monkeypatch):
    swarm, answers = SimulatedSwarm(), ["update out of sequence", "no such thing"]
    text = "services: {job: {image: a, deploy: {mode: replicated-job}}, web: {image: 'a:1'}}"
    swarm.deploy(text)
    send = swarm.send

    def refuse_web(objects, services):
        result = send(objects, [each for each in services if each.name != "shop_web"])
        return SendResult(result.count, answers.pop(0) if services else "")

    monkeypatch.setattr(swarm, "send", refuse_web)
    lines = failure(swarm, text.replace("a:1", "a:2"))
    assert lines[0] == "shop_web was not deployed: no such thing."
    assert swarm.changes == [["shop_job"], []]


def test_a_command_that_has_lost_its_lock_changes_nothing_more(monkeypatch):
    swarm, text = SimulatedSwarm(), "services: {a: {image: 'a:1'}, b: {image: b}}"
    swarm.deploy(text)
    releases, read_engine = len(swarm.releases.entries), swarm.read_engine

    def suspend(network_ids):
        swarm.has_lock = False
        return read_engine(network_ids)

    monkeypatch.setattr(swarm, "read_engine", suspend)
    for edited in ("services: {a: {image: 'a:2'}}", text):
        swarm.has_lock = True
        with pytest.raises(RefusedError, match="has lost its lock"):
            swarm.deployment(edited, prune=True).run(swarm.listing)
        assert (swarm.changes, len(swarm.releases.entries)) == ([], releases)


def test_a_stack_is_not_up_while_another_definition_runs(monkeypatch):
    swarm = SimulatedSwarm()
    send = swarm.send

    def send_and_replace(objects, services):
        result = send(objects, services)
        if services:
            swarm.services["shop_a"]["Spec"] = other
        return result

    other = swarm.plan("services: {a: {image: 'a:2'}}").services[0].spec
    monkeypatch.setattr(swarm, "send", send_and_replace)
    lines = failure(swarm, "services: {a: {image: 'a:1'}}")
    assert lines[1].endswith("is not the one that was sent: it differs in image")

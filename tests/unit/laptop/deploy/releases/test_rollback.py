"""Which releases are stored, and what `rollback` returns to. The histories cover the volumes."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.laptop.deploy.apply.handover import TimedOut
from nodeagent.laptop.deploy.releases import rollback
from tests.unit.branches import Killed
from tests.unit.laptop.deploy.simulated_swarm import SimulatedSwarm

SHOP = """
services:
  web:
    image: 'shop:TAG'
    environment: {WORD: hush-TAG}
    secrets: [token]
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate: {image: 'migrate:TAG'}
secrets: {token: {content: hush-TAG}}
"""


class Shop(SimulatedSwarm):
    def release(self, *tags):
        for tag in tags:
            with contextlib.suppress(RefusedError):
                self.deploy(SHOP.replace("TAG", str(tag)))

    @property
    def history(self):
        return rollback.known_history("shop", self.read_releases("shop"), self.listing)

    @property
    def image(self):
        return self.listing.by_name["shop_web"].template.image

    def roll_back(self, number=None, confirm=lambda _question: None):
        deployment = self.deployment(SHOP)
        release = rollback.choose_release(self.history, number, deployment.directory)
        stack = rollback.specs_of("shop", release, self.listing)
        request = replace(deployment.request, stack=stack, is_pruning=True, rollback_to=release)
        replace(deployment, request=request).run(self.listing, confirm)


@pytest.fixture
def shop():
    return Shop()


def test_the_digest_the_variables_and_the_secret_return_and_no_job_runs(shop):
    shop.digests = {"shop:1": "sha256:first"}
    shop.release(1)
    before = shop.listing.by_name["shop_web"].template.container
    shop.digests = {"shop:1": "sha256:rebuilt"}
    shop.release(2)
    shop.roll_back()
    after = shop.listing.by_name["shop_web"].template.container
    assert (shop.changes, after) == ([["shop_web"]], before)
    assert "Jobs are not run again, and not undone: shop_migrate." in str(shop.said)


def test_a_service_that_shares_a_volume_with_a_job_stays_unchanged(shop):
    for tag in (1, 2):
        shop.deploy(f"""
            services:
              web: {{image: 'shop:{tag}'}}
              db: {{image: 'db:1', volumes: ['out:/out']}}
              export: {{image: 'once', volumes: ['out:/out'], deploy: {{mode: replicated-job}}}}
            volumes: {{out: }}
        """)
    shop.roll_back()
    assert shop.changes == [["shop_web"]]


def test_previous_is_the_last_other_release_that_was_up(shop):
    shop.release(1, 2, 2, "broken")
    assert [each.result for each in shop.history.releases] == ["up", "up", "rolled back"]
    shop.roll_back()
    assert shop.image == "shop:2"
    shop.roll_back()
    assert (shop.image, shop.changes) == ("shop:2", [])
    assert "Any other release needs --to." in str(shop.said)
    shop.roll_back(1)
    assert shop.image == "shop:1"


def interrupt(shop, monkeypatch, command, error=Killed):
    """End a command when it has sent its service `web`."""
    send = shop.send

    def send_and_end(objects, services):
        result = send(objects, services)
        if any(each.name == "shop_web" for each in services):
            raise error("here")
        return result

    monkeypatch.setattr(shop, "send", send_and_end)
    with pytest.raises(error):
        command()
    monkeypatch.undo()
    shop.read_swarm()


@pytest.mark.parametrize("error", [Killed, TimedOut])
def test_a_rollback_that_is_repeated_only_finishes(shop, monkeypatch, error):
    shop.release(1, 2)
    interrupt(shop, monkeypatch, shop.roll_back, error)
    for _ in range(2):
        shop.roll_back()
        assert shop.image == "shop:1"
    assert [each.result for each in shop.history.releases] == ["up"] * 3


def test_no_rollback_returns_to_a_release_that_a_rollback_has_left(shop, monkeypatch):
    shop.release(1, 2)
    interrupt(shop, monkeypatch, shop.roll_back, TimedOut)
    shop.tasks.clear()  # so no command sees that rollback up
    shop.release(3)
    shop.roll_back()
    assert shop.image == "shop:1"


def test_a_release_that_has_come_up_without_its_command_counts(shop, monkeypatch):
    shop.release(1)
    interrupt(shop, monkeypatch, lambda: shop.release(2))
    shop.release("broken")
    shop.roll_back()
    assert shop.image == "shop:2"


def scaled(tag, replicas):
    return SHOP.replace("TAG", str(tag)).replace("  web:", f"  web:\n    scale: {replicas}")


def test_a_change_of_replicas_is_not_a_release_and_a_stop_is_not_returned_to(shop):
    for replicas in (1, 3, 0):
        shop.deploy(scaled(1, replicas))
    assert len(shop.history.releases) == 1
    shop.deploy(scaled(2, 0))
    shop.deploy(scaled(3, 1))
    shop.roll_back()
    assert (shop.image, shop.listing.by_name["shop_web"].replicas) == ("shop:1", 3)


def test_a_stop_that_0_6_0_has_stored_as_a_release_is_not_returned_to(shop):
    shop.deploy(scaled(1, 2).replace("  migrate:", "  db: {image: db}\n  migrate:"))
    stop = shop.history.current.content.scaled({"shop_web": 0})
    shop.releases.store(shop.history.additions([(stop, "up")]))
    shop.release(2)
    assert shop.history.previous.number == 1


def test_a_rollback_keeps_the_order_through_a_job(shop):
    text = SHOP.replace("TAG'}", "TAG', depends_on: {db: {condition: service_healthy}}}")
    text = text.replace("  migrate: {image", "  db: {image: 'db:TAG'}\n  migrate: {image")
    for tag in "12":
        shop.deploy(text.replace("TAG", tag))
    shop.roll_back()
    assert shop.changes == [["shop_db"], ["shop_web"]]


def test_a_rollback_does_not_run_a_finished_service_even_if_it_was_removed(shop):
    shop.deploy("services: {web: {image: 'shop:1'}, seed: {image: once, restart: 'no'}}")
    shop.deploy("services: {web: {image: 'shop:2'}}", prune=True)
    shop.roll_back()
    assert (shop.image, shop.runs.count("shop_seed")) == ("shop:1", 1)


def test_a_rollback_to_a_rollback_does_not_run_a_finished_service(shop):
    stack = "services: {web: {image: 'shop:1'}, seed: {image: once, restart: 'no'}}"
    shop.deploy(stack)
    for _ in range(2):
        with pytest.raises(RefusedError):
            shop.deploy(stack.replace("once", "broken"))
        runs = list(shop.runs)
        shop.roll_back()
        assert shop.runs == runs


def test_five_releases_are_kept_with_their_secrets_and_always_the_last_good_one(shop):
    shop.release(*range(1, 7))
    removed = [change for [change, *_] in shop.changes if change.startswith("secret rm")]
    assert removed == [f"secret rm {shop.files['secret'][0]['Spec']['Name']}"]
    shop.release(*(f"broken{number}" for number in range(6)))
    assert [each.number for each in shop.history.releases] == [6, 8, 9, 10, 11, 12]


def test_a_stack_without_stored_releases_can_return_to_what_was_running(shop):
    shop.release(1)
    shop.releases.entries.clear()
    shop.release(2)
    shop.roll_back()
    assert shop.image == "shop:1"


def test_a_service_that_the_release_had_left_alone_is_not_removed(shop):
    shop.deploy("services: {old: {image: a}}")
    shop.release(1)
    shop.deploy(SHOP.replace("TAG", "2").replace("secrets: {", "  new: {image: a}\nsecrets: {"))
    shop.roll_back()
    assert sorted(shop.services) == ["shop_migrate", "shop_old", "shop_web"]


def test_a_deployment_during_the_confirmation_stops_the_rollback(shop):
    shop.release(1, 2)
    with pytest.raises(RefusedError, match="has changed meanwhile"):
        shop.roll_back(confirm=lambda _question: shop.release(3))
    assert shop.image == "shop:3"


def test_the_list_says_what_has_changed_and_prints_no_secret(shop):
    shop.release(1, "broken")
    shop.roll_back()
    lines = list(rollback.list_releases(shop.history))
    assert [line.partition(" UTC")[2] for line in lines if line.startswith("Release")] == [
        ": up, a rollback to 1, current",
        ": rolled back",
        ": up",
    ]
    assert "  web: image shop:broken, environment WORD, secrets token" in lines
    assert "hush" not in str(lines)


def test_without_a_release_to_return_to_nothing_changes(shop):
    shop.release(1)
    with pytest.raises(RefusedError, match="no earlier release that was up"):
        shop.roll_back()
    with pytest.raises(UsageError, match="no release 7; it has 1"):
        shop.roll_back(7)
    with pytest.raises(UsageError, match="this command takes its stack, shop"):
        rollback.known_history("shop_web", [], shop.listing)

"""Which releases are stored, and what `rollback` returns to. The histories cover the volumes."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest

from nodeagent.core.errors import RefusedError, UsageError
from nodeagent.laptop.deploy import rollback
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


def test_previous_is_the_last_other_release_that_was_up(shop):
    shop.release(1, 2, 2, "broken")
    assert [each.result for each in shop.history.releases] == ["up", "up", "failed"]
    shop.roll_back()
    assert shop.image == "shop:2"
    shop.roll_back()
    assert shop.image == "shop:1"
    shop.roll_back(2)
    assert shop.image == "shop:2"


def test_five_releases_are_kept_with_their_secrets_and_always_the_last_good_one(shop):
    shop.release(*range(1, 7))
    removed = [change for [change, *_] in shop.changes if change.startswith("secret rm")]
    assert removed == [f"secret rm -- {shop.files['secret'][0]['Spec']['Name']}"]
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
        ": failed",
        ": up",
    ]
    assert {"    image: shop:1 → shop:broken", "    environment WORD: changed"} < set(lines)
    assert "hush" not in str(lines)


def test_without_a_release_to_return_to_nothing_changes(shop):
    shop.release(1)
    with pytest.raises(RefusedError, match="no earlier release that was up"):
        shop.roll_back()
    with pytest.raises(UsageError, match="no release 7; it has 1"):
        shop.roll_back(7)
    with pytest.raises(UsageError, match="this command takes its stack, shop"):
        rollback.known_history("shop_web", [], shop.listing)

"""What returns to the previous release when a deployment fails, and how a mixed stack says so."""

from __future__ import annotations

from dataclasses import replace

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.deploy.releases import rollback
from nodeagent.shared.mixed_releases import find_mixed
from tests.unit.branches import Killed
from tests.unit.laptop.deploy.releases.test_rollback import Shop, interrupt

DATA = "volumes: ['rows:/data']"


def stack(**services):
    """Each value is an image, and then more keys."""
    return "services:\n" + "".join(f"  {key}: {{image: {it}}}\n" for key, it in services.items())


def images(shop):
    return {each.name[5:]: each.template.image for each in shop.listing.services}


def failure(shop, text, **options) -> str:
    with pytest.raises(RefusedError) as raised:
        shop.deploy(text, **options)
    return str(raised.value)


def mixed(shop):
    return [each.services for each in find_mixed(shop.listing, shop.read_releases("shop"))]


@pytest.fixture
def shop():
    return Shop()


def test_the_changed_services_return_and_no_job_runs(shop):
    shop.release(1)
    before = shop.listing.by_name["shop_web"].template.container
    text = stack(
        migrate="migrate:2",
        web="broken, depends_on: {migrate: {condition: service_completed_successfully}}",
        extra="extra:2",
    )
    assert "Stack shop runs release 1, as before." in failure(shop, text)
    assert shop.listing.by_name["shop_web"].template.container == before
    assert shop.runs.count("shop_migrate") == 2
    assert "extra" not in images(shop)
    assert mixed(shop) == []
    newest, *_, oldest = (it for it in rollback.list_releases(shop.history) if it[0] == "R")
    assert (newest.split(": ")[-1], oldest.split(": ")[-1]) == ("rolled back", "up, current")


def test_a_first_deployment_has_nothing_to_return_to(shop):
    failure(shop, stack(web="broken", db=f"db:1, {DATA}"))
    assert images(shop) == {"web": "broken:latest", "db": "db:1"}


def test_a_database_keeps_its_new_image_and_the_stack_says_that_it_is_mixed(shop):
    shop.deploy(stack(web="web:1", db=f"db:16, {DATA}", cache="cache:1"))
    said = failure(shop, stack(web="broken", db=f"db:17, {DATA}", cache="cache:1"))
    assert images(shop) == {"web": "web:1", "db": "db:17", "cache": "cache:1"}
    assert mixed(shop) == [{"shop_web": (1,), "shop_db": (2,)}]
    assert "release 1 in shop_web; and release 2 in shop_db" in said
    assert said.endswith("nodeagent rollback demo shop --to 1")
    shop.roll_back(1)
    assert "shop_db gets its earlier image back" in str(shop.said)
    assert (images(shop)["db"], mixed(shop)) == ("db:16", [])


def test_a_service_with_data_returns_if_its_image_is_unchanged(shop):
    shop.deploy(stack(web="web:1", db=f"db:16, {DATA}"))
    failure(shop, stack(web="broken", db=f"db:16, {DATA}, command: new"))
    assert shop.listing.by_name["shop_db"].template.arguments == []


def test_a_service_with_data_returns_if_the_project_has_built_its_image(shop):
    shop.deploy(stack(web=f"app:1, build: ., {DATA}"))
    failure(shop, stack(web=f"app:broken, build: ., {DATA}"))
    assert images(shop) == {"web": "app:1"}


def test_an_old_program_does_not_return_to_data_under_its_old_name(shop):
    shop.deploy(stack(web="web:1", db=f"db:16, {DATA}"))
    failure(shop, stack(web="broken", postgres=f"db:17, {DATA}"), prune=True)
    assert images(shop) == {"web": "web:1", "postgres": "db:17"}


def test_a_service_stays_on_the_data_that_it_has_switched_to(shop):
    shop.deploy(stack(web="web:1", db=f"db:16, {DATA}"))
    shop.files_of("shop_db", "/data")[0].add("rows")
    failure(shop, stack(web="broken", db="db:16, volumes: ['new:/data']"), switching=["shop_db"])
    assert images(shop)["web"] == "web:1"
    assert shop.files_of("shop_db", "/data") == [set()]


def test_a_pruned_service_returns_to_its_data(shop):
    shop.deploy(stack(web="web:1", db=f"db:16, {DATA}"))
    shop.files_of("shop_db", "/data")[0].add("rows")
    failure(shop, stack(web="broken"), prune=True)
    assert shop.files_of("shop_db", "/data") == [{"rows"}]


def test_a_service_that_was_stopped_stays_stopped(shop):
    shop.deploy(stack(web="web:1", worker="worker:1"))
    shop.scale_to_zero("shop_worker")
    failure(shop, stack(web="broken", worker="worker:2"))
    assert (images(shop)["worker"], shop.nodes_of("shop_worker")) == ("worker:1", [])


def test_a_release_from_dockers_client_is_not_undone(shop):
    shop.deploy(stack(web="web:1"))
    shop.put_with_dockers_client(stack(web="web:2"))
    failure(shop, stack(web="broken"))
    assert images(shop) == {"web": "web:2"}


def test_a_fix_stays_although_another_service_is_still_failing(shop):
    shop.deploy(stack(web="web:1", worker="worker:1"))
    [task] = (each for each in shop.tasks if each["ServiceID"] == "shop_worker")
    task["Status"] = {"State": "rejected", "Err": "no such image"}
    failure(shop, stack(web="web:2", worker="worker:1"))
    assert images(shop)["web"] == "web:2"


def test_a_killed_deployment_leaves_a_stack_that_is_known_to_be_mixed(shop, monkeypatch):
    def text(tag):
        return stack(web=f"web:{tag}", worker=f"worker:{tag}, depends_on: [web]")

    shop.deploy(text(1))
    interrupt(shop, monkeypatch, lambda: shop.deploy(text(2)), Killed)
    assert mixed(shop) == [{"shop_web": (2,), "shop_worker": (1,)}]
    shop.deploy(text(2))
    assert mixed(shop) == []


# -- `--scale` and secrets


def deploy_scaled(shop, tag, **replicas):
    deployment = shop.deployment(stack(web=f"web:{tag}", worker=f"worker:{tag}"))
    services = [
        replace(each, spec=each.spec | {"Mode": {"Replicated": {"Replicas": n}}}, own_replicas=1)
        if (n := replicas.get(each.key)) is not None
        else each
        for each in deployment.request.stack.services
    ]
    request = replace(
        deployment.request, stack=replace(deployment.request.stack, services=services)
    )
    replace(deployment, request=request).run(shop.listing)


def test_a_rollback_skips_a_release_whose_service_has_never_run(shop):
    deploy_scaled(shop, 1)
    deploy_scaled(shop, 2, web=0)
    deploy_scaled(shop, 3)
    shop.roll_back()
    assert images(shop) == {"web": "web:1", "worker": "worker:1"}
    shop.roll_back(2)
    assert (images(shop)["web"], shop.nodes_of("shop_web")) == ("web:2", ["alder"])


def test_a_service_that_is_always_stopped_does_not_hide_releases(shop):
    for tag in (1, 2, 3):
        deploy_scaled(shop, tag, worker=0)
    assert shop.history.previous.number == 2


def test_a_release_does_not_store_the_replicas_of_scale(shop):
    deploy_scaled(shop, 1, web=3)
    deploy_scaled(shop, 1, web=4)
    assert shop.history.current.content.replicas == {"shop_web": 1, "shop_worker": 1}


def test_a_rollback_says_that_it_returns_a_secret(shop):
    shop.release(1, 2)
    shop.roll_back()
    assert "the secret token gets its earlier content back" in str(shop.said)


def test_a_notice_is_printed_once_and_an_unchanged_service_not_at_all(shop):
    def said(tag):
        shop.deploy(stack(web=f"web:{tag}, expose: [81], ports: ['80:80']", db="db:1"))
        return "\n".join(shop.said)

    first, second = said(1), said(2)
    for words in ("Ignoring keys", "is open to everyone", "shop_db"):
        assert (words in first, words in second) == (True, False)
    assert second.endswith("shop_web is published at http://alder.example\nStack shop is up.")

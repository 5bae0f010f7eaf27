"""The owner types `bootstrap` and `deploy` in his checkout, and then releases his changes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.rig.lab import Lab, Machine
from tests.lab.scenarios import checkouts, volumes
from tests.lab.scenarios.checkouts import Checkout
from tests.lab.scenarios.published_ports import scan
from tests.lab.standins import laptop_docker


@contextlib.contextmanager
def deployed_shop(lab: Lab, home: Path) -> Iterator[Checkout]:
    with checkouts.owner(lab, home) as owner, laptop_docker.running(owner.laptop):
        owner.rent({"server1": 11, "worker1": 21}, stand_ins=("postgres:17", "caddy:2"))
        shop = Checkout.clone(owner, "shop", checkouts.shop())
        owner.laptop.must("mv demo machines.txt shop")
        shop.must("nodeagent bootstrap demo machines.txt")
        assert "Stack shop is up." in shop.deploy()
        yield shop


@pytest.fixture(scope="module")
def shop(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Checkout]:
    with deployed_shop(lab, tmp_path_factory.mktemp("laptop")) as made:
        yield made


def node_of(shop: Checkout, service: str) -> Machine:
    machines = shop.owner.machines.values()
    [node] = [each for each in machines if each.sh(f"docker ps -qf name=^shop_{service}")]
    return node


def page(shop: Checkout, path: str = "") -> str:
    return checkouts.page(node_of(shop, "caddy"), 80, path)


def restarted(shop: Checkout, before: dict[str, str]) -> set[str]:
    return {name for name, _ in set(before.items()) ^ set(shop.tasks().items())}


def test_it_answers_and_its_image_has_no_secret(shop: Checkout) -> None:
    assert (page(shop), page(shop, "static/style.css")) == ("release 1", "red")
    files = volumes.run_in(node_of(shop, "web"), "shop_web", "find", "/app").splitlines()
    assert "/app/migrate" in files
    assert {"/app/.env", "/app/demo/secrets.json", "/app/demo/server.yaml"}.isdisjoint(files)


def test_the_databases_port_answers_only_the_cluster(lab: Lab, shop: Checkout) -> None:
    nodes = shop.owner.machines.values()
    assert scan(lab, "80,5432", at=",".join(each.address for each in nodes)) == {
        f"{node_of(shop, 'caddy').address} 80/tcp"
    }
    for node in nodes:
        node.run("bash", "-c", f": </dev/tcp/{node_of(shop, 'db').address}/5432", timeout_s=10)


def test_a_change_of_code_restarts_the_built_services_and_keeps_the_uploads(shop: Checkout) -> None:
    volumes.run_in(node_of(shop, "web"), "shop_web", "touch", "/app/uploads/photo")
    before = shop.tasks()
    shop.commit(checkouts.shop_code("release 2"))
    shop.deploy()
    assert page(shop) == "release 2"
    assert restarted(shop, before) == {"web.1", "worker.1"}
    assert volumes.run_in(node_of(shop, "worker"), "shop_worker", "ls", "/app/uploads") == "photo"


def test_a_change_of_nothing_restarts_nothing(shop: Checkout) -> None:
    before = shop.tasks()
    shop.deploy()
    assert restarted(shop, before) == set()


def test_static_files_arrive_with_a_release_and_return_with_a_rollback(shop: Checkout) -> None:
    def static_files() -> list[str]:
        return [page(shop, f"static/{name}.css") for name in ("style", "old", "new")]

    before = shop.tasks()
    shop.commit({"static/style.css": "blue\n", "static/old.css": None, "static/new.css": "new\n"})
    shop.deploy()
    assert static_files() == ["blue", "", "new"]
    assert restarted(shop, before) == {"caddy.1"}

    shop.must("nodeagent rollback shop --yes")
    assert static_files() == ["red", "old", ""]
    assert restarted(shop, before) == {"caddy.1"}

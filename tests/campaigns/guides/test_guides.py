"""One reader follows the three guides in one cluster. Each test checks what a section promises."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.campaigns.guides.conftest import (
    COMPOSE,
    ROWS,
    TIMEOUT_S,
    load,
    query_in_compose,
    start_shop,
)
from tests.lab.rig import pages
from tests.lab.rig.lab import Machine
from tests.lab.scenarios.published_ports import scan
from tests.lab.scenarios.volumes import Owner, wait_forgotten
from tests.lab.standins import pebble, standin_images
from tests.lab.standins.laptop import Background
from tests.lab.standins.reader import Reader

pytestmark = pytest.mark.in_order

ALL_ROWS = "SELECT count(*), md5(array_agg(orders ORDER BY id)::text) FROM orders"
ALL_FILES = "cd /app/data && find . | sort | xargs stat -c '%n %u:%g %a' && md5sum .state */*"
DEPLOY = "nodeagent deploy demo compose.yaml swarm.yaml"
DOMAIN, SERVER, OLD_MACHINE = "shop.example.com", "192.0.2.11", "192.0.2.31"


def reader_of(owner: Owner, page: str) -> Reader:
    steps = pages.steps(page)
    own = [replace(step, text=step.text.replace("old.example.com", OLD_MACHINE)) for step in steps]
    return Reader(owner.laptop, own, TIMEOUT_S)


@pytest.fixture(scope="module")
def from_compose(owner: Owner) -> Reader:
    return reader_of(owner, "from-compose.md")


@pytest.fixture(scope="module")
def staging(owner: Owner) -> Reader:
    return reader_of(owner, "recipes.md#make-a-staging-copy")


@contextlib.contextmanager
def tunnel(reader: Reader) -> Iterator[None]:
    """Type the page's next command in a second terminal."""
    command = reader.left.pop(0).text
    started = Background.start(reader.laptop, command.split()[3], command)
    try:
        started.wait_for("Forwarding")
        yield
    finally:
        started.interrupt()


def in_web(owner: Owner, stack: str, command: str) -> str:
    said = owner.laptop.must(f"nodeagent exec demo {stack}_web -- {command} 2>/dev/null")
    return said.removesuffix("exit 0").strip()


def query(owner: Owner, stack: str, sql: str) -> str:
    """The answer that the application gets, with its password and over the stack's network."""
    return in_web(owner, stack, f"/app/sql '{sql}'")


def data_in_stack(owner: Owner, stack: str) -> tuple[str, str]:
    return query(owner, stack, ALL_ROWS), in_web(owner, stack, f'sh -c "{ALL_FILES}"')


def data_in_compose(machine: Machine) -> tuple[str, str]:
    rows = query_in_compose(machine, ALL_ROWS)
    assert rows.startswith(f"{ROWS}|")
    files = machine.run("docker", "exec", "shop-web-1", "sh", "-c", ALL_FILES, timeout_s=TIMEOUT_S)
    return rows, files.stdout.strip()


# -- Coming from Compose, on the same machine


def test_the_project_keeps_running_after_bootstrap(owner: Owner, from_compose: Reader) -> None:
    before = data_in_compose(owner["server1"])
    from_compose.follow(before="docker compose down")
    assert data_in_compose(owner["server1"]) == before


def test_the_stack_takes_over_every_row_and_file(owner: Owner, from_compose: Reader) -> None:
    """The reader first tries `stop`, which the page advises against."""
    server = owner["server1"]
    before = data_in_compose(server)
    server.sh(f"{COMPOSE} stop", timeout_s=TIMEOUT_S)
    fixes = owner.refused(DEPLOY)
    assert fixes[-1].endswith("docker network rm shop_default")
    for command in fixes:
        owner.laptop.must(command)
    owner.laptop.must(f"{DEPLOY} --plan")

    from_compose.follow(before="nodeagent tunnel")
    assert data_in_stack(owner, "shop") == before


def test_the_database_is_reached_only_on_its_node_and_through_the_tunnel(
    owner: Owner, from_compose: Reader
) -> None:
    assert scan(owner.lab, "80,5432", at=SERVER) == {f"{SERVER} 80/tcp"}
    owner["server1"].run("timeout", "20", "bash", "-c", ": <>/dev/tcp/127.0.0.1/5432")
    with tunnel(from_compose):
        psql = from_compose.left.pop(0).text
        assert "no password supplied" in owner.laptop.type(f"{psql.strip()} --no-password")
        assert str(ROWS) in owner.laptop.must(f"PGPASSWORD=the-shops-password {psql}").split()
    assert "shop_db" in owner.laptop.must(pages.printed("from-compose.md", "nodeagent ps"))


# -- A staging copy


def test_the_copy_has_productions_data(owner: Owner, staging: Reader) -> None:
    containers = "docker ps --quiet --filter name=^shop_"
    before = owner["server1"].sh(containers)
    staging.follow(before="nodeagent tunnel")
    with tunnel(staging):
        staging.follow(before="nodeagent restore")
    assert data_in_stack(owner, "staging") == data_in_stack(owner, "shop")
    assert owner["server1"].sh(containers) == before


def test_the_copy_reaches_neither_production_nor_the_outside(owner: Owner) -> None:
    """The lab's web server stands for a mail provider."""
    for url in (owner.lab.url, f"http://{SERVER}", "http://shop_web:8080"):
        fetch = f"sh -c 'timeout 20 wget -qO /dev/null {url} && echo reached || echo failed'"
        assert in_web(owner, "shop", fetch) == "reached"
        assert in_web(owner, "staging", fetch) == "failed"


def test_a_refresh_replaces_only_the_copys_data(owner: Owner, staging: Reader) -> None:
    query(owner, "staging", "DELETE FROM orders")
    assert query(owner, "shop", "UPDATE orders SET item = id") == f"UPDATE {ROWS}"
    production = data_in_stack(owner, "shop")
    staging.follow(before="nodeagent undeploy")
    assert data_in_stack(owner, "staging") == data_in_stack(owner, "shop") == production


def test_nothing_is_left_of_a_removed_copy(owner: Owner, staging: Reader) -> None:
    production = data_in_stack(owner, "shop")
    staging.follow()
    listed = "for kind in service volume network secret; do docker $kind ls; done"
    assert "staging" not in owner["server1"].sh(listed, timeout_s=TIMEOUT_S)
    assert data_in_stack(owner, "shop") == production


# -- HTTPS


def test_the_site_gets_a_certificate_and_keeps_it(
    owner: Owner, request: pytest.FixtureRequest
) -> None:
    """Pebble is the CA, so the Caddyfile names it, and the reader's curl trusts its root."""
    lab, laptop, server = owner.lab, owner.laptop, owner["server1"]
    load(server, lab.serve(standin_images.archive("caddy:2", pebble.certificate())))
    lab.dns(a={DOMAIN: [SERVER]})
    request.addfinalizer(lab.dns)
    resolve = "".join(f"resolve = {DOMAIN}:{port}:{SERVER}\n" for port in (80, 443))
    (laptop.home / ".curlrc").write_text(f"silent\nshow-error\ncacert = root.crt\n{resolve}")
    laptop.assign(f"export CURL_HOME={laptop.home}")
    reader = reader_of(owner, "recipes.md#serve-a-site-with-https")
    reader.follow(before="nodeagent deploy")
    deploy, caddyfile = reader.left[0].text, laptop.home / "Caddyfile"
    caddyfile.write_text(f"{{\n\tacme_ca {pebble.DIRECTORY}\n}}\n{caddyfile.read_text()}")
    with pebble.started(lab, laptop.home):
        reader.follow()
    redirect = laptop.must(f"curl --write-out '%{{redirect_url}} ' http://{DOMAIN}/version")
    assert redirect.split()[0] == f"https://{DOMAIN}/version"

    edited = caddyfile.read_text().replace("reverse_proxy", "header Edited yes\n\treverse_proxy")
    caddyfile.write_text(edited)
    laptop.must(deploy)  # the CA is gone, so only the stored certificate can verify
    reader.type(pages.Command(f"curl https://{DOMAIN} --head --http1.1", ("Edited: yes",)))


# -- Coming from Compose: back, and on new machines


def test_compose_gets_the_current_rows_back(owner: Owner, from_compose: Reader) -> None:
    rows = query(owner, "shop", ALL_ROWS)
    from_compose.follow(before=OLD_MACHINE)
    assert query_in_compose(owner["server1"], ALL_ROWS) == rows


def test_every_row_and_file_arrives_from_another_machine(
    owner: Owner, from_compose: Reader
) -> None:
    """Without the project and its volumes, server1 is the new cluster."""
    empty = f"{COMPOSE} down --volumes; docker volume prune --all --force; rm -r /srv/shop"
    owner["server1"].sh(empty, timeout_s=TIMEOUT_S)
    wait_forgotten(owner["server1"], "server1", "shop_database")
    owner.rent({"old": 31})
    start_shop(owner["old"])
    before = data_in_compose(owner["old"])
    from_compose.follow()
    assert data_in_stack(owner, "shop") == before

"""What log lines hint at, and what follows from the Swarm's specs."""

from __future__ import annotations

import pytest

from nodeagent.diagnose.collect import Context
from nodeagent.diagnose.services.connections import hints, peers
from nodeagent.diagnose.services.connections.hints import Endpoint, Line
from nodeagent.diagnose.services.connections.inventory import Instance, Inventory, Workload
from tests.unit.diagnose.probes import FakeProbes

NGINX = (
    "[error] 7#7: *1 connect() failed (111: Connection refused) while connecting to upstream, "
    'client: 10.0.0.2, server: _, request: "GET / HTTP/1.1", upstream: "http://10.0.1.5:80/", '
    'host: "shop:8080"'
)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (NGINX, {("10.0.1.5", 80)}),
        ("wget: bad address 'broker:8080'", {("broker", 8080)}),
        ("dial tcp: lookup db on 127.0.0.11:53: no such host", {("db", 0)}),
        ("502 for upstream http://user:word@builds/", {("builds", 80)}),
        ("Error: connect ECONNREFUSED ::1:6379", {("localhost", 6379)}),
        ('10.0.0.2 - - "GET /timeout HTTP/1.1" 404 5 "http://db/"', None),
        ('10.0.0.2 - - "GET / HTTP/1.1" 502 5 "http://db/"', set()),
        ("connected to db:5432", None),
    ],
)
def test_a_line_names_its_peer(line: str, expected: set[tuple[str, int]] | None) -> None:
    found = hints.failed_endpoints(line)
    assert (None if found is None else {each[:2] for each in found}) == expected


@pytest.mark.parametrize(
    ("times", "persists"), [((80, 90, 99), True), ((97, 98, 99), False), ((10, 20, 30), False)]
)
def test_trouble_persists_if_it_lasts_and_goes_on(times: tuple[int, ...], persists: bool) -> None:
    repeated = hints.repeated_trouble([Line(at, "WRONGPASS invalid") for at in times], 100)
    assert repeated is not None
    assert repeated[1] == persists


@pytest.mark.parametrize(
    ("host", "network", "kind"),
    [
        ("shop_db", "back", "no-shared-network"),
        ("db", "front", "similar-name"),
        ("shop_db", "front", "scaled-to-zero"),
        ("mail", "front", "unknown-name"),
        ("example.org", "front", None),
        ("192.0.2.1", "front", None),
    ],
)
def test_the_specs_explain_a_task_elsewhere(host: str, network: str, kind: str | None) -> None:
    web = Workload(name="web", aliases={"front": []})
    database = Workload(name="shop_db", stack="shop", desired=0, aliases={network: []})
    inventory = Inventory(is_complete=True, workloads={"web": web, "shop_db": database})
    client = peers.Client(Context(FakeProbes()), inventory, web, Instance(node="worker1"))
    trouble = peers.explain(client, Endpoint(host, 80, is_surely_host=True), is_refused_now=False)
    assert (trouble["kind"] if trouble else None) == kind

"""Which peers and which repeated trouble are found in log lines."""

from __future__ import annotations

import pytest

from nodeagent.diagnose.services import logs
from nodeagent.diagnose.services.logs import Line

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
def test_only_a_failed_connections_peer_is_taken_from_a_log_line(
    line: str, expected: set[tuple[str, int]] | None
) -> None:
    found = logs.failed_endpoints(line)
    assert (None if found is None else {each[:2] for each in found}) == expected


@pytest.mark.parametrize(
    ("times", "persists"), [((80, 90, 99), True), ((97, 98, 99), False), ((10, 20, 30), False)]
)
def test_trouble_persists_if_it_lasts_and_goes_on(times: tuple[int, ...], persists: bool) -> None:
    repeated = logs.repeated_trouble([Line(at, "WRONGPASS invalid") for at in times], 100)
    assert repeated[1] == persists

"""The real client against a server that answers as DigitalOcean's, or as it should not."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.model import Droplet
from nodeagent.machine.provider import MAX_BYTES, PATH, MetadataService
from tests.servers import serving

WITHIN_S = 0.5

# https://docs.digitalocean.com/reference/api/metadata/, and cloud-init's own tests.
PUBLIC = {
    "ipv4": {"ip_address": "203.0.113.7", "netmask": "255.255.240.0", "gateway": "203.0.112.1"},
    "ipv6": {"ip_address": "2001:DB8::7", "cidr": 64, "gateway": "2001:DB8::1"},
    "anchor_ipv4": {"ip_address": "10.17.0.5", "netmask": "255.255.0.0", "gateway": "10.17.0.1"},
    "mac": "04:01:2a:0f:2a:01",
    "type": "public",
}
PRIVATE = {
    "ipv4": {"ip_address": "10.132.0.4", "netmask": "255.255.0.0", "gateway": "0.0.0.0"},
    "mac": "04:01:2a:0f:2a:02",
    "type": "private",
}
ANSWER: dict[str, Any] = {
    "droplet_id": 2756294,
    "hostname": "server1",
    "vendor_data": "#cloud-config\n",
    "user_data": "#cloud-config\n",
    "public_keys": ["ssh-ed25519 AAAA… somebody"],
    "region": "nyc3",
    "interfaces": {"private": [PRIVATE], "public": [PUBLIC]},
    "dns": {"nameservers": ["67.207.67.3", "67.207.67.2"]},
    "floating_ip": {"ipv4": {"active": True, "ip_address": "198.51.100.9"}},
    "reserved_ip": {"ipv4": {"active": True, "ip_address": "198.51.100.9"}},
    "tags": None,
    "features": {"dhcp_enabled": False},
}


@contextlib.contextmanager
def service(
    text: str, status: int = 200, write: Callable[[Any, bytes], None] | None = None
) -> Iterator[MetadataService]:
    """A client of a server that gives this answer, written by `write` if that is given."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            assert self.path == PATH
            self.send_response(status)
            self.send_header("Content-Length", str(len(text.encode())))
            self.end_headers()
            with contextlib.suppress(OSError):  # the client has disconnected
                (write or (lambda file, data: file.write(data)))(self.wfile, text.encode())

        def log_message(self, *_: object) -> None:
            pass

    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        yield MetadataService("127.0.0.1", server.server_port, within_s=WITHIN_S)


def without(*names: str) -> str:
    return json.dumps({key: value for key, value in ANSWER.items() if key not in names})


def with_private(value: object) -> str:
    return json.dumps({**ANSWER, "interfaces": {"public": [PUBLIC], "private": value}})


@pytest.mark.parametrize(
    ("text", "address"),
    [
        pytest.param(json.dumps(ANSWER), "10.132.0.4", id="as-documented"),
        pytest.param(with_private([]), "", id="no-private-network"),
        pytest.param(
            json.dumps({**ANSWER, "interfaces": {"public": [PUBLIC]}}), "", id="not-even-the-key"
        ),
        pytest.param(
            json.dumps({**ANSWER, "user_data": "\x01" * (64 << 10)}), "10.132.0.4", id="64-KiB"
        ),
    ],
)
def test_the_region_and_the_private_address_are_read(text: str, address: str) -> None:
    """Never the anchor's address or a reserved one."""
    with service(text) as client:
        assert client.query() == Droplet("nyc3", address)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        pytest.param("", "Expecting value", id="empty"),
        pytest.param(json.dumps(ANSWER)[:200], "Unterminated|Expecting|delimiter", id="half"),
        pytest.param("[" * 100_000, "50 levels", id="nested"),
        pytest.param(json.dumps([ANSWER]), "no region and no interfaces", id="a-list"),
        pytest.param(without("region"), "no region and no interfaces", id="no-region"),
        pytest.param(without("interfaces"), "no region and no interfaces", id="no-interfaces"),
        pytest.param(json.dumps({**ANSWER, "region": "NYC 3"}), "region 'NYC 3'", id="odd-region"),
        pytest.param(with_private("eth1"), "without an IPv4 address", id="a-word"),
        pytest.param(with_private([{"type": "private"}]), "without an IPv4 address", id="no-ipv4"),
        pytest.param(
            with_private([{"ipv4": {"ip_address": "10.0.0.256"}}]), "10.0.0.256", id="no-address"
        ),
        pytest.param(" " * (MAX_BYTES + 1), "longer than", id="endless"),
    ],
)
def test_an_invalid_response_is_reported(text: str, says: str) -> None:
    with service(text) as client, pytest.raises(HostError, match=says) as raised:
        client.query()
    assert str(raised.value).startswith("could not ask the metadata service: ")


def test_a_broken_off_answer_is_an_error() -> None:
    def half(file: Any, data: bytes) -> None:
        file.write(data[:-1])

    with service(json.dumps(ANSWER), write=half) as client, pytest.raises(HostError):
        client.query()


def test_an_answer_in_drops_is_given_up() -> None:
    waiting = threading.Event()  # nobody sets it

    def drip(file: Any, data: bytes) -> None:
        for number in range(len(data)):
            file.write(data[number : number + 1])
            waiting.wait(WITHIN_S / 10)

    with (
        service(json.dumps(ANSWER), write=drip) as client,
        pytest.raises(HostError, match=r"no answer within 0\.5 s"),
    ):
        client.query()


def test_no_service_is_an_error() -> None:
    with service("", status=503) as client, pytest.raises(HostError, match="503"):
        client.query()
    with pytest.raises(HostError, match="refused"):
        client.query()  # its server has ended

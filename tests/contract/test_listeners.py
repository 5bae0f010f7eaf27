"""Who listens for names and where the world is: what the step for DNS relies on, asked of Linux."""

from __future__ import annotations

import os
import pwd
import socket

import pytest

from nodeagent.machine.model import Listener
from nodeagent.machine.network.local_network import LocalNetwork
from tests.contract.surroundings import needs_root, own_network
from tests.lab.rig.host import run


@pytest.fixture
def port() -> int:
    """A UDP port that nobody has."""
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as free:
        free.bind(("::", 0))
        return int(free.getsockname()[1])


@pytest.mark.parametrize(
    ("family", "address"),
    [
        (socket.AF_INET, "127.0.0.2"),
        (socket.AF_INET, "0.0.0.0"),
        (socket.AF_INET6, "::1"),
        (socket.AF_INET6, "::"),
    ],
)
def test_a_udp_listener_is_listed_with_its_address_and_user(
    port: int, family: socket.AddressFamily, address: str
) -> None:
    network = LocalNetwork()
    assert network.listeners(port) == ()
    with socket.socket(family, socket.SOCK_DGRAM) as taker:
        taker.bind((address, port))
        assert network.listeners(port) == (Listener(address, pwd.getpwuid(os.geteuid()).pw_name),)
    assert network.listeners(port) == ()


def test_a_kernel_without_ipv6_has_no_table_of_it(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = {"/proc/net/udp": socket.AF_INET, "/proc/net/none": socket.AF_INET6}
    monkeypatch.setattr("nodeagent.machine.network.local_network._UDP_TABLES", tables)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taker:
        taker.bind(("127.0.0.1", port))
        assert [each.address for each in LocalNetwork().listeners(port)] == ["127.0.0.1"]


def test_a_socket_that_only_sends_from_a_port_is_no_listener(port: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.bind(("127.0.0.1", port))
        asker.connect(("127.0.0.1", 53))
        assert LocalNetwork().listeners(port) == ()


def test_an_endpoint_is_reachable_as_long_as_somebody_listens_there() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        assert LocalNetwork().can_connect(endpoint)
    assert not LocalNetwork().can_connect(endpoint)


@pytest.mark.lab
@needs_root
def test_uplinks_are_those_of_default_routes() -> None:
    with own_network():
        assert LocalNetwork().uplinks() == ()
        for number in (7, 8, 9):
            run("ip", "link", "add", f"eth{number}", "type", "bridge")
            run("ip", "address", "add", f"10.{number}.0.2/16", "dev", f"eth{number}")
            run("ip", "link", "set", f"eth{number}", "up")
        run("ip", "route", "add", "default", "via", "10.9.0.1", "dev", "eth9")
        run("ip", "route", "add", "default", "via", "10.8.0.1", "dev", "eth8", "metric", "99")
        run("ip", "route", "add", "0.0.0.0/1", "via", "10.7.0.1", "dev", "eth7")
        assert LocalNetwork().uplinks() == ("eth8", "eth9")

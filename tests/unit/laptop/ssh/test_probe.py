"""The probe, with its real function on addresses of this computer's loopback interface."""

from __future__ import annotations

import itertools
import shlex
import socket
from unittest.mock import patch

import pytest

from nodeagent.core.errors import RefusedError
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh import probe_on_node
from nodeagent.laptop.ssh.probe import Probe, ProbePort
from nodeagent.machine.network import port_probe
from nodeagent.machine.ssh.remote_node import RemoteNode
from tests.unit.fakes import FakeClock
from tests.unit.laptop.fake_ssh import FakeSsh

ONE, TWO = Target("one", "1", "127.0.0.2", "server"), Target("two", "2", "127.0.0.3", "worker")


class Loopback(FakeSsh):
    def __init__(self, edit_for_two):
        self.edit_for_two = edit_for_two

    def node(self, machine):
        return RemoteNode(self, machine.ssh, machine.name, 1)

    def probe(self, machine, address, ports, endpoints, measured):
        if machine == TWO.ssh and self.edit_for_two is None:
            return iter(())
        if machine == TWO.ssh:
            endpoints = [each.replace(*self.edit_for_two) for each in endpoints]
        return probe_on_node.probe(address, ports, endpoints, measured)


def probe(port, edit_for_two=("", "")):
    """With None, the function fails on the second machine."""
    ports = [ProbePort("tcp", port), ProbePort("udp", port)]
    with patch.object(probe_on_node, "questions", itertools.repeat):
        return Probe(Loopback(edit_for_two), FakeClock(), [ONE, TWO], ports).run()


@pytest.fixture
def port() -> int:
    with socket.create_server((ONE.address, 0)) as server:
        return int(server.getsockname()[1])


def test_packets_that_pass(port: int) -> None:
    assert probe(port) == ["The machines reach each other on the ports that were tested."]


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_packets_that_get_lost_or_are_refused(port: int, protocol: str) -> None:
    with pytest.raises(RefusedError) as caught:
        probe(port, (f"{protocol}/{port}/{ONE.address}", f"{protocol}/{port}/127.0.0.4"))
    assert str(caught.value).splitlines()[1:-1] == [
        f"  two does not reach one at {ONE.address} on {protocol.upper()} {port}"
    ]


def test_a_port_that_another_program_has_is_unknown(port: int) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind((ONE.address, port))
        assert probe(port) == [f"It is unknown whether the others will reach one on UDP {port}."]


def test_a_machine_on_which_the_probe_fails_is_unknown(port: int) -> None:
    [line] = probe(port, None)
    assert line.startswith("It is unknown whether the others will reach two, one on TCP")


def test_a_lost_packet_of_full_size_is_a_refusal_with_the_size_that_arrives(port: int) -> None:
    """The stand-in is for the measurement, which the campaign `networks` tests."""
    limits = {TWO.address: (9000, 1500, "a$b")}
    measure = patch.object(port_probe, "find_size_limit", lambda address, *_: limits.get(address))
    with measure, pytest.raises(RefusedError) as caught:
        probe(port)
    _, path, _, fix, *_ = str(caught.value).splitlines()
    assert path == "  two sends packets of 9000 bytes to one, and the largest that arrives has 1500"
    _ssh, _login, *words = shlex.split(fix)
    assert shlex.split(" ".join(words)) == ["ip", "link", "set", "dev", "a$b", "mtu", "1500"]

"""Which other machines are asked whether they answer."""

from __future__ import annotations

from nodeagent.diagnose.network import peers
from nodeagent.machine.probes.protocol import HttpResponse
from tests.unit.diagnose.probes import FakeProbes
from tests.unit.diagnose.read_source import read


def test_members_that_consul_saw_last_are_asked_while_it_is_down() -> None:
    probes = FakeProbes(
        files={
            str(
                peers.SERF_SNAPSHOT
            ): "alive: a 10.10.6.21:8301\nalive: b 10.10.6.22:8301\nclock: 9\nnot-alive: b\n",
        },
        connections={("10.10.6.21", 8301): "timeout"},
    )
    found = read("net.peers", probes)
    assert found["asked"] == {"10.10.6.21": {"8301": "timeout"}}
    assert found["engines"] == {"10.10.6.21": "refused"}


def test_members_come_from_the_running_consul_and_not_from_its_serf_snapshot() -> None:
    """Of a node that was cut off and has come back, the last line in the file can say that it has
    failed, until Consul has something else to append."""
    member = {"Name": "b", "Addr": "10.10.6.22", "Status": 1, "Tags": {}}
    failed = {"Name": "c", "Addr": "10.10.6.23", "Status": 4, "Tags": {}}
    probes = FakeProbes(
        files={str(peers.SERF_SNAPSHOT): "alive: b 10.10.6.22:8301\nnot-alive: b\n"},
        answers={
            "http://127.0.0.1:8500/": HttpResponse(200, {}, "Consul Agent"),
            "http://127.0.0.1:8500/v1/agent/members": HttpResponse(200, {}, [member, failed]),
        },
        connections={("10.10.6.22", 8301): "connected", ("10.10.6.22", 7946): "timeout"},
    )
    found = read("net.peers", probes)
    assert found["asked"] == {"10.10.6.22": {"8301": "connected"}}
    assert found["failed"] == ["10.10.6.23"]
    assert found["engines"] == {"10.10.6.22": "timeout"}

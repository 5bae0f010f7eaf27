"""Which networks outside the cluster a node answers."""

from __future__ import annotations

import pytest

from nodeagent.agent.converge.cycle import Cycle
from nodeagent.agent.features.services.external_dns import ExternalDns
from nodeagent.core.errors import HostError
from tests.unit.clusters.native import ready_cluster
from tests.unit.fakes import make_spec

CLIENTS = make_spec("worker", dns="{clients: 192.0.2.0/24}")


class FakeRelay:
    """Fulfils `DnsForwarder`."""

    def __init__(self) -> None:
        self.listens: list[tuple[str, tuple[str, ...], str]] = []
        self.errors: list[str] = []

    def listen(self, address: str, networks: tuple[str, ...], domain: str) -> None:
        if self.errors:
            raise HostError("listen on", address, self.errors.pop(0))
        self.listens.append((address, networks, domain))


def test_only_a_node_with_dns_clients_answers() -> None:
    files = ready_cluster().machines["worker21"].files
    relay = FakeRelay()
    made: list[FakeRelay] = []

    def make_relay() -> FakeRelay:
        made.append(relay)
        return relay

    external_dns = ExternalDns(files, make_relay)
    external_dns.after_round(make_spec("worker"), Cycle(()))
    assert made == [], "it takes no memory where nobody asks"
    external_dns.after_round(CLIENTS, Cycle(()))
    external_dns.after_round(make_spec("worker"), Cycle(()))
    assert made == [relay]
    assert relay.listens == [
        ("10.10.0.21", ("192.0.2.0/24",), "consul"),
        ("", (), "consul"),
    ]


def test_a_port_that_is_taken_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    relay = FakeRelay()
    relay.errors = ["Address already in use", "Address already in use"]
    external_dns = ExternalDns(ready_cluster().machines["worker21"].files, lambda: relay)
    for _ in range(3):
        external_dns.after_round(CLIENTS, Cycle(()))
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "Address already in use" in caplog.text
    assert len(relay.listens) == 1

"""Queries for Consul's servers, against a DNS server with a fixed response."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable

import dns.message
import dns.rcode
import dns.rrset
import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.network import resolver

NAME = "consul.service.consul."
SERVERS = ("a.node.lab.consul.", "b.node.lab.consul.")


def whole(reply: dns.message.Message) -> None:
    records = [f"1 1 8300 {server}" for server in SERVERS]
    reply.answer.append(dns.rrset.from_text(NAME, 0, "IN", "SRV", *records))
    reply.additional.append(dns.rrset.from_text(SERVERS[0], 0, "IN", "A", "10.10.0.11"))


def unknown(reply: dns.message.Message) -> None:
    reply.set_rcode(dns.rcode.NXDOMAIN)


def failed(reply: dns.message.Message) -> None:
    reply.set_rcode(dns.rcode.SERVFAIL)


def of_another(reply: dns.message.Message) -> None:
    whole(reply)
    reply.id ^= 1


Change = Callable[[dns.message.Message], None]


def resolve_servers(monkeypatch: pytest.MonkeyPatch, change: Change | None) -> tuple[str, ...]:
    """Return the servers found if Consul responds like this; with None it hangs up."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def answer() -> None:
            connection, _ = listener.accept()
            with connection:
                query = dns.message.from_wire(resolver.receive_by_tcp(connection))
                if change is not None:
                    reply = dns.message.make_response(query)
                    change(reply)
                    resolver.send_by_tcp(connection, reply.to_wire())

        thread = threading.Thread(target=answer)
        thread.start()
        monkeypatch.setattr(resolver, "CONSUL", listener.getsockname())
        try:
            return resolver.DnsResolver().consul_servers("consul")
        finally:
            thread.join()


def test_the_servers_are_those_of_the_srv_records(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sorted(resolve_servers(monkeypatch, whole)) == [*SERVERS], "DNS has no order"
    assert resolve_servers(monkeypatch, unknown) == ()


@pytest.mark.parametrize(
    ("change", "message"),
    [(failed, "SERVFAIL"), (of_another, "another query"), (None, "ended before")],
)
def test_an_invalid_response_is_an_error(
    monkeypatch: pytest.MonkeyPatch, change: Change | None, message: str
) -> None:
    with pytest.raises(HostError, match=message):
        resolve_servers(monkeypatch, change)

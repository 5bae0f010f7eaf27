"""What passes questions on to Consul's DNS, with a Consul that answers by a fixed text."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.query
import dns.rcode
import dns.rrset
import pytest

from nodeagent.core.errors import HostError
from nodeagent.machine.network import dns_relay
from nodeagent.machine.network.dns_relay import MAX_PARALLEL_QUERIES, DnsRelay
from tests.contract.clients import WAIT_S, addresses, bind_both, connect, creep

HERE = "127.0.0.1"
CLIENT = "127.0.0.2"
NETWORKS = ("192.0.2.0/24", "127.0.0.0/8")
NAME = "web.service.consul."


def answer_to(question: bytes) -> bytes:
    reply = dns.message.make_response(dns.message.from_wire(question))
    reply.answer.append(dns.rrset.from_text(NAME, 0, "IN", "A", "10.10.0.21"))
    return reply.to_wire()


@pytest.fixture
def heard() -> list[bytes]:
    """What Consul was asked."""
    return []


@pytest.fixture
def consul(heard: list[bytes]) -> Iterator[tuple[str, int]]:
    """A fake Consul's endpoint: by UDP and by TCP it answers each query in the same way."""
    datagrams, connections = bind_both(HERE)
    with datagrams, connections:

        def by_udp() -> None:
            with suppress(OSError):  # the test is over
                while True:
                    question, client = datagrams.recvfrom(9999)
                    heard.append(question)
                    datagrams.sendto(answer_to(question), client)

        def by_tcp() -> None:
            with suppress(OSError):  # the test is over
                while True:
                    connection, _ = connections.accept()
                    with connection:
                        question, _ = dns.query.receive_tcp(connection)
                        heard.append(question.to_wire())
                        dns.query.send_tcp(connection, answer_to(question.to_wire()))

        for serve in (by_udp, by_tcp):
            threading.Thread(target=serve, daemon=True).start()
        yield datagrams.getsockname()


@pytest.fixture
def port() -> int:
    datagrams, connections = bind_both(HERE)
    with datagrams, connections:
        return int(connections.getsockname()[1])


def ask(
    port: int,
    name: str = NAME,
    *,
    by_tcp: bool = False,
    timeout_s: float = WAIT_S,
    source: str = CLIENT,
) -> str:
    """What comes back: an address, or the code of a refusal."""
    query = dns.query.tcp if by_tcp else dns.query.udp
    reply = query(dns.message.make_query(name, "A"), HERE, timeout_s, port, source=source)
    return str(reply.answer[0][0]) if reply.answer else dns.rcode.to_text(reply.rcode())


@pytest.mark.parametrize("by_tcp", [False, True])
def test_consuls_names_are_answered_and_no_others(
    consul: tuple[str, int], port: int, *, by_tcp: bool
) -> None:
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, NETWORKS, "consul")
    relay.listen(HERE, NETWORKS, "consul")
    for _ in range(MAX_PARALLEL_QUERIES + 1):
        assert ask(port, by_tcp=by_tcp) == "10.10.0.21"
    assert ask(port, "example.com", by_tcp=by_tcp) == "REFUSED"
    assert ask(port, "notconsul", by_tcp=by_tcp) == "REFUSED"
    relay.listen("", (), "consul")


def test_the_relay_survives_a_packet_that_is_no_question(
    consul: tuple[str, int], port: int
) -> None:
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, NETWORKS, "consul")
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.bind((CLIENT, 0))
        for nonsense in (b"", b"x", b"\0" * 600, b"\xff" * 60):
            client.sendto(nonsense, (HERE, port))
    for nonsense in (b"", b"\0", b"\0\0", b"\xff\xffx"):
        with connect(port, CLIENT) as connection:
            connection.sendall(nonsense)
    assert ask(port) == ask(port, by_tcp=True) == "10.10.0.21"
    relay.listen("", (), "consul")


def test_strangers_get_no_answer(consul: tuple[str, int], port: int) -> None:
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, ("192.0.2.0/24",), "consul")
    with pytest.raises(dns.exception.Timeout):
        ask(port, timeout_s=0.3)
    with pytest.raises((EOFError, OSError)):
        ask(port, by_tcp=True)
    relay.listen(HERE, NETWORKS, "consul")
    assert ask(port) == "10.10.0.21"
    relay.listen("", (), "consul")
    with pytest.raises(OSError):
        ask(port, by_tcp=True)


def test_a_taken_port_is_an_error_until_it_is_free(consul: tuple[str, int], port: int) -> None:
    relay = DnsRelay(lambda: consul, port)
    with socket.create_server((HERE, port)), pytest.raises(HostError, match="Address already"):
        relay.listen(HERE, NETWORKS, "consul")
    relay.listen(HERE, NETWORKS, "consul")
    assert ask(port) == "10.10.0.21"
    relay.listen("", (), "consul")


@pytest.mark.parametrize("by_tcp", [False, True], ids=["udp", "tcp"])
@pytest.mark.parametrize(
    ("count", "address_count"),
    [
        pytest.param(100, 1, id="100-from-one"),
        pytest.param(500, 1, id="500-from-one"),
        pytest.param(500, 250, id="500-from-many"),
    ],
)
def test_queries_that_never_end_keep_nobody_waiting(
    consul: tuple[str, int], port: int, *, count: int, address_count: int, by_tcp: bool
) -> None:
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, NETWORKS, "consul")
    with ExitStack() as hanging:
        for number in range(count):
            address = addresses(address_count)[number % address_count]
            hanging.enter_context(connect(port, address, b"\0"))
        for _ in range(10):
            assert ask(port, by_tcp=by_tcp) == "10.10.0.21"
    relay.listen("", (), "consul")


def test_a_question_has_to_end_in_time(
    consul: tuple[str, int], port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_relay, "QUERY_TIMEOUT_S", 0.5)
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, NETWORKS, "consul")
    with connect(port, CLIENT, b"\1\0") as connection:  # so 256 bytes are to come
        assert creep(connection, most=100) < 100
    relay.listen("", (), "consul")


def no_questions() -> dict[str, bytes]:
    question = dns.message.make_query(NAME, "A")
    answer = dns.message.make_response(question)
    bare = dns.message.make_query(NAME, "A")
    bare.flags |= dns.flags.QR
    notice = dns.message.make_query(NAME, "A")
    notice.set_opcode(dns.opcode.NOTIFY)
    two = dns.message.make_query(NAME, "A")
    two.question *= 2
    return {
        "answer": answer.to_wire(),
        "question with the answer bit": bare.to_wire(),
        "notice": notice.to_wire(),
        "two questions": two.to_wire(),
        "none": dns.message.Message().to_wire(),
        "answer for another domain": answer.to_wire().replace(b"consul", b"lusnoc"),
    }


@pytest.mark.parametrize("kind", no_questions())
def test_a_packet_that_is_no_question_is_neither_answered_nor_passed_on(
    consul: tuple[str, int], heard: list[bytes], port: int, kind: str
) -> None:
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, NETWORKS, "consul")
    message = no_questions()[kind]
    with connect(port, CLIENT) as connection:
        dns.query.send_tcp(connection, message)
        assert connection.recv(1) == b""
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.bind((CLIENT, 0))
        client.settimeout(WAIT_S)
        question = dns.message.make_query(NAME, "A").to_wire()
        for each in (message, question):
            client.sendto(each, (HERE, port))
        assert client.recv(512)[:2] == question[:2], "the answer to the question"
    assert heard == [question]
    relay.listen("", (), "consul")


@pytest.mark.parametrize(
    ("networks", "address", "is_client"),
    [
        pytest.param(["192.0.2.0/24"], "192.0.2.254", True, id="machine"),
        pytest.param(["192.0.2.0/24"], "192.0.3.1", False, id="elsewhere"),
        pytest.param(["192.0.2.0/24"], "192.0.2.255", False, id="all-machines"),
        pytest.param(["0.0.0.0/0"], "255.255.255.255", False, id="all-machines-anywhere"),
        pytest.param(["192.0.2.0/24", "192.0.2.255/32"], "192.0.2.255", True, id="named-alone"),
        pytest.param(["192.0.2.6/31"], "192.0.2.7", True, id="pair"),
        pytest.param([], "192.0.2.7", False, id="no-networks"),
    ],
)
def test_a_client_is_one_machine(networks: list[str], address: str, *, is_client: bool) -> None:
    assert dns_relay.is_host_in_networks(networks, address) == is_client


@pytest.mark.parametrize("by_tcp", [False, True], ids=["udp", "tcp"])
def test_the_machine_itself_is_no_client(
    consul: tuple[str, int], port: int, *, by_tcp: bool
) -> None:
    """It has an address of its own for DNS. From here, an answer might go round and round."""
    relay = DnsRelay(lambda: consul, port)
    relay.listen(HERE, NETWORKS, "consul")
    with pytest.raises((dns.exception.Timeout, EOFError, OSError)):
        ask(port, by_tcp=by_tcp, timeout_s=0.3, source=HERE)
    assert ask(port, by_tcp=by_tcp) == "10.10.0.21"
    relay.listen("", (), "consul")

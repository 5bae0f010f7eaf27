"""Questions of machines outside the cluster, passed on to Consul's DNS, and its answers back.

Consul itself cannot tell who may ask, and would have to be restarted to listen elsewhere. Machines
of other networks than the given ones get no answer, and names outside Consul's domain are refused.
Each question has a thread of its own (callers.py), which touches nothing of the agent's.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import threading
from collections.abc import Callable, Iterable
from functools import partial

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode

from nodeagent import paths
from nodeagent.errors import HostError
from nodeagent.machine.adapters import dns_by_tcp
from nodeagent.machine.adapters.connection_limits import Caller, Callers, Port
from nodeagent.machine.adapters.dns_by_tcp import Place

MAX_AT_ONCE = 64  # questions, by UDP and TCP together
PATIENCE_S = 5.0  # for a question and its answer; Consul answers in milliseconds, or not at all
MAX_BYTES = 65535  # of a message
HEADER_BYTES = 12


class DnsRelay:
    """Listens on one address, or on none, by UDP and TCP."""

    def __init__(self, consul: Callable[[], Place], port: int = paths.CONSUL_DNS_PORT) -> None:
        """`consul` says where its DNS is; it is asked anew for each question."""
        self._consul = consul
        self._port = port
        self._address = ""  # where it listens
        self._networks: tuple[str, ...] = ()
        self._domain = ""
        self._callers = Callers(MAX_AT_ONCE, PATIENCE_S)
        self._opened = contextlib.ExitStack()  # ends what answers there

    def listen(self, address: str, networks: tuple[str, ...], domain: str) -> None:
        """Answer there from now on, and nowhere else; with an empty address, nowhere.

        Raises HostError when the port is taken or the address is not this machine's.
        """
        self._networks = networks
        self._domain = domain
        if address == self._address:
            return
        self._opened.close()
        self._address = ""
        if not address:
            return
        place = (address, self._port)
        try:
            with contextlib.ExitStack() as opened:
                datagrams = opened.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                datagrams.bind(place)
                port = Port(place, self._callers, self._answer_connection, self._is_welcome)
                opened.callback(port.close)
                thread = threading.Thread(target=self._take_datagrams, args=(datagrams,))
                thread.daemon = True
                thread.start()
                opened.callback(_end, thread, datagrams)
                self._opened = opened.pop_all()
        except OSError as error:
            raise HostError("listen on", f"{address}:{self._port}", error) from error
        self._address = address

    def _is_welcome(self, address: str) -> bool:
        return address != self._address and is_in(self._networks, address)

    def _take_datagrams(self, listener: socket.socket) -> None:
        while True:
            question, client = listener.recvfrom(MAX_BYTES)
            if client is None:  # so it is after a shutdown
                return
            # An answer is told by one bit (RFC 1035, 4.1.1): a flood of them takes no threads.
            is_answer = len(question) < HEADER_BYTES or question[2] & 0x80
            if not is_answer and self._is_welcome(client[0]):
                with contextlib.suppress(OSError):  # too many files are open: it is asked again
                    consul = socket.socket(type=socket.SOCK_DGRAM)
                    answer = partial(self._answer_datagram, listener, client, question)
                    self._callers.answer(client[0], consul, answer)

    def _answer_datagram(
        self, listener: socket.socket, client: Place, question: bytes, caller: Caller
    ) -> None:
        # What is no question, or comes while Consul is away, gets no answer.
        with contextlib.suppress(ValueError, HostError, dns.exception.DNSException):
            answer = _refusal(question, self._domain)
            if answer is None:
                consul = caller.connection
                consul.settimeout(PATIENCE_S)
                consul.connect(self._consul())
                consul.send(question)
                answer = consul.recv(MAX_BYTES)
            if answer:  # else another question has taken its place
                listener.sendto(answer, client)

    def _answer_connection(self, caller: Caller) -> None:
        """Answer one question; who has another one connects again."""
        with contextlib.suppress(ValueError, HostError, dns.exception.DNSException):
            question = dns_by_tcp.receive(caller.connection)
            answer = _refusal(question, self._domain)
            if answer is None:
                answer = dns_by_tcp.ask(self._consul(), question, PATIENCE_S)
            dns_by_tcp.send(caller.connection, answer)


def _end(thread: threading.Thread, datagrams: socket.socket) -> None:
    """End who waits for datagrams: the kernel keeps the port for as long as somebody does."""
    with contextlib.suppress(OSError):  # it wakes the thread all the same
        datagrams.shutdown(socket.SHUT_RDWR)
    thread.join()


def is_in(networks: Iterable[str], address: str) -> bool:
    """Whether an address is that of one machine in these networks, and not of all in one."""
    client = ipaddress.IPv4Address(address)
    for network in map(ipaddress.IPv4Network, networks):
        has_broadcast = network.prefixlen < 31
        if client in network and not (has_broadcast and client == network.broadcast_address):
            return True
    return False


def _refusal(question: bytes, domain: str) -> bytes | None:
    """Return the answer to a question for another domain; None for one in this domain.

    Raises DNSException for what is no question: an answer to it could lead to another one.
    """
    message = dns.message.from_wire(question, question_only=True)
    is_answer = bool(message.flags & dns.flags.QR)
    if is_answer or message.opcode() != dns.opcode.QUERY or len(message.question) != 1:
        raise dns.exception.FormError
    if message.question[0].name.is_subdomain(dns.name.from_text(domain)):
        return None
    refusal = dns.message.make_response(message)
    refusal.set_rcode(dns.rcode.REFUSED)
    return refusal.to_wire()

"""Relays DNS queries from machines outside the cluster to Consul.

Consul itself cannot restrict who may query it, and would have to be restarted to listen on another
address. Clients outside the given networks get no response, and names outside Consul's domain are
refused. Each query has its own thread (file_server.py), which shares no state with the agent.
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

from nodeagent.core import port_numbers
from nodeagent.core.errors import HostError
from nodeagent.machine.network import resolver
from nodeagent.machine.network.file_server import ClientConnection, ConnectionLimiter, TcpListener

MAX_PARALLEL_QUERIES = 64  # over UDP and TCP together
QUERY_TIMEOUT_S = 5.0  # for a query and its response; Consul responds in milliseconds, or never
MAX_BYTES = 65535  # of a message
HEADER_BYTES = 12


class DnsRelay:
    """Listens for UDP and TCP on at most one address."""

    def __init__(
        self, consul: Callable[[], resolver.Endpoint], port: int = port_numbers.CONSUL_DNS_PORT
    ) -> None:
        """`consul` returns Consul's DNS endpoint; it is called again for each query."""
        self._consul = consul
        self._port = port
        self._address = ""  # where it listens
        self._networks: tuple[str, ...] = ()
        self._domain = ""
        self._limiter = ConnectionLimiter(MAX_PARALLEL_QUERIES, QUERY_TIMEOUT_S)
        self._opened = contextlib.ExitStack()  # closes the listeners on that address

    def listen(self, address: str, networks: tuple[str, ...], domain: str) -> None:
        """Listen on this address only; with an empty address, stop listening.

        Raises HostError when the port is in use or the address is not this machine's.
        """
        self._networks = networks
        self._domain = domain
        if address == self._address:
            return
        self._opened.close()
        self._address = ""
        if not address:
            return
        endpoint = (address, self._port)
        try:
            with contextlib.ExitStack() as opened:
                datagrams = opened.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                datagrams.bind(endpoint)
                port = TcpListener(
                    endpoint, self._limiter, self._answer_connection, self._is_allowed
                )
                opened.callback(port.close)
                thread = threading.Thread(target=self._receive_datagrams, args=(datagrams,))
                thread.daemon = True
                thread.start()
                opened.callback(_stop_receiving, thread, datagrams)
                self._opened = opened.pop_all()
        except OSError as error:
            raise HostError("listen on", f"{address}:{self._port}", error) from error
        self._address = address

    def _is_allowed(self, address: str) -> bool:
        return address != self._address and is_host_in_networks(self._networks, address)

    def _receive_datagrams(self, listener: socket.socket) -> None:
        while True:
            query, client = listener.recvfrom(MAX_BYTES)
            if client is None:  # the socket was shut down
                return
            # One bit marks a response (RFC 1035, 4.1.1), so a flood of them starts no threads.
            is_response = len(query) < HEADER_BYTES or query[2] & 0x80
            if not is_response and self._is_allowed(client[0]):
                with contextlib.suppress(OSError):  # too many open files: the client will retry
                    consul = socket.socket(type=socket.SOCK_DGRAM)
                    handler = partial(self._answer_datagram, listener, client, query)
                    self._limiter.serve(client[0], consul, handler)

    def _answer_datagram(
        self,
        listener: socket.socket,
        sender: resolver.Endpoint,
        query: bytes,
        client: ClientConnection,
    ) -> None:
        # There is no response to an invalid query, or while Consul is down.
        with contextlib.suppress(ValueError, HostError, dns.exception.DNSException):
            response = _refusal_if_outside(query, self._domain)
            if response is None:
                consul = client.connection
                consul.settimeout(QUERY_TIMEOUT_S)
                consul.connect(self._consul())
                consul.send(query)
                response = consul.recv(MAX_BYTES)
            if response:  # empty if the limiter has dropped it for another query
                listener.sendto(response, sender)

    def _answer_connection(self, client: ClientConnection) -> None:
        """Answer one query; a client with another one has to connect again."""
        with contextlib.suppress(ValueError, HostError, dns.exception.DNSException):
            query = resolver.receive_by_tcp(client.connection)
            response = _refusal_if_outside(query, self._domain)
            if response is None:
                response = resolver.query_by_tcp(self._consul(), query, QUERY_TIMEOUT_S)
            resolver.send_by_tcp(client.connection, response)


def _stop_receiving(thread: threading.Thread, datagrams: socket.socket) -> None:
    """Stop the thread that receives datagrams: the kernel keeps the port bound while it blocks."""
    with contextlib.suppress(OSError):  # the call fails, but still wakes the thread
        datagrams.shutdown(socket.SHUT_RDWR)
    thread.join()


def is_host_in_networks(networks: Iterable[str], address: str) -> bool:
    """Whether an address is in one of these networks, and is not its broadcast address."""
    client = ipaddress.IPv4Address(address)
    for network in map(ipaddress.IPv4Network, networks):
        has_broadcast = network.prefixlen < 31
        if client in network and not (has_broadcast and client == network.broadcast_address):
            return True
    return False


def _refusal_if_outside(query: bytes, domain: str) -> bytes | None:
    """Return a REFUSED response to a query outside this domain; None for a query within it.

    Raises DNSException if the message is not a query, because responding to it could start a loop.
    """
    message = dns.message.from_wire(query, question_only=True)
    is_response = bool(message.flags & dns.flags.QR)
    if is_response or message.opcode() != dns.opcode.QUERY or len(message.question) != 1:
        raise dns.exception.FormError
    if message.question[0].name.is_subdomain(dns.name.from_text(domain)):
        return None
    refusal = dns.message.make_response(message)
    refusal.set_rcode(dns.rcode.REFUSED)
    return refusal.to_wire()

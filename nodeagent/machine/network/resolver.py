"""Resolves names with this machine's DNS servers, and with the local Consul's DNS interface.

All queries use TCP: over plain UDP, Consul returns at most three records, and does not indicate
that it has left some out.

dnspython is imported when it is first needed: by then Consul has been started, and the import
overlaps with Consul's leader election. `dns.resolver` takes 1.5 MB, so it is used only for names in
`join`, which a node no longer resolves once it has reached its servers.
"""

from __future__ import annotations

import socket
import struct
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent.core import json_text, port_numbers
from nodeagent.core.errors import HostError, NoAnswer, as_host_error
from nodeagent.machine.linux import mtime_cache
from nodeagent.machine.process.subprocesses import run

if TYPE_CHECKING:
    from dns.resolver import Resolver


LIFETIME_S = 3.0  # of one query, over all servers that are tried
CONSUL = ("127.0.0.1", port_numbers.CONSUL_DNS_PORT)
# Where there is no systemd-resolved, Consul listens on this address instead; see
# agent/steps/dns.py.
CONSUL_LINK_LOCAL = (port_numbers.DNS_ADDRESS, 53)

_IP_UNICAST_IF = 50  # linux/in.h; Python has no name for it
_RESOLVED = "org.freedesktop.resolve1"
_MANAGER = (_RESOLVED, "/org/freedesktop/resolve1", f"{_RESOLVED}.Manager")
# One of these paths is modified whenever the settings of systemd-resolved change.
_RESOLVED_STATE = (
    Path("/run/systemd/resolve/netif"),  # where it stores each interface's settings
    Path("/run/systemd/resolve"),  # where it writes its resolv.conf
    mtime_cache.invocation_link("systemd-resolved.service"),
    mtime_cache.GENERATOR_DIRECTORY,
)
_BUSCTL_OUTPUTS: mtime_cache.MtimeCache[str] = mtime_cache.MtimeCache()


Endpoint = tuple[str, int]  # an address and a port


class DnsResolver:
    """The host's resolver, and the local Consul's DNS."""

    def __init__(self, *, resolv_conf: str = "/etc/resolv.conf") -> None:
        self._resolv_conf = resolv_conf

    def consul_servers(self, domain: str) -> tuple[str, ...]:
        name = f"consul.service.{domain}."
        try:
            try:
                return _query_consul(CONSUL, name)
            except ConnectionRefusedError:  # it listens on the other address, or not at all
                return _query_consul(CONSUL_LINK_LOCAL, name)
        except TimeoutError as error:
            raise NoAnswer("resolve SRV of", name, LIFETIME_S) from error
        except OSError as error:
            raise HostError("resolve SRV of", name, error) from error

    def addresses(self, name: str) -> tuple[str, ...]:
        import dns.exception
        import dns.resolver

        listed = _hosts_file_addresses(name)
        if listed:
            return listed
        with as_host_error("use", self._resolv_conf, dns.exception.DNSException):
            resolver = dns.resolver.Resolver(self._resolv_conf)
        names = _srv_targets(resolver, name) or (name,)
        addresses = []
        for target in names:
            records = _resolve_records(resolver, target, "A")
            addresses += [str(record) for record in records]
        unique_addresses = dict.fromkeys(addresses)  # in the order of the answers
        return tuple(unique_addresses)

    def resolves(self, name: str) -> bool:
        """Run getent(1), since getaddrinfo has no timeout. The final dot avoids search domains."""
        try:
            run("getent", "ahostsv4", "--", f"{name}.", timeout_s=LIFETIME_S)
        except HostError:  # there is no such name, or no answer in time
            return False
        return True

    def routing_domains(self, interface: str) -> tuple[str, ...]:
        """Query systemd-resolved over D-Bus; see org.freedesktop.resolve1(5)."""
        output = _BUSCTL_OUTPUTS.get(interface, _RESOLVED_STATE, _read_resolved_properties)
        try:
            return _domains_routed_to_consul(output, interface)
        except OSError:
            return ()  # no such interface
        except (ValueError, TypeError, KeyError, IndexError) as error:
            raise HostError("ask", "systemd-resolved", f"unclear: {error!r}") from error


def _read_resolved_properties() -> str:
    return run("busctl", "--json=short", "get-property", *_MANAGER, "DNSEx", "Domains")


def _query_consul(server: Endpoint, name: str) -> tuple[str, ...]:
    """Return the names of the machines that offer a service.

    Raises HostError for an invalid response, and OSError if the connection fails.
    """
    import dns.exception
    import dns.message
    import dns.rcode
    import dns.rdatatype

    with as_host_error("resolve SRV of", name, dns.exception.DNSException):
        query = dns.message.make_query(name, dns.rdatatype.SRV)
        wire = query_by_tcp(server, query.to_wire(), LIFETIME_S)
        response = dns.message.from_wire(wire)
    rcode = response.rcode()
    if rcode not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        raise HostError("resolve SRV of", name, f"Consul answers {dns.rcode.to_text(rcode)}")
    if not query.is_response(response):
        raise HostError("resolve SRV of", name, "Consul's response is for another query")
    targets = []
    for records in response.answer:
        if records.rdtype == dns.rdatatype.SRV:
            targets += [str(record.target) for record in records]
    return tuple(targets)


def _hosts_file_addresses(name: str) -> tuple[str, ...]:
    """Return a name's addresses in /etc/hosts, as other programs of this machine read it."""
    try:
        output = run("getent", "-s", "files", "ahostsv4", name)
    except HostError:  # the name is not listed
        return ()
    return tuple(dict.fromkeys(line.split()[0] for line in output.splitlines()))


def _srv_targets(resolver: Resolver, name: str) -> tuple[str, ...]:
    """Return the names of the machines that offer a service; () if there are none."""
    records = _resolve_records(resolver, name, "SRV")
    return tuple(str(record.target) for record in records)


def _resolve_records(resolver: Resolver, name: str, kind: str) -> list[Any]:
    """Return a name's records of a kind, SRV or A; [] if it has none, or does not exist."""
    import dns.exception
    import dns.resolver

    try:
        answer = resolver.resolve(name, kind, tcp=True, lifetime=LIFETIME_S, search=True)
        return list(answer)
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        return []
    except dns.exception.Timeout as error:  # its message has the elapsed time, and never repeats
        raise NoAnswer(f"resolve {kind} of", name, LIFETIME_S) from error
    except (dns.exception.DNSException, OSError) as error:
        raise HostError(f"resolve {kind} of", name, error) from error


def _domains_routed_to_consul(output: str, interface: str) -> tuple[str, ...]:
    """Return an interface's domains; () unless Consul is a server that systemd-resolved reaches.

    `output` contains the properties DNSEx and Domains, each as one line of JSON.
    """
    properties = []
    for line in output.splitlines():
        busctl_property = json_text.parse(line)
        properties.append(busctl_property["data"])
    servers, domains = properties
    index = socket.if_nametoindex(interface)
    consul_links = [server[0] for server in servers if _address_and_port(server) == CONSUL]
    if not any(map(_is_consul_reached_through, consul_links)):
        return ()
    routed = []
    for link, name, is_route in domains:
        if link == index and is_route:
            routed.append(name)
    return tuple(routed)


def _is_consul_reached_through(link: int) -> bool:
    """Whether a query that is pinned to the interface with this index reaches Consul's address.

    systemd-resolved pins its queries to the interface under which it lists a server. Since systemd
    252, that is lo for a server on this machine. In older versions, it is the interface that the
    server was set for, which needs the route that nodeagent-dns.service adds. This only looks up
    the route.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.IPPROTO_IP, _IP_UNICAST_IF, struct.pack("!I", link))
        probe.connect(CONSUL)
        source: str = probe.getsockname()[0]
    return source.startswith("127.")


def _address_and_port(server: list[Any]) -> tuple[str, int]:
    """Return ("127.0.0.1", 53) for a server in the property DNSEx: [1, 2, [127, 0, 0, 1], 53, ""].

    The fields are the interface, the address family, the address, the port and the server's name.
    """
    address = ".".join(str(byte) for byte in server[2])
    port = server[3]
    return address, port


# -- DNS over TCP
#
# Each message is prefixed with its length (RFC 1035, 4.2.2). dnspython implements this too, but
# that module takes more than a megabyte of memory.


def query_by_tcp(server: Endpoint, message: bytes, timeout_s: float) -> bytes:
    """Send a query and return the server's response; raises OSError if none arrives."""
    with socket.create_connection(server, timeout_s) as connection:
        send_by_tcp(connection, message)
        return receive_by_tcp(connection)


def send_by_tcp(connection: socket.socket, message: bytes) -> None:
    connection.sendall(struct.pack("!H", len(message)) + message)


def receive_by_tcp(connection: socket.socket) -> bytes:
    """Return the next message; raises OSError if none arrives."""
    with connection.makefile("rb") as stream:
        head = stream.read(2)
        if len(head) < 2:
            raise ConnectionError("the connection ended before a message came")
        [size] = struct.unpack("!H", head)
        return stream.read(size)

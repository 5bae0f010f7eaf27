"""DNS: this machine's resolver, and the local Consul's.

All questions go over TCP: over plain UDP, Consul gives three answers at most, and does not say that
it left some out.

dnspython is imported when it is first needed: by then Consul has been started, and the time the
import takes is spent while Consul elects a leader. Its resolver takes a megabyte and a half, so it
is for names in `join` alone, which a node that has met its servers does not look up.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodeagent import paths
from nodeagent.errors import HostError, NoAnswer
from nodeagent.machine import json_text
from nodeagent.machine.adapters import dns_by_tcp, mtime_cache
from nodeagent.machine.adapters.mtime_cache import Remembered
from nodeagent.machine.adapters.subprocesses import run

if TYPE_CHECKING:
    from dns.resolver import Resolver

LIFETIME_S = 3.0  # of a question, with all servers that are asked
CONSUL = ("127.0.0.1", paths.CONSUL_DNS_PORT)
# Where there is no systemd-resolved, Consul answers there instead; see steps/node/dns.py.
CONSUL_IN_PUBLIC = ("169.254.53.53", 53)

_RESOLVED = "org.freedesktop.resolve1"
_MANAGER = (_RESOLVED, "/org/freedesktop/resolve1", f"{_RESOLVED}.Manager")
_LINKS = Path("/run/systemd/resolve/netif")  # where it keeps what it was told about interfaces
_PRINTED: Remembered[str] = Remembered()


class DnsResolver:
    """The host's resolver, and the local Consul's DNS."""

    def __init__(self, *, resolv_conf: str = "/etc/resolv.conf") -> None:
        self._resolv_conf = resolv_conf

    def consul_servers(self, domain: str) -> tuple[str, ...]:
        name = f"consul.service.{domain}."
        try:
            try:
                return _ask_consul(CONSUL, name)
            except ConnectionRefusedError:  # it listens on the other one, or on none
                return _ask_consul(CONSUL_IN_PUBLIC, name)
        except TimeoutError as error:
            raise NoAnswer("resolve SRV of", name, LIFETIME_S) from error
        except OSError as error:
            raise HostError("resolve SRV of", name, error) from error

    def addresses(self, name: str) -> tuple[str, ...]:
        import dns.exception
        import dns.resolver

        listed = _in_hosts_file(name)
        if listed:
            return listed
        try:
            resolver = dns.resolver.Resolver(self._resolv_conf)
        except dns.exception.DNSException as error:
            raise HostError("use", self._resolv_conf, error) from error
        names = _targets(resolver, name) or (name,)
        addresses = []
        for target in names:
            records = _records(resolver, target, "A")
            addresses += [str(record) for record in records]
        each_once = dict.fromkeys(addresses)  # in the order of the answers
        return tuple(each_once)

    def routed(self, interface: str) -> tuple[str, ...]:
        """Ask systemd-resolved by its interface for programs, org.freedesktop.resolve1(5)."""
        printed = _PRINTED.get(interface, (_LINKS, *mtime_cache.UNITS), _ask_resolved)
        try:
            return _domains_to_consul(printed, interface)
        except OSError:
            return ()  # no such interface
        except (ValueError, TypeError, KeyError, IndexError) as error:
            raise HostError("ask", "systemd-resolved", f"unclear: {error!r}") from error


def _ask_resolved() -> str:
    return run("busctl", "--json=short", "get-property", *_MANAGER, "DNSEx", "Domains")


def _ask_consul(server: dns_by_tcp.Place, name: str) -> tuple[str, ...]:
    """Return the names of the machines that offer a service.

    Raises HostError for an answer that is none, and what `dns_by_tcp.ask` does.
    """
    import dns.exception
    import dns.message
    import dns.rcode
    import dns.rdatatype

    try:
        question = dns.message.make_query(name, dns.rdatatype.SRV)
        wire = dns_by_tcp.ask(server, question.to_wire(), LIFETIME_S)
        answer = dns.message.from_wire(wire)
    except dns.exception.DNSException as error:
        raise HostError("resolve SRV of", name, error) from error
    rcode = answer.rcode()
    if rcode not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        raise HostError("resolve SRV of", name, f"Consul answers {dns.rcode.to_text(rcode)}")
    if not question.is_response(answer):
        raise HostError("resolve SRV of", name, "Consul answers another question")
    targets = []
    for records in answer.answer:
        if records.rdtype == dns.rdatatype.SRV:
            targets += [str(record.target) for record in records]
    return tuple(targets)


def _in_hosts_file(name: str) -> tuple[str, ...]:
    """Return a name's addresses in /etc/hosts, as other programs of this machine read it."""
    try:
        printed = run("getent", "-s", "files", "ahostsv4", name)
    except HostError:  # it is not there
        return ()
    return tuple(dict.fromkeys(line.split()[0] for line in printed.splitlines()))


def _targets(resolver: Resolver, name: str) -> tuple[str, ...]:
    """Return the names of the machines that offer a service; () if nobody does."""
    records = _records(resolver, name, "SRV")
    return tuple(str(record.target) for record in records)


def _records(resolver: Resolver, name: str, kind: str) -> list[Any]:
    """Return a name's records of a kind, SRV or A; [] if it has none, or does not exist."""
    import dns.exception
    import dns.resolver

    try:
        answer = resolver.resolve(name, kind, tcp=True, lifetime=LIFETIME_S, search=True)
        return list(answer)
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        return []
    except dns.exception.Timeout as error:  # its text has the time it took: it never repeats
        raise NoAnswer(f"resolve {kind} of", name, LIFETIME_S) from error
    except (dns.exception.DNSException, OSError) as error:
        raise HostError(f"resolve {kind} of", name, error) from error


def _domains_to_consul(printed: str, interface: str) -> tuple[str, ...]:
    """Return an interface's domains; () if systemd-resolved does not know Consul as a server.

    `printed` has the properties DNSEx and Domains, each as JSON in a line of its own.
    """
    properties = []
    for line in printed.splitlines():
        answer = json_text.parse(line)
        properties.append(answer["data"])
    servers, domains = properties
    index = socket.if_nametoindex(interface)
    # It counts servers on the machine itself as those of lo, whosesoever they are.
    addresses = [_address_and_port(server) for server in servers]
    if CONSUL not in addresses:
        return ()
    routed = []
    for link, name, is_route in domains:
        if link == index and is_route:
            routed.append(name)
    return tuple(routed)


def _address_and_port(server: list[Any]) -> tuple[str, int]:
    """Return ("127.0.0.1", 53) for a server in the property DNSEx: [1, 2, [127, 0, 0, 1], 53, ""].

    The fields are the interface, the address family, the address, the port and the server's name.
    """
    address = ".".join(str(byte) for byte in server[2])
    port = server[3]
    return address, port

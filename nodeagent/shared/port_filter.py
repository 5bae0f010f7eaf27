"""Who can reach a published port, according to the rules that agent/features/ports.py has written.

This module has no side effects. Ports are written as `5432/tcp`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal

from nodeagent.core.control_characters import shell_command
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.machine.swarm.services import Port, SwarmService

DEFAULT_PUBLIC = ("80", "443")  # of a new cluster
#: Of a service: the ports that its file binds to 127.0.0.1, separated by commas.
LOOPBACK_LABEL = "nodeagent.loopback-ports"
LOOPBACK_PREFIX = "# loopback:"  # begins the line of the rules that lists those of all services
_PORT = re.compile(r"\b[1-9][0-9]{0,3}/(?:tcp|udp)|\b[1-6][0-9]{4}/(?:tcp|udp)")
_PUBLIC_RULE = re.compile(r"meta l4proto (\w+) ct original proto-dst (\d+)(?:-(\d+))? accept")
#: By the port in the container, as the programs' manuals give it.
_DATABASES = {
    **{5432: "PostgreSQL", 6432: "PgBouncer", 3306: "MySQL", 1433: "SQL Server", 1521: "Oracle"},
    **{6379: "Redis", 11211: "memcached", 27017: "MongoDB", 5984: "CouchDB", 9042: "Cassandra"},
    **{9200: "Elasticsearch", 2379: "etcd", 7687: "Neo4j", 26257: "CockroachDB"},
}

Reach = Literal["everyone", "cluster", "loopback"]


@frozen_dataclass
class PortRange:
    protocol: str
    first: int
    last: int


@frozen_dataclass
class PortFilter:
    """One node's filter for published ports."""

    is_on: bool = False
    public: tuple[PortRange, ...] = ()
    has_networks: bool = False  # that can reach every port, as the nodes can
    loopback: tuple[str, ...] | None = None  # None: its agent does not know such ports

    @classmethod
    def parse(cls, rules: str) -> PortFilter:
        public = [
            PortRange(protocol, int(first), int(last or first))
            for protocol, first, last in _PUBLIC_RULE.findall(rules)
        ]
        line = re.search(rf"(?m)^{LOOPBACK_PREFIX}(.*)$", rules)
        return cls(
            is_on="\nchain published {" in rules,
            public=tuple(public),
            has_networks=bool(re.search(r"(?m)^ +ip6? saddr [\w.:]+/\d+ accept$", rules)),
            loopback=parse_ports(line[1]) if line else None,
        )

    def is_public(self, port: Port) -> bool:
        ranges = [each for each in self.public if each.protocol == port.protocol]
        return not self.is_on or any(it.first <= port.published <= it.last for it in ranges)

    def reach(self, service: SwarmService, port: Port) -> Reach:
        if self.loopback is not None and name_of(port) in loopback_ports([service]):
            return "loopback"
        return "everyone" if self.is_public(port) else "cluster"


def name_of(port: Port) -> str:
    return f"{port.published}/{port.protocol}"


def parse_ports(text: str) -> tuple[str, ...]:
    """Return the ports in a text, and ignore everything else: they become rules of nftables."""
    return tuple(sorted({it for it in _PORT.findall(text) if int(it.partition("/")[0]) < 2**16}))


def loopback_ports(services: Iterable[SwarmService]) -> tuple[str, ...]:
    """A label counts only for the ports that its own service publishes."""
    found: set[str] = set()
    for service in services:
        labelled = parse_ports(str(service.labels.get(LOOPBACK_LABEL, "")))
        found.update(set(map(name_of, service.ports)).intersection(labelled))
    return tuple(sorted(found))


def database_at(port: Port) -> str:
    """Return the database or cache that usually listens on this port; "" for none."""
    return _DATABASES.get(port.target, "") if port.protocol == "tcp" else ""


def command_to_open(directory: str, ports: Iterable[Port]) -> str:
    """Return the command that makes these ports public, which also turns the filter on."""
    names = [name_of(port).removesuffix("/tcp") for port in ports if port.published]
    options = [word for name in dict.fromkeys(names) for word in ("--public", name)]
    return shell_command(
        "nodeagent", "push", directory, *options or ("--public", DEFAULT_PUBLIC[0])
    )


def command_to_filter(directory: str, services: Iterable[SwarmService]) -> str:
    """Return the command that turns the filter on, and closes only the ports of databases."""
    ports = []
    for service in services:
        private = loopback_ports([service])
        own = service.allocated_ports or service.ports
        ports += [it for it in own if not database_at(it) and name_of(it) not in private]
    return command_to_open(directory, sorted(ports, key=lambda port: port.published))

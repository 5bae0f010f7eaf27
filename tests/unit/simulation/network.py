"""The network as one machine sees it: interfaces, ports, DNS and the metadata service."""
# ruff: noqa: ARG002 - protocols have parameters that a simulation does not need

from __future__ import annotations

import re
from collections.abc import Sequence

from nodeagent.agent.steps import dns
from nodeagent.agent.steps.acls import ANONYMOUS_ACCESSOR
from nodeagent.core import paths, port_numbers
from nodeagent.core.errors import HostError, Secret
from nodeagent.machine.model import Droplet, Interface, Listener, Rule


class FakeNetwork:
    """Fulfils `HostNetwork`."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.guard_rules: tuple[Rule, ...] = ()  # there while the guard's unit is active
        self.dns_rules: tuple[Rule, ...] = ()  # there while the unit for DNS is active
        self.has_dns_address = False
        self.is_resolved_listening = False  # at the address for DNS
        self.other_dns_listeners: tuple[Listener, ...] = ()  # the owner's programs on port 53
        self.extra_interfaces: tuple[Interface, ...] = ()
        self.open_endpoints: set[str] = set()  # ports of containers, each as ip:port
        self.knocked_at: set[str] = set()

    def interfaces(self) -> tuple[Interface, ...]:
        interfaces = [
            Interface("lo", "127.0.0.1/8"),
            Interface("eth0", "203.0.113.7/24"),
            Interface("eth1", f"{self.machine.address}/16"),
            *self.extra_interfaces,
        ]
        if self.has_dns_address:
            interfaces.append(Interface(dns.INTERFACE, f"{dns.ADDRESS}/32"))
        return tuple(interfaces)

    def listening_cgroups(self, port: int, protocol: str) -> tuple[str, ...]:
        return ()

    def listeners(self, port: int) -> tuple[Listener, ...]:
        assert port == dns.PORT
        listeners = [*self.other_dns_listeners, Listener("127.0.0.53", dns.RESOLVED_USER)]
        if self.is_resolved_listening:
            listeners.append(Listener(dns.ADDRESS, dns.RESOLVED_USER))
        config = self.machine.files.read(paths.CONSUL_CONFIG) or ""
        if self.machine.consul_is_up and re.search(rf'"dns": {port}\b', config):
            listeners.append(Listener(dns.ADDRESS, "root"))
        return tuple(listeners)

    def hostname(self) -> str:
        return self.machine.hostname or self.machine.name

    def rules(self) -> tuple[Rule, ...]:
        return (*self.guard_rules, *self.dns_rules)

    def can_connect(self, endpoint: str) -> bool:
        """Know Consul's 8301, the Swarm's 2377 and 7946, and endpoints that a test has opened."""
        address, _, port = endpoint.partition(":")
        machines = [
            machine
            for machine in self.machine.world.machines.values()
            if machine.address == address
        ]
        if port == "8301":
            return any(machine.consul_is_up for machine in machines)
        if port == "7946":
            return any(machine.engine.is_in_gossip for machine in machines)
        if port != "2377":
            return endpoint in self.open_endpoints
        return any(
            machine.given_spec.is_server and machine.engine.is_reachable for machine in machines
        )

    def managed_swarm(self, endpoint: str) -> str:
        swarm = self.machine.engine.swarm_managed_at(endpoint)
        return swarm.id if swarm else ""

    def knock_ports(self, keys: Sequence[Secret], addresses: Sequence[str]) -> None:
        self.knocked_at.update(addresses if keys else ())

    def kill_connections(self, address: str, port: int) -> None:
        assert port == port_numbers.SWARM_MANAGER_PORT
        for swarm in self.machine.world.swarms.values():
            for machine in self.machine.world.machines.values():
                if machine.address == address:
                    swarm.falsely_down.discard(machine.name)
                    if machine.name != min(swarm.managers, default=""):  # the leader has none
                        swarm.mistaken.pop(machine.name, None)

    def show(self, *command: str) -> str:
        return ""

    def uplinks(self) -> tuple[str, ...]:
        return ("eth0",)


class FakeResolver:
    """Fulfils `Resolver`: DNS as the machine's programs use it."""

    def __init__(self, machine) -> None:
        self.machine = machine
        self.names: dict[str, tuple[str, ...]] = {}  # each with its addresses
        self.domains: tuple[str, ...] = ()  # those that systemd-resolved sends to Consul
        self.asks_dns = True  # False: nsswitch.conf keeps the C library from it

    def consul_servers(self, domain: str) -> tuple[str, ...]:
        anonymous = self.machine.world.tokens[ANONYMOUS_ACCESSOR]
        if self.machine.given_spec.is_secured and not anonymous.policies:
            return ()  # Consul says NXDOMAIN to those who may see nothing
        return tuple(
            machine.name
            for machine in self.machine.world.machines.values()
            if machine.consul.is_server and machine.consul_is_up
        )

    def addresses(self, name: str) -> tuple[str, ...]:
        return self.names.get(name, ())

    def resolves(self, name: str) -> bool:
        files = self.machine.files
        domain = name.removeprefix("consul.service.")
        if dns.uses_resolved(self.machine.host):
            reaches_consul = domain in self.domains
        else:
            reaches_consul = dns.NAMESERVER_LINE in (files.read(dns.RESOLV_CONF) or "")
        return self.asks_dns and reaches_consul and bool(self.consul_servers(domain))

    def routing_domains(self, interface: str) -> tuple[str, ...]:
        if not self.machine.systemd.units[dns.RESOLVED_UNIT].is_active:
            raise HostError("ask", "systemd-resolved", "it is not running")
        return self.domains if interface == dns.INTERFACE else ()


class FakeMetadata:
    """Fulfils `Metadata`. Without an `answer`, the provider has no such service."""

    def __init__(self) -> None:
        self.answer: Droplet | None = None
        self.asked = 0

    def query(self) -> Droplet:
        self.asked += 1
        if self.answer is None:
            raise HostError("ask", "the metadata service", "timed out")
        return self.answer

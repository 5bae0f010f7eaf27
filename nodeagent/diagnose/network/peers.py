"""Checks that the other machines of the cluster answer, and explains why if they do not.

The fact `net.peers` has the results of TCP connections to the ports of Consul and the Swarm on
each. `refused` proves that the machine is up and the program is down. `timeout` means a firewall in
between, or a machine that is off. The kernel's neighbour table does not tell which: it keeps a
machine that was switched off for up to a minute.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypedDict, TypeVar

from nodeagent.core import paths, port_numbers
from nodeagent.core.control_characters import shell_command
from nodeagent.diagnose.collect import SPEC, Context, FactSource, retry_on_timeout
from nodeagent.diagnose.consul.facts import CONSUL_AGENT, query_consul
from nodeagent.diagnose.judge import BROKEN_WITHOUT_CLUSTER
from nodeagent.diagnose.network.address import read_own_address
from nodeagent.machine.consul.responses import member_status
from nodeagent.machine.model import JsonObject
from nodeagent.shared.findings import Facts, Finding, failure, post_startup_check, warning
from nodeagent.shared.fixes import node_place, read_only, safe

T = TypeVar("T")
ResultsByPort = dict[str, str]  # of one machine, by the port: connected, refused, timeout, …
SERF_SNAPSHOT = paths.CONSUL_DATA / "serf/local.snapshot"  # the members that Consul saw last
GOSSIP_PORTS = (port_numbers.CONSUL_GOSSIP_PORT, port_numbers.ENGINE_GOSSIP_PORT)
MAX_PEERS = 12  # machines that are probed
IPV4 = re.compile(r"[\d.]+")  # as opposed to a name, in the spec's `join`

# The checks that fail if a port is filtered for every server, by port.
BROKEN_WITHOUT_PORT = {
    str(port_numbers.CONSUL_RPC_PORT): BROKEN_WITHOUT_CLUSTER,
    str(port_numbers.CONSUL_GOSSIP_PORT): BROKEN_WITHOUT_CLUSTER,
    str(port_numbers.SWARM_MANAGER_PORT): ("swarm.*",),
}


class Peers(TypedDict):
    """How the other machines answer: the servers in the spec's `join`, and Consul's members."""

    servers: list[str]
    asked: dict[str, ResultsByPort]  # on Consul's and Swarm's ports, by address
    engines: dict[str, str]  # on the port of the Engines' gossip
    failed: list[str]  # members that Consul reports as failed; they are not probed
    joins_by_name: bool


def _probe_peers(context: Context) -> Peers:
    own_address, _ = read_own_address(context)
    join = context.spec.join if context.spec else ()
    other_servers = [server for server in join if server != own_address]
    servers = [server for server in other_servers if IPV4.fullmatch(server)]
    machines = [*servers]
    alive_members, failed_members = context.cached(_member_addresses)
    for member in alive_members:
        if member not in (own_address, *servers):
            machines.append(member)

    server_ports = [port_numbers.CONSUL_RPC_PORT]
    if context.mode == "native":
        server_ports.append(port_numbers.SWARM_MANAGER_PORT)
    probed_machines = machines[:MAX_PEERS]
    endpoints = [
        *itertools.product(probed_machines, GOSSIP_PORTS),
        *itertools.product(servers, server_ports),
    ]
    answers = probe_concurrently(
        lambda endpoint: retry_on_timeout(context.probes.connect, *endpoint), endpoints
    )
    results: dict[str, ResultsByPort] = {}
    for (address, port), answer in answers.items():
        results.setdefault(address, {})[str(port)] = answer

    engines = {}
    for address, answer_by_port in results.items():
        engines[address] = answer_by_port.pop(str(port_numbers.ENGINE_GOSSIP_PORT), "")
    return {
        "servers": servers,
        "engines": engines,
        "asked": results,
        "failed": [member for member in failed_members if member not in (own_address, *results)],
        "joins_by_name": len(servers) < len(other_servers),
    }


def known_peers(context: Context) -> list[str]:
    """Return the other nodes' addresses, without a probe. A failed node may only be cut off."""
    own_address, _ = read_own_address(context)
    alive_members, failed_members = context.cached(_member_addresses)
    join = context.spec.join if context.spec else ()
    addresses = dict.fromkeys(filter(IPV4.fullmatch, (*join, *alive_members, *failed_members)))
    return [address for address in addresses if address != own_address]


def _member_addresses(context: Context) -> tuple[list[str], list[str]]:
    """Return the addresses of Consul's members that are alive, and of those that have failed.

    While Consul is down they come from its serf snapshot, which can be minutes old: the line that
    Consul appended last is buffered until the next one.
    """
    members, _ = query_consul(context, "agent/members", "recovery")
    if members is None:
        return _members_in_serf_snapshot(context), []
    by_status: dict[str, list[str]] = {"alive": [], "failed": []}
    for entry in members:
        addresses = by_status.setdefault(member_status(entry), [])
        addresses.append(entry["Addr"])
    return by_status["alive"], by_status["failed"]


def _members_in_serf_snapshot(context: Context) -> list[str]:
    """Return the alive members, from serf's lines `alive: NAME IP:PORT` and `not-alive: NAME`."""
    addresses: dict[str, str] = {}
    for line in context.read_text(SERF_SNAPSHOT).splitlines():
        event, _, member = line.partition(": ")
        name, _, endpoint = member.partition(" ")
        address, _, _port = endpoint.rpartition(":")
        if event == "alive":
            addresses[name] = address
        elif event == "not-alive":
            addresses.pop(name, None)
    different_addresses = dict.fromkeys(addresses.values())
    return list(different_addresses)


def probe_concurrently(probe: Callable[[T], str], targets: Sequence[T]) -> dict[T, str]:
    """Call a probe for each target concurrently, and wait for all results."""
    if not targets:
        return {}
    with ThreadPoolExecutor(len(targets)) as pool:
        results = pool.map(probe, targets)
        return dict(zip(targets, results, strict=True))


PEERS = FactSource("net.peers", _probe_peers)


def _check_peers(facts: Facts) -> Iterator[Finding]:
    """Report the first of these findings that applies.

    A refusal is the other machine's fault. If no machine answers, the fault is here or in the
    network.
    """
    for find in (
        _outdated_join_finding,
        _cut_off_finding,
        _filtered_port_finding,
        _unreachable_server_finding,
    ):
        finding = find(facts)
        if finding is not None:
            yield finding
            return


def _outdated_join_finding(facts: Facts) -> Finding | None:
    """Return a warning for a dead address in `join`, if the cluster's servers are all elsewhere.

    A server that is merely off is still a Raft peer, and so does not count.
    """
    consul = facts.known(CONSUL_AGENT) or {}
    voters = {peer.rpartition(":")[0] for peer in consul.get("peers") or ()}
    if not consul.get("leader") or not voters:
        return None
    join_entries = facts[SPEC].get("join") or ()
    for server in _silent_machines(facts):
        if server in join_entries and server not in voters:
            present_servers = ", ".join(sorted(voters))
            return warning(
                cause=f"join names {server}, where no server of this cluster is",
                evidence=(f"{paths.SPEC}: join", f"GET /v1/status/peers: {present_servers}"),
                fix=(
                    safe(
                        f"sudoedit {paths.SPEC}",
                        comment="join: the addresses of the present servers",
                    ),
                ),
            )
    return None


def _silent_machines(facts: Facts) -> list[str]:
    """Return the machines that answered on no port, not even by a refusal."""
    silent_machines = []
    for machine, answers in facts[PEERS]["asked"].items():
        if {"connected", "refused"}.isdisjoint(answers.values()):
            silent_machines.append(machine)
    return silent_machines


def _cut_off_finding(facts: Facts) -> Finding | None:
    """Return a finding if no machine answers at all, so that this node is cut off.

    That is certain on a worker. A server may be the only machine that is still on, so there it is
    a warning. If a server has only one other machine to ask, the fault is assumed to be there.
    """
    peers = facts[PEERS]
    asked = peers["asked"]
    servers = peers["servers"]
    silent = _silent_machines(facts)
    spec = facts.known(SPEC) or {}
    is_certain = spec.get("role") == "worker"
    if not servers or len(silent) < len(asked):
        return None
    if len(asked) == 1 and not is_certain:
        return None
    named_servers = ", ".join(servers[:3])
    cause = f"this node is cut off: no server of its cluster answers ({named_servers})"
    return Finding(
        cause=cause,
        evidence=(
            *_connection_evidence(asked, silent[:4]),
            "the provider's firewall has to let the cluster's machines reach each other",
        ),
        look=(shell_command("ip", "route", "get", silent[0]), "ip neighbour"),
        severity="fail" if is_certain else "warn",
        confidence="likely",
        explains=BROKEN_WITHOUT_CLUSTER if is_certain else (),
    )


def _filtered_port_finding(facts: Facts) -> Finding | None:
    """Return a failure for a port that times out on every server, while each answers on another."""
    asked = facts[PEERS]["asked"]
    servers = facts[PEERS]["servers"]
    silent_machines = _silent_machines(facts)
    if not servers or not set(servers).isdisjoint(silent_machines):
        return None
    for port, explains in BROKEN_WITHOUT_PORT.items():
        if all(asked[server].get(port) == "timeout" for server in servers):
            return failure(
                cause=f"no server gives an answer on port {port}: it is filtered on the way",
                evidence=(
                    *_connection_evidence(asked, servers[:4]),
                    f"the provider's firewall has to let TCP {port} through to the servers",
                ),
                confidence="likely",
                explains=explains,
            )
    return None


def _unreachable_server_finding(facts: Facts) -> Finding | None:
    """Return a warning for the first server with a port that accepts no connection."""
    peers = facts[PEERS]
    for server in peers["servers"]:
        answers = peers["asked"].get(server, {})
        closed = {}
        for port, answer in answers.items():
            if answer != "connected":
                closed[port] = answer
        if not closed:
            continue
        ports = ", ".join(closed)
        if server in _silent_machines(facts):
            problem = "answers on no port: off, or not reachable"
        elif set(closed.values()) == {"refused"}:
            first_port = next(iter(closed))
            is_swarm_port = first_port == str(port_numbers.SWARM_MANAGER_PORT)
            daemon = "the Docker Engine" if is_swarm_port else "Consul"
            problem = f"refuses port {ports}: {daemon} is down there"
        else:
            problem = f"gives no answer on port {ports}: filtered on the way"
        return warning(
            cause=f"the server {server} {problem}",
            evidence=_connection_evidence(peers["asked"], [server]),
            look=(read_only("nodeagent diagnose", place=node_place(server)),),
            confidence="likely",
        )
    return None


def _connection_evidence(
    answers_by_machine: JsonObject, machines: Sequence[str]
) -> tuple[str, ...]:
    """Return `connect 10.10.0.11: 8301 connected, 8300 refused` for each of these machines."""
    lines = []
    for machine in machines:
        answers = [f"{port} {answer}" for port, answer in answers_by_machine[machine].items()]
        lines.append(f"connect {machine}: {', '.join(answers)}")
    return tuple(lines)


def peer_addresses(facts: Facts) -> list[str]:
    """Return the other machines' addresses. A member that failed in Consul may only be cut off."""
    peers = facts[PEERS]
    return [*peers["asked"], *peers.get("failed", ())]


CHECKS = (post_startup_check("host.net.peers", "host", "the other servers answer", _check_peers),)

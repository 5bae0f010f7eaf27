"""Whether the other machines of the cluster answer, and what it means where they do not.

Each was asked for a TCP connection to the ports of Consul and of the Swarm (the fact `net.peers`).
`refused` proves that the machine is there and the program is down. `timeout` means a filter on the
way, or a machine that is off. The kernel's table of neighbours tells these two apart, for machines
on the same wire.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodeagent import paths
from nodeagent.diagnose.checks.host import CLUSTER
from nodeagent.diagnose.facts.consul_cluster import CONSUL_AGENT
from nodeagent.diagnose.facts.preconditions import SPEC
from nodeagent.diagnose.findings import Facts, Finding, settling, warning
from nodeagent.machine.model import JsonObject

# What a port explains that is filtered on the way to every server.
FILTERED = {
    str(paths.CONSUL_RPC_PORT): CLUSTER,
    str(paths.CONSUL_GOSSIP_PORT): CLUSTER,
    "2377": ("swarm.*",),
}


def _peers(facts: Facts) -> Iterator[Finding]:
    """A refusal is that machine's fault; silence of all is this one's, or of the way."""
    for judge in (_outdated_join, _cut_off, _filtered_port, _troubled_server):
        finding = judge(facts)
        if finding is not None:
            yield finding
            return


def _outdated_join(facts: Facts) -> Finding | None:
    """An address of `join` at which nobody is, in a cluster whose servers are all elsewhere.

    A server that is only off stays among raft's.
    """
    consul = facts.known(CONSUL_AGENT) or {}
    voters = {peer.rpartition(":")[0] for peer in consul.get("peers") or ()}
    if not consul.get("leader") or not voters:
        return None
    places = facts[SPEC].get("join") or ()
    for server in _silent_machines(facts):
        if server in places and server not in voters:
            present_servers = ", ".join(sorted(voters))
            return warning(
                cause=f"join names {server}, where no server of this cluster is",
                evidence=(f"{paths.SPEC}: join", f"GET /v1/status/peers: {present_servers}"),
                fix=(f"edit join in {paths.SPEC}: the servers are at {present_servers}",),
            )
    return None


def _silent_machines(facts: Facts) -> list[str]:
    """Return the machines that answered on no port, not even by a refusal."""
    silent_machines = []
    for machine, answers in facts["net.peers"]["asked"].items():
        if {"connected", "refused"}.isdisjoint(answers.values()):
            silent_machines.append(machine)
    return silent_machines


def _cut_off(facts: Facts) -> Finding | None:
    """No machine answers at all: this node is cut off.

    That is certain of a worker, and where some machine is on the wire. Else the others may be off:
    then it is a warning, and with a single other machine that one is blamed.
    """
    peers = facts["net.peers"]
    asked = peers["asked"]
    servers = peers["servers"]
    silent = _silent_machines(facts)
    on_wire = [machine for machine in silent if peers["neighbours"].get(machine)]
    spec = facts.known(SPEC) or {}
    is_certain = spec.get("role") == "worker" or bool(on_wire)
    if not servers or len(silent) < len(asked):
        return None
    if len(asked) == 1 and not is_certain:
        return None
    named_servers = ", ".join(servers[:3])
    cause = f"this node is cut off: no server of its cluster answers ({named_servers})"
    if on_wire:
        cause += f"; {on_wire[0]} answers ARP"
    return Finding(
        cause=cause,
        evidence=_connections(asked, silent[:4]),
        fix=(
            f"ip route get {silent[0]}; ip neighbour",
            "have the provider's firewall let the cluster's machines reach each other",
        ),
        severity="fail" if is_certain else "warn",
        confidence="likely",
        explains=CLUSTER if is_certain else (),
    )


def _filtered_port(facts: Facts) -> Finding | None:
    """A port on which no server gives an answer, while each answers on another."""
    asked = facts["net.peers"]["asked"]
    servers = facts["net.peers"]["servers"]
    silent_machines = _silent_machines(facts)
    if not servers or not set(servers).isdisjoint(silent_machines):
        return None
    for port, explains in FILTERED.items():
        if all(asked[server].get(port) == "timeout" for server in servers):
            return Finding(
                cause=f"no server gives an answer on port {port}: it is filtered on the way",
                evidence=_connections(asked, servers[:4]),
                fix=(f"have the provider's firewall let TCP {port} through to the servers",),
                confidence="likely",
                explains=explains,
            )
    return None


def _troubled_server(facts: Facts) -> Finding | None:
    """The first server with a port that takes no connection."""
    peers = facts["net.peers"]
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
            if peers["neighbours"].get(server):
                problem = "answers ARP but no port: filtered"
        elif set(closed.values()) == {"refused"}:
            first_port = next(iter(closed))
            daemon = "the Docker Engine" if first_port == "2377" else "Consul"
            problem = f"refuses port {ports}: {daemon} is down there"
        else:
            problem = f"gives no answer on port {ports}: filtered on the way"
        return warning(
            cause=f"the server {server} {problem}",
            evidence=_connections(peers["asked"], [server]),
            fix=(f"on {server}: nodeagent diagnose",),
            confidence="likely",
        )
    return None


def _connections(asked: JsonObject, machines: Sequence[str]) -> tuple[str, ...]:
    """Return `connect 10.10.0.11: 8301 connected, 8300 refused` for each of these machines."""
    lines = []
    for machine in machines:
        answers = [f"{port} {answer}" for port, answer in asked[machine].items()]
        lines.append(f"connect {machine}: {', '.join(answers)}")
    return tuple(lines)


CHECKS = (settling("host.net.peers", "host", "the other servers answer", _peers),)

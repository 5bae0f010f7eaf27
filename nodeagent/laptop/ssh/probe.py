"""Tests with real packets whether machines can reach each other on the cluster's ports.

`bootstrap`, `add` and `adopt` run the probe before their first change. It starts
probe_on_node.py on each machine. An inconclusive result is reported as unknown, and
does not stop the command. It also sends a packet of full size, which a switch with a smaller MTU
than the machines' would drop.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from nodeagent.core import port_numbers
from nodeagent.core.advice import Fix, Line
from nodeagent.core.control_characters import shell_command
from nodeagent.core.errors import HostError, RefusedError
from nodeagent.core.frozen_dataclass import frozen_dataclass
from nodeagent.laptop.machines.machine_list import Target
from nodeagent.laptop.ssh.parallel import COMMAND_TIMEOUT_S, in_parallel
from nodeagent.laptop.ssh.probe_on_node import NarrowPath, ProbeReport, probe
from nodeagent.laptop.ssh.shell import CheckedShell
from nodeagent.machine.protocols import Clock
from nodeagent.machine.ssh.remote_node import Stream
from nodeagent.spec.keys import Cluster

MAX_NEIGHBOURS = 8  # tested by each machine, besides the servers; all pairs for up to nine
ROUNDS = 4  # at most. UDP needs two: one sends it, and the next shows what has arrived
ROUND_INTERVAL_S = 1.0  # after the second one
MAX_LINES = 4  # of pairs in a refusal
Sessions = dict[str, Stream[ProbeReport]]  # these two by the machine's name
Reports = Mapping[str, ProbeReport]
Loss = tuple[Target, Target, NarrowPath]  # with its sender and its receiver


class ProbePort(NamedTuple):
    protocol: str  # tcp | udp
    number: int
    is_for_servers: bool = False  # only servers listen on it

    def __str__(self) -> str:
        return f"{self.protocol}/{self.number}"


class ProbeRoute(NamedTuple):
    """One machine's packets to one port of another."""

    sender: Target
    receiver: Target
    port: ProbePort


FILES = ProbePort("tcp", port_numbers.FILES_PORT, is_for_servers=True)


def agent_ports(cluster: Cluster) -> list[ProbePort]:
    """Return the ports that Consul and the agent need between the nodes."""
    rpc_port, gossip = port_numbers.consul_ports(cluster.consul.port_offset)
    rpc = ProbePort("tcp", rpc_port, is_for_servers=True)
    ports = [rpc, ProbePort("tcp", gossip), ProbePort("udp", gossip), FILES]
    if cluster.network.is_encrypted or cluster.ports.is_cluster_closed:
        ports.append(
            ProbePort("udp", port_numbers.WIREGUARD_PORT, not cluster.network.is_encrypted)
        )
    return ports


def swarm_ports(cluster: Cluster, vxlan_port: int | None) -> list[ProbePort]:
    """Return the ports that Docker needs between the nodes; None for an unknown VXLAN port."""
    gossip = port_numbers.ENGINE_GOSSIP_PORT
    ports = [ProbePort("tcp", gossip), ProbePort("udp", gossip)]
    if cluster.swarm.mode == "classic":
        ports.append(ProbePort("tcp", port_numbers.ENGINE_PORT))
    else:
        ports.append(ProbePort("tcp", port_numbers.SWARM_MANAGER_PORT, is_for_servers=True))
    if vxlan_port and not cluster.network.is_encrypted:
        ports.append(ProbePort("udp", vxlan_port))
    return ports


@frozen_dataclass
class Probe:
    """One probe between these machines, whose cluster addresses must be known."""

    shell: CheckedShell
    clock: Clock
    machines: Sequence[Target]
    ports: Sequence[ProbePort]
    #: The names of the machines that are already nodes. Their daemons would log our packets as
    #: errors, so only the agent's port is tested there.
    nodes: Collection[str] = ()
    #: The names of the machines whose own firewall opens only once the new machines are installed.
    filtered: Collection[str] = ()

    def run(self) -> list[str]:
        """Return lines that describe the result; raises RefusedError if packets are blocked."""
        routes = list(self._routes())
        if not routes:
            return []
        sessions: Sessions = {}
        try:
            in_parallel(lambda each: self._start(each, routes, sessions), self.machines)
            blocked, unknown, narrow = self._try(routes, sessions)
        finally:
            started = [each for each in self.machines if each.name in sessions]
            in_parallel(lambda each: sessions[each.name].close(), started)
        if blocked:
            raise RefusedError("\n".join(self._refusal(blocked)))
        if narrow:
            raise RefusedError([*_size_refusal(narrow)])
        if not unknown:
            return ["The machines reach each other on the ports that were tested."]
        names = ", ".join(dict.fromkeys(route.receiver.name for route in unknown))
        ports = _describe(route.port for route in unknown)
        return [f"It is unknown whether the others will reach {names} on {ports}."]

    def _routes(self) -> Iterator[ProbeRoute]:
        for position, sender in enumerate(self.machines):
            others = [*self.machines[position + 1 :], *self.machines[:position]]
            for distance, receiver in enumerate(others):
                is_neighbour, is_server = distance < MAX_NEIGHBOURS, receiver.role == "server"
                for port in self.ports:
                    is_needed = is_server or not port.is_for_servers
                    is_tried = is_neighbour or (is_server and port.protocol == "tcp")
                    if receiver.name in self.nodes:
                        is_tried = port == FILES and sender.name not in self.nodes
                    if is_needed and is_tried:
                        yield ProbeRoute(sender, receiver, port)

    def _start(self, machine: Target, routes: Sequence[ProbeRoute], sessions: Sessions) -> None:
        ports = {str(route.port) for route in routes if route.receiver == machine}
        if machine.name in self.nodes:
            ports = set()
        own = [route for route in routes if route.sender == machine]
        endpoints = [f"{route.port}/{route.receiver.address}" for route in own]
        measured: dict[Target, str] = {}  # the first TCP port that the receiver always has
        for route, endpoint in zip(own, endpoints, strict=True):
            if route.port.protocol == "tcp" and not route.port.is_for_servers:
                measured.setdefault(route.receiver, endpoint)
        arguments = (machine.address, sorted(ports), endpoints, list(measured.values()))
        with contextlib.suppress(HostError):
            sessions[machine.name] = self.shell.node(machine).stream(probe, *arguments)

    def _try(
        self, routes: Sequence[ProbeRoute], sessions: Sessions
    ) -> tuple[list[ProbeRoute], list[ProbeRoute], list[Loss]]:
        """Return the blocked routes, the routes with an unknown result, and the narrow paths."""
        answers = self._ask(sessions, sessions)
        silent = list(routes)
        for number in range(ROUNDS):
            if number > 1:
                self.clock.wait(ROUND_INTERVAL_S)
            answers = self._ask(sessions, answers)
            silent = [route for route in silent if not _has_passed(route, answers)]
            judged = [route for route in silent if self._can_judge(route, answers)]
            if not judged and (number or not silent):
                break
        unknown = [route for route in silent if route not in judged]
        return judged, unknown, list(self._narrow_paths(answers))

    def _narrow_paths(self, answers: Reports) -> Iterator[Loss]:
        by_address = {machine.address: machine for machine in self.machines}
        for sender in self.machines:
            paths = answers[sender.name].narrow if sender.name in answers else []
            for path in sorted(paths, key=lambda each: each.peer):
                if path.peer in by_address and _is_plausible(path):
                    yield sender, by_address[path.peer], path

    def _ask(self, sessions: Sessions, names: Collection[str]) -> Reports:
        """Return the next answer of each machine, omitting machines whose probe is not running."""
        answers = {}

        def ask(machine: Target) -> None:
            with contextlib.suppress(HostError):
                answers[machine.name] = sessions[machine.name].ask(timeout_s=COMMAND_TIMEOUT_S)

        in_parallel(ask, [each for each in self.machines if each.name in names])
        return answers

    def _can_judge(self, route: ProbeRoute, answers: Reports) -> bool:
        """Whether a missing packet proves that the route is blocked."""
        sender, receiver = route.sender.name, route.receiver.name
        if receiver in self.filtered or sender not in answers or receiver not in answers:
            return False
        return receiver in self.nodes or str(route.port) in answers[receiver].listening

    def _refusal(self, blocked: Sequence[ProbeRoute]) -> Iterator[str]:
        yield "nothing was installed, because the machines do not reach each other:"
        pairs: dict[tuple[Target, Target], list[ProbePort]] = {}
        for route in blocked:
            pairs.setdefault((route.sender, route.receiver), []).append(route.port)
        for (sender, receiver), ports in list(pairs.items())[:MAX_LINES]:
            yield (
                f"  {sender.name} does not reach {receiver.name} at {receiver.address} on "
                f"{_describe(ports)}"
            )
        if len(pairs) > MAX_LINES:
            yield f"  and likewise between {len(pairs) - MAX_LINES} more pairs"
        yield (
            f"Let {_describe(self.ports)} pass between the machines, in your provider's firewall "
            "and in their own. If they have another network in common, list their addresses in "
            "that. Then run this again."
        )


def _size_refusal(losses: Sequence[Loss]) -> Iterator[Line]:
    yield "nothing was installed, because the network between the machines drops large packets:"
    for sender, receiver, path in losses[:MAX_LINES]:
        yield (
            f"  {sender.name} sends packets of {path.full_bytes} bytes to "
            f"{receiver.name}, and the largest that arrives has {path.largest_bytes}"
        )
    if len(losses) > MAX_LINES:
        yield f"  and likewise between {len(losses) - MAX_LINES} more pairs"
    mtu = min(path.largest_bytes for _, _, path in losses)
    yield f"Raise the MTU of that network, or lower the machines' MTU to {mtu}:"
    for sender, interface in dict.fromkeys((each, path.interface) for each, _, path in losses):
        command = shell_command("ip", "link", "set", "dev", interface or "NAME", "mtu", mtu)
        yield Fix(sender.login.command_line(command))
    yield "Set it in their network configuration too, so that it survives a reboot."
    yield "Then run this again."


def _has_passed(route: ProbeRoute, answers: Reports) -> bool:
    witness, other = route.sender, route.receiver
    if route.port.protocol == "udp":
        witness, other = other, witness
    report = answers.get(witness.name)
    return report is not None and f"{route.port}/{other.address}" in report.working


def _is_plausible(path: NarrowPath) -> bool:
    has_sizes = all(100 <= size < 100_000 for size in (path.full_bytes, path.largest_bytes))
    return has_sizes and re.fullmatch("[!-~]{0,15}", path.interface) is not None


def _describe(ports: Iterable[ProbePort]) -> str:
    """Return a text such as `TCP 8300, 8301 and UDP 8301`."""
    numbers: dict[str, list[str]] = {}
    for protocol, number in sorted({port[:2] for port in ports}):
        numbers.setdefault(protocol.upper(), []).append(str(number))
    return " and ".join(f"{protocol} {', '.join(numbers[protocol])}" for protocol in numbers)

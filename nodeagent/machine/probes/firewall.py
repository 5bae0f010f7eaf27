"""Tests connections between other machines, this one and its containers on a copy of its firewall.

Packets that this machine sends to itself take a different path through the kernel from those that
come from outside, and pass neither PREROUTING nor FORWARD. So the rules are loaded into a new
network namespace, which is connected to one namespace for another machine and one for each bridge,
and the kernel evaluates them there. These namespaces are isolated from the machine's own, and are
removed when the call returns.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import selectors
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import TypeVar

from nodeagent.core.errors import HostError
from nodeagent.machine.probes.protocol import NetworkPath, NetworkSetup, Packet, PacketResult

CLONE_NEWNET = 0x40000000  # sched.h; Python has os.unshare and os.setns from 3.12 on
COMMAND_TIMEOUT_S = 5.0
# A new interface drops packets until the kernel has detected its carrier, up to a second later.
CONNECT_TIMEOUTS_S = (0.3, 0.3, 0.6, 1.2)
OUTSIDE_PORT = 443
NODE = ""  # in place of an interface's name, for the namespace that stands for this machine
T = TypeVar("T")
_libc = ctypes.CDLL(None, use_errno=True)


def _in_own_thread(work: Callable[[contextlib.ExitStack], T]) -> T:
    """Run `work` in a new thread, because each thread has its own network namespace.

    Raises HostError if the copy cannot be set up.
    """
    results: list[T] = []
    errors: list[Exception] = []

    def run() -> None:
        try:
            with contextlib.ExitStack() as opened:
                results.append(work(opened))
        except (OSError, subprocess.SubprocessError) as error:
            errors.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join()
    if errors:
        raise HostError("copy", "the firewall", errors[0])
    return results[0]


def _copy_network(
    network: NetworkSetup, opened: contextlib.ExitStack, beyond: Mapping[str, Collection[str]]
) -> dict[str, int]:
    """Set up the namespaces without rules, and return them by the interface that leads there.

    `beyond` lists the addresses in each namespace. The node's own namespace has the key `NODE`, and
    this thread is left in it.
    """
    own_addresses = {network.interface: network.address, **network.bridges}
    namespaces = {name: _new_namespace(opened) for name in (*own_addresses, NODE)}
    commands = ["link set lo up"]
    for number, (name, address) in enumerate(own_addresses.items()):
        # With different indexes at its ends, the kernel detects the carrier of a veth at once.
        other_end = f"peer name end index 2 netns /proc/{os.getpid()}/fd/{namespaces[name]}"
        commands.append(f"link add {name} index {100 + number} up type veth {other_end}")
        commands.append(f"address add {address} dev {name}")
    commands.append(f"route add default dev {network.interface}")
    commands += [f"link add {name} type bridge" for name in network.other_interfaces]
    commands += [f"address add {address} dev lo" for address in beyond.get(NODE, ())]
    _run_in_namespace("ip -batch -", "\n".join(commands))
    for name, value in network.settings.items():
        with open(f"/proc/sys/{name}", "w", encoding="ascii") as setting:
            setting.write(value)

    for name, gateway in own_addresses.items():
        _enter_namespace(namespaces[name])
        commands = ["link set lo up", "link set end up"]
        commands += [f"address add {address} dev end" for address in sorted(beyond.get(name, ()))]
        commands.append(f"route add default via {gateway.partition('/')[0]} dev end onlink")
        _run_in_namespace("ip -batch -", "\n".join(commands))
    _enter_namespace(namespaces[NODE])
    return namespaces


def _load_rules(network: NetworkSetup) -> None:
    for command, rules in network.rules.items():
        _run_in_namespace(command, rules)


# -- The machine's own packets

# A veth delivers a packet synchronously. This timeout covers packets that the kernel has deferred.
PACKET_TIMEOUT_S = 0.1
_COUNTED_DROP = re.compile(r"(?m)^(?:\[[1-9]\S* (-A .* -j (?:DROP|REJECT).*)|:(\S+) DROP \[[1-9])")


def probe_packets(
    network: NetworkSetup,
    packets: Sequence[Packet],
    attempts: Sequence[Sequence[str]],
    timeout_factor: float,
) -> PacketResult:
    """Implements `Probes.probe_packets`."""
    return _in_own_thread(partial(_test_packets, network, packets, attempts, timeout_factor))


def _test_packets(
    network: NetworkSetup,
    packets: Sequence[Packet],
    attempts: Sequence[Sequence[str]],
    timeout_factor: float,
    opened: contextlib.ExitStack,
) -> PacketResult:
    own_address = network.address.partition("/")[0]
    places = {}  # the namespace of each address
    for packet in packets:
        places[packet.source] = packet.bridge or network.interface
        is_for_node = packet.bridge and not packet.is_forwarded
        places[packet.destination] = NODE if is_for_node else network.interface
    places.pop(own_address, None)
    beyond = {name: [each for each in places if places[each] == name] for name in places.values()}
    namespaces = _copy_network(network, opened, beyond)
    by_address = {address: namespaces[name] for address, name in places.items()}
    send = partial(_send_all, {**by_address, own_address: namespaces[NODE]}, namespaces[NODE])
    lost = frozenset(packets)
    for timeout_s in CONNECT_TIMEOUTS_S:  # nothing else would send a UDP packet again
        lost = send(lost, timeout_s * timeout_factor)
    if lost:
        raise OSError("packets are lost in the copy without any rule")

    _load_rules(network)
    dropped = send(packets, PACKET_TIMEOUT_S * timeout_factor)
    if not dropped:
        return PacketResult()
    counted = list(_counted_drops(network))
    dropped_after: list[frozenset[Packet]] = []
    for commands in attempts:
        if dropped_after:
            _remove_nft_tables(network)
            _load_rules(network)
        with contextlib.suppress(subprocess.CalledProcessError):  # the packets stay dropped
            for command in commands:
                _run_in_namespace(command, "")
        dropped_after.append(send(dropped, PACKET_TIMEOUT_S * timeout_factor))
        if not dropped_after[-1]:
            break
    return PacketResult(dropped, counted, dropped_after)


def _send_all(
    namespaces: Mapping[str, int], node: int, packets: Collection[Packet], timeout_s: float
) -> frozenset[Packet]:
    """Send all packets at once, each from its own socket; return the packets that were lost.

    `namespaces` maps each address to its namespace. Afterwards the thread is in the namespace
    `node`.
    """
    with contextlib.ExitStack() as sockets, selectors.DefaultSelector() as receivers:
        listening: dict[tuple[str, str, int], socket.socket] = {}
        for packet in packets:
            kind = socket.SOCK_STREAM if packet.protocol == "tcp" else socket.SOCK_DGRAM
            endpoint = (packet.destination, packet.port)
            if (packet.protocol, *endpoint) not in listening:
                _enter_namespace(namespaces[packet.destination])
                receiver = sockets.enter_context(socket.socket(type=kind))
                receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                receiver.bind(endpoint)
                if packet.protocol == "tcp":
                    receiver.listen()
                listening[packet.protocol, packet.destination, packet.port] = receiver
                receivers.register(receiver, selectors.EVENT_READ, (packet.protocol, *endpoint))
            _enter_namespace(namespaces[packet.source])
            sender = sockets.enter_context(socket.socket(type=kind | socket.SOCK_NONBLOCK))
            sender.bind((packet.source, 0))
            sender.connect_ex(endpoint)
            if packet.protocol == "udp":
                with contextlib.suppress(OSError):  # a rule for outgoing packets refuses it
                    sender.send(b"?")
        _enter_namespace(node)

        missing = {
            (each.protocol, each.source, each.destination, each.port): each for each in packets
        }
        end = time.monotonic() + timeout_s
        while missing and (ready := receivers.select(max(end - time.monotonic(), 0))):
            for key, _ in ready:
                protocol, destination, port = key.data
                receiver = listening[key.data]
                if protocol == "tcp":
                    connection, (source, _) = receiver.accept()
                    sockets.enter_context(connection)
                else:
                    source, _ = receiver.recvfrom(1)[1]
                missing.pop((protocol, source, destination, port), None)
        return frozenset(missing.values())


def _counted_drops(network: NetworkSetup) -> Iterator[str]:
    """Yield the rules and policies of iptables that have dropped a packet in the copy."""
    for loader in network.rules:
        program, is_iptables, _ = loader.partition("-restore")
        listed = _run_in_namespace(f"{program}-save -c", "") if is_iptables else ""
        for table in re.split(r"(?m)^\*", listed)[1:]:
            name = table.partition("\n")[0]
            command = program if name == "filter" else f"{program} -t {name}"
            for rule, chain in _COUNTED_DROP.findall(table):
                yield f"{command} {rule or f'-P {chain} DROP'}"


def _remove_nft_tables(network: NetworkSetup) -> None:
    """Delete the nft tables before a reload: unlike iptables-restore, nft appends to a table."""
    for loader, rules in network.rules.items():
        tables = re.findall(r"(?m)^table \S+ \S+", rules)
        if tables:
            _run_in_namespace(loader, "".join(f"delete {table}\n" for table in tables))


# -- Connections of containers


def probe_paths(network: NetworkSetup, timeout_factor: float) -> list[str]:
    """Return the error for each path, or ""; raises HostError if the copy cannot be set up."""
    return _in_own_thread(lambda opened: list(_test_paths(network, opened, timeout_factor)))


def _test_paths(
    network: NetworkSetup, opened: contextlib.ExitStack, timeout_factor: float
) -> Iterator[str]:
    """Set up the namespaces, and yield the error for each path, or ""."""
    beyond = {network.interface: {network.remote_address}}
    for path in network.paths:
        beyond.setdefault(path.bridge, set()).add(path.address)
    namespaces = _copy_network(network, opened, beyond)
    _load_rules(network)
    timeouts_s: Sequence[float] = CONNECT_TIMEOUTS_S
    for path in network.paths:
        error = ""
        for timeout_s in timeouts_s:
            error = _test_path(network, path, namespaces, timeout_s * timeout_factor)
            if not error:
                break
        if error == "timeout":
            timeouts_s = CONNECT_TIMEOUTS_S[:1]  # the interfaces are up by now
        yield error


def _test_path(
    network: NetworkSetup, path: NetworkPath, namespaces: dict[str, int], timeout_s: float
) -> str:
    """Connect to a container's published port or, without one, from the container outwards.

    Returns the error, or "".
    """
    server_namespace, client_namespace = namespaces[path.bridge], namespaces[network.interface]
    listen_endpoint = (path.address, path.container_port)
    connect_endpoint = (network.address.partition("/")[0], path.port)
    if not path.port:
        server_namespace, client_namespace = client_namespace, server_namespace
        listen_endpoint = connect_endpoint = (network.remote_address, OUTSIDE_PORT)
    _enter_namespace(server_namespace)
    with socket.create_server(listen_endpoint):
        _enter_namespace(client_namespace)
        try:
            socket.create_connection(connect_endpoint, timeout_s).close()
        except OSError as error:
            return error.strerror or "timeout"
    return ""


def _new_namespace(opened: contextlib.ExitStack) -> int:
    """Move this thread into a new network namespace, and return its file descriptor."""
    if _libc.unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "no network namespace can be made")
    namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    opened.callback(os.close, namespace)
    return namespace


def _enter_namespace(namespace: int) -> None:
    if _libc.setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "a network namespace cannot be entered")


def _run_in_namespace(command: str, text: str) -> str:
    """Run a program in this thread's namespace, with `text` as its input; return its output."""
    done = subprocess.run(
        shlex.split(command),
        input=text.encode(),
        capture_output=True,
        timeout=COMMAND_TIMEOUT_S,
        check=True,
    )
    return done.stdout.decode("utf-8", "replace")
